package transport

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// An Agent exchanges credits with the parent cluster on behalf of a region.
type Agent interface {
	// Lead runs while this node is the leader of term. It returns when ctx ends.
	Lead(ctx context.Context, term uint64)
	// RecordDemand is called with the demand for the parent's credits that arose from each entry
	// that this node proposed. now is the entry's time on the cluster clock. It must not block.
	RecordDemand(now clock.Millis, draws []fsm.Demand)
}

// UseAgent sets the agent that this node runs whenever it is the leader, which makes the cluster a
// region. Call it before Run.
func (n *Node) UseAgent(a Agent) { n.replica.agent.Store(&a) }

func (n *Node) isRegion() (is bool) {
	n.replica.Query(func(m *fsm.Machine) { is = m.Parent().Owner != "" })
	return is
}

// runAgent runs the agent for one term. If the cluster is a region but this node has no agent,
// runAgent records in the log that the parent is unreachable.
func (n *Node) runAgent(ctx context.Context, term uint64) error {
	if a := n.replica.agent.Load(); a != nil {
		(*a).Lead(ctx, term)
		return nil
	}
	if !n.isRegion() {
		return nil
	}
	n.log.Error("this cluster is a region, and its leader has no --parent: it is cut off from its parent. " +
		"Start this node with --parent, or run tkcoord region leave")
	_, err := n.Propose(ctx, fsm.ParentLost{Lost: fsm.LostContact})
	return err
}

// dropOwnClockSample discards the region's clock sample if it was taken in term, which happens when
// this node restarts the leader's work within one term. The node's cluster clock then restarts from
// the last entry, so a sample from the first run no longer matches the clock.
func (n *Node) dropOwnClockSample(ctx context.Context, term uint64) error {
	isOwn := false
	n.replica.Query(func(m *fsm.Machine) { isOwn = m.Parent().Term == term })
	if !isOwn {
		return nil
	}
	b := fsm.Batch{Format: n.replica.ClusterVersion(), Term: term}
	b.Add(fsm.ParentLost{Lost: fsm.LostClockSample})
	if err := hraft.Await(ctx, n.raft.Apply(b.Finish(n.replica.Clock(), n.proposer.id), barrierTimeout)); err != nil {
		return fmt.Errorf("drop the clock sample of term %d: %w", term, err)
	}
	return nil
}
