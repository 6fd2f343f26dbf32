package transport

import (
	"context"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// This file lets continuous backups read a node's log back, and apply its entries offline.

// A LogPosition identifies a log entry that has commands. A node whose disk was rolled back uses the same indexes and terms again, so
// only the checksum tells its entries from the earlier ones.
type LogPosition struct {
	Index uint64
	// Checksum is fsm.EntryChecksum of the entry, or 0 if that is unknown.
	Checksum uint32
}

// Contradicts reports whether p and other are known to be different entries with the same index.
func (p LogPosition) Contradicts(other LogPosition) bool {
	areKnown := p.Checksum != 0 && other.Checksum != 0
	return areKnown && p.Index == other.Index && p.Checksum != other.Checksum
}

// ReadCommands returns the data of a log entry, or nil if the state machine does not apply the entry. It fails if the log no longer has
// the entry. An entry may yet be replaced if its index is above that of AppliedPosition, unless the node is a lone voter.
func (n *Node) ReadCommands(index uint64) ([]byte, error) {
	l, err := n.stores.ReadEntry(index)
	if err != nil || l.Type != raft.LogCommand || fsm.IsVoid(l.Data, l.Term) {
		return nil, err
	}
	return l.Data, nil
}

// AppliedPosition returns the last entry that the state machine has applied.
func (n *Node) AppliedPosition() LogPosition {
	var index uint64
	n.replica.Query(func(m *fsm.Machine) { index = m.Index() })
	return n.positionOf(index)
}

func (n *Node) positionOf(index uint64) LogPosition {
	data, _ := n.ReadCommands(index) // The checksum of a missing entry is unknown.
	return LogPosition{index, fsm.EntryChecksum(data)}
}

// StoredLog returns the cluster and the generation that the data directory had when the node opened it, and the index at which its log
// ends now. It needs no leader. The ID is empty if the node was in no cluster.
func (n *Node) StoredLog() fsm.JournalPosition {
	id, generation := ident.SplitCluster(n.storedCluster)
	return fsm.JournalPosition{ClusterID: id, Generation: generation, Index: n.raft.LastIndex()}
}

// CatchUp waits until the replica has applied every command that was committed before the call. It returns false if there is no
// leader, if the leader changes, or if ctx ends.
func (n *Node) CatchUp(ctx context.Context) bool {
	if n.leading.Load() {
		return n.ReadBarrier(ctx) == nil
	}
	return n.awaitCatchUp(ctx, n.LeaderChanged())
}

// Disk measures the file system of the data directory.
func (n *Node) Disk() DiskStatus { return n.disk.status() }

// ApplyCommands applies a result of Node.ReadCommands to m. Every error is a *HaltError.
func ApplyCommands(m *fsm.Machine, index uint64, data []byte) (fsm.Outcome, error) {
	return applyEntry(m, &raft.Log{Index: index, Data: data}, false)
}
