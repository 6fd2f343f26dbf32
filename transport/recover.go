package transport

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// This file implements the recovery of a cluster that has permanently lost its quorum.
//
// One node becomes a single-node cluster, which keeps the cluster id and gets a higher generation.
// Other nodes then join it as new servers, with empty disks. The fsm.Recover command is applied to
// the state after the node's last log entry, and the result is written as a snapshot whose Raft
// configuration contains only this node.
//
// Raft starts from its newest snapshot, and store.Open deletes a log that does not connect to that
// snapshot. So the rename that completes the snapshot is the commit point of the recovery. A crash
// before the rename leaves the node unchanged, and a crash after it leaves the new cluster.

// unknownAddress is a placeholder in the Raft configuration for a server whose address is not known
// offline. The leader replaces it with the real address.
const unknownAddress = "unknown"

// ErrNoCluster means that the node never belonged to a cluster, so there is nothing to recover.
var ErrNoCluster = errors.New("it holds no cluster")

// ApplyRecovery applies c to m, the state of a lost cluster, in memory only. last is the highest
// log index that the lost cluster is known to have used.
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

// PrepareDrill gives m, the state in a backup, a new cluster ID, so that a cluster that is restored from
// it cannot be taken for the successor of the original cluster. Call it before ApplyRecovery.
func PrepareDrill(m *fsm.Machine) {
	if m.ClusterID() != "" {
		m.AssignDrillID(newClusterID())
	}
}

// ReopenAll ends the recovery holds in m, on which ApplyRecovery must have been called, in memory
// only. note goes into the audit log.
func ReopenAll(m *fsm.Machine, note fsm.AuditNote) error {
	b := fsm.Batch{Format: m.ClusterVersion()}
	b.Add(&fsm.Audited{Command: fsm.Reopen{All: true}, Note: note})
	out, err := m.Apply(m.Index()+1, b.Finish(m.Now(), 1), true)
	if err != nil {
		return err
	}
	return out.Results[0].Err
}

// Recover turns this node into a single-node cluster with the state in r.Machine, on which
// ApplyRecovery must have been called. The node can then be started. After an error, the disk holds
// either the old state or the complete new state.
func (r *OfflineStore) Recover() error {
	self, ok := hraft.FindServer(r.conf, r.id)
	if _, replaced := ident.Replacement(self); !ok || replaced {
		self = raft.Server{ID: r.id, Address: unknownAddress}
	}
	for _, key := range [][]byte{removedKey, supersededKey} { // these flags refer to the old cluster
		if err := r.stores.Stable.Set(key, nil); err != nil {
			return err
		}
	}
	return r.writeSnapshot(self, max(r.LastTerm, 1))
}

// writeSnapshot writes r.Machine as the first snapshot of the new cluster, with self as the only
// voter.
func (r *OfflineStore) writeSnapshot(self raft.Server, term uint64) error {
	index := r.Machine.Index()
	if index <= r.LastIndex {
		return fmt.Errorf("the state ends at entry %d, the log at %d: the recovery was not applied", index, r.LastIndex)
	}
	self.Suffrage = raft.Voter
	conf := raft.Configuration{Servers: []raft.Server{self}}
	_, nobody := raft.NewInmemTransport("")
	snapshots := &verifiedSnapshots{SnapshotStore: r.stores.Snapshots, log: r.log}
	sink, err := snapshots.Create(raft.SnapshotVersionMax, index, term, conf, index, nobody)
	if err != nil {
		return fmt.Errorf("write the new state: %w", err)
	}
	return (&snapshotWriter{view: r.Machine.Freeze(), log: r.log}).Persist(sink)
}

// RestoreBackup creates the data directory of a new node that forms a single-node cluster with the
// state m, on which ApplyRecovery must have been called. It fails with ErrInUse if dir already
// contains a node's data.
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
	// NB: the first election has term 1, and the snapshot's term must not be higher.
	return r.writeSnapshot(raft.Server{ID: identity.server, Address: unknownAddress}, 1)
}

// CheckVacant returns ErrInUse if dir contains a node's data, and ErrNodeRunning if a node runs on
// it. The directory of a node that has never been in a cluster is vacant, because a service manager
// may have started the node on an empty disk.
func CheckVacant(dir string) error {
	for _, name := range []string{identityFile, raftDirectory} {
		_, err := os.Lstat(filepath.Join(dir, name))
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		r, err := OpenOfflineStore(dir, 0, slog.New(slog.DiscardHandler))
		if errors.Is(err, ErrNodeRunning) {
			return err
		}
		if err != nil || r.Close() != nil || r.LastIndex > 0 {
			return fmt.Errorf("%s: %w", dir, ErrInUse)
		}
		break
	}
	return nil
}
