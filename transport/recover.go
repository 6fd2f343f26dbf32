package transport

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// How a cluster is recovered.
//
// One node becomes a cluster of its own, which keeps the id and gets a higher generation. Other
// nodes join it as new servers, with empty disks. The command Recover is applied to the
// state after the last entry, and the result is written as a snapshot whose configuration
// has this node alone.
//
// Raft begins from its newest snapshot, and store.Open deletes a log that does not lead on
// from it. So the one step that counts is the rename that completes the snapshot. A crash
// before it leaves the node as it was, and one after it leaves the new cluster.

// unknownAddress is the raft address of a server that is known by its gossip alone. The leader
// replaces it by the real one.
const unknownAddress = "unknown"

// ErrNoCluster: the node was never in a cluster, so there is nothing to recover.
var ErrNoCluster = errors.New("it holds no cluster")

// ApplyRecovery applies c to the state of a lost cluster. Nothing is written. last is the last
// index that the lost cluster is known to have used.
func ApplyRecovery(m *fsm.Machine, last uint64, c fsm.Recover) error {
	if m.ClusterID() == "" {
		return ErrNoCluster
	}
	if err := c.Validate(); err != nil {
		return err
	}
	index, entry := m.RecoveryEntry(c)
	out, err := m.Apply(max(index, last+1), entry, true)
	if err != nil {
		return err
	}
	return out.Results[0].Err
}

// Recover makes a cluster of this node alone, with the state in Machine, to which Renew was
// applied. The node can then be started. After an error the disk has the old state, or the
// new one as a whole.
func (r *OfflineStore) Recover() error {
	self, ok := hraft.FindServer(r.conf, r.id)
	if _, replaced := ident.Replacement(self); !ok || replaced {
		self = raft.Server{ID: r.id, Address: unknownAddress}
	}
	for _, key := range [][]byte{removedKey, supersededKey} { // what it was told by the old cluster
		if err := r.stores.Stable.Set(key, nil); err != nil {
			return err
		}
	}
	return r.writeSnapshot(self, max(r.LastTerm, 1))
}

// writeSnapshot writes the snapshot with which the new cluster begins.
func (r *OfflineStore) writeSnapshot(self raft.Server, term uint64) error {
	index := r.Machine.Index()
	if index <= r.LastIndex {
		return fmt.Errorf("the state ends at entry %d, the log at %d: it was not renewed", index, r.LastIndex)
	}
	self.Suffrage = raft.Voter
	conf := raft.Configuration{Servers: []raft.Server{self}}
	_, nobody := raft.NewInmemTransport("")
	snapshots := &verifiedSnapshots{SnapshotStore: r.stores.Snapshots, log: r.log}
	sink, err := snapshots.Create(raft.SnapshotVersionMax, index, term, conf, index, nobody)
	if err != nil {
		return fmt.Errorf("write the new state: %w", err)
	}
	if err := (&snapshotWriter{view: r.Machine.Freeze(), log: r.log}).Persist(sink); err != nil {
		return err
	}
	return chownToDirOwner(r.dir)
}

// RestoreBackup makes the data directory of a new node, which is a cluster of its own with the
// state of m, to which Renew was applied. dir must have no data of a node, or it fails with
// ErrInUse.
func RestoreBackup(dir, node string, m *fsm.Machine, log *slog.Logger) (err error) {
	if err := access.CheckLabel("node", node); err != nil {
		return err
	}
	if err := CheckVacant(dir); err != nil {
		return err
	}
	if err := openDirectory(dir, node); err != nil {
		return err
	}
	r := &OfflineStore{dir: dir, log: log, Machine: m}
	if err := r.open(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	identity, err := openIdentity(dir, node, r.stores.Stable, false)
	if err != nil {
		return err
	}
	// NB: the first election has term 1, and a snapshot must not be of a later one.
	return r.writeSnapshot(raft.Server{ID: identity.server, Address: unknownAddress}, 1)
}

// CheckVacant returns ErrInUse if a directory has data of a node.
func CheckVacant(dir string) error {
	for _, name := range []string{identityFile, raftDirectory} {
		if _, err := os.Lstat(filepath.Join(dir, name)); err == nil {
			return fmt.Errorf("%s: %w", dir, ErrInUse)
		} else if !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}
