package transport

import (
	"context"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A single node never installs a snapshot beside its state, and so can hold more than a member of a larger cluster; see
// capacity.Layout. This file keeps a cluster of one node from growing into one whose followers would run out of memory.

// checkGrowth returns an error if the present state would not fit this node or the new node p as a follower.
func (n *Node) checkGrowth(p gossip.Peer) error {
	var usage fsm.StateUsage
	n.replica.Query(func(m *fsm.Machine) { usage = m.StateUsage() })
	for _, node := range []struct {
		name   string
		memory int64
	}{{ident.NodeName(raft.ServerID(p.ID)), int64(p.MemoryMiB) << 20}, {n.cfg.ID, n.cfg.MemoryBytes}} {
		if node.memory > 0 && capacity.Replicated.MaxStateSizeFor(node.memory) < int64(usage.LeastMaxBytes) {
			needed := capacity.Replicated.MemoryNeededFor(int64(usage.LeastMaxBytes))
			return fmt.Errorf("each node needs %d MiB of memory to install a snapshot of the present state, and %s has %d MiB",
				(needed+1<<20-1)>>20, node.name, node.memory>>20)
		}
	}
	return nil
}

// prepareGrowth lowers the maximum state size to what suits this node and the new node p as followers, unless it is that low already.
func (n *Node) prepareGrowth(ctx context.Context, p gossip.Peer) error {
	_, before := n.replica.StateBytes()
	after := before
	for _, memory := range []int64{n.cfg.MemoryBytes, int64(p.MemoryMiB) << 20} {
		if memory > 0 {
			after = min(after, capacity.Replicated.MaxStateSizeFor(memory))
		}
	}
	if after == before {
		return nil
	}
	applied, err := n.Propose(ctx, fsm.SetBounds{MaxStateBytes: int(after)})
	if err == nil {
		err = applied.Err
	}
	if err != nil {
		return fmt.Errorf("lower the maximum state size: %w", err)
	}
	n.log.Info("the maximum state size was lowered, because a follower needs more memory than a single node",
		"from", capacity.FormatBytes(before), "to", capacity.FormatBytes(after))
	return nil
}

// JoinRefusals says, for each new node that the leader does not add because the state would not fit, how much memory is needed. It
// returns nil unless this node is the leader.
func (n *Node) JoinRefusals() []string { return n.members.GrowthRefusals() }
