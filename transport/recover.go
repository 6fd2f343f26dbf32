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

// nowhere is the raft address of a server that is known by its gossip alone. The leader
// replaces it by the real one.
const nowhere = "unknown"

// ErrNothing: the node was never in a cluster, so there is nothing to recover.
var ErrNothing = errors.New("it holds no cluster")

// Renew applies c to the state of a lost cluster. Nothing is written. last is the last
// index that the lost cluster is known to have used.
func Renew(m *fsm.Machine, last uint64, c fsm.Recover) error {
	if m.ClusterID() == "" {
		return ErrNothing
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
func (r *Remains) Recover() error {
	self, ok := hraft.FindServer(r.conf, r.id)
	if _, replaced := ident.Replacement(self); !ok || replaced {
		self = raft.Server{ID: r.id, Address: nowhere}
	}
	for _, key := range [][]byte{removedKey, outlivedKey} { // what it was told by the old cluster
		if err := r.stores.Stable.Set(key, nil); err != nil {
			return err
		}
	}
	return r.write(self, max(r.LastTerm, 1))
}

// write writes the snapshot with which the new cluster begins.
func (r *Remains) write(self raft.Server, term uint64) error {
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
	if err := (&persister{view: r.Machine.Freeze(), log: r.log}).Persist(sink); err != nil {
		return err
	}
	return leaveToOwner(r.dir)
}

// RestoreBackup makes the data directory of a new node, which is a cluster of its own with the
// state of m, to which Renew was applied. dir must have no data of a node, or it fails with
// ErrInUse.
func RestoreBackup(dir, node string, m *fsm.Machine, log *slog.Logger) (err error) {
	if err := access.CheckLabel("node", node); err != nil {
		return err
	}
	if err := Vacant(dir); err != nil {
		return err
	}
	if err := openDirectory(dir, node); err != nil {
		return err
	}
	r := &Remains{dir: dir, log: log, Machine: m}
	if err := r.open(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	who, err := openIdentity(dir, node, r.stores.Stable, false)
	if err != nil {
		return err
	}
	// NB: the first election has term 1, and a snapshot must not be of a later one.
	return r.write(raft.Server{ID: who.server, Address: nowhere}, 1)
}

// Vacant returns ErrInUse if a directory has data of a node.
func Vacant(dir string) error {
	for _, name := range []string{identityFile, raftDirectory} {
		if _, err := os.Lstat(filepath.Join(dir, name)); err == nil {
			return fmt.Errorf("%s: %w", dir, ErrInUse)
		} else if !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}
