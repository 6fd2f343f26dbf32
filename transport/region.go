package transport

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// An Agent speaks for a region to its parent.
type Agent interface {
	// Lead works while this node leads in a term. It returns when ctx ends.
	Lead(ctx context.Context, term uint64)
	// RecordDemand is told the draws of each entry that this node has proposed. It must not wait.
	RecordDemand(now clock.Millis, draws []fsm.Demand)
}

// UseAgent makes the cluster a region whenever this node leads. Call it before Run.
func (n *Node) UseAgent(a Agent) { n.replica.agent.Store(&a) }

func (n *Node) isRegion() (is bool) {
	n.replica.Query(func(m *fsm.Machine) { is = m.Parent().Owner != "" })
	return is
}

// runAgent runs the agent. A region whose leader has none is cut off.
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

// dropOwnClockSample is for a node that begins to lead for the second time in one term. Its clock starts
// anew from the last entry, so an anchor from the first time would be too early.
func (n *Node) dropOwnClockSample(ctx context.Context, term uint64) error {
	ownID := false
	n.replica.Query(func(m *fsm.Machine) { ownID = m.Parent().Term == term })
	if !ownID {
		return nil
	}
	b := fsm.Batch{Format: n.replica.ClusterVersion(), Term: term}
	b.Add(fsm.ParentLost{Lost: fsm.LostClockSample})
	if err := hraft.Await(ctx, n.raft.Apply(b.Finish(n.replica.Clock(), n.proposer.id), barrierTimeout)); err != nil {
		return fmt.Errorf("drop the anchor of term %d: %w", term, err)
	}
	return nil
}
