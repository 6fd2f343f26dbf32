package transport

import (
	"context"
	"fmt"
	"time"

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
	// Reach reports what this node has found at the addresses of the parent. It must not block.
	Reach() ParentReach
}

// A ParentReach is the result of contacting the addresses that a node has for its parent. It is zero
// until a parent has accepted the cluster.
type ParentReach struct {
	// Reached is true if a node of the cluster's parent has responded, and serves this region.
	Reached bool
	// Foreign is a configured address at which another cluster has responded, or "".
	Foreign string
}

// UseAgent sets the agent that this node runs whenever it is the leader, which makes the cluster a
// region. Call it before Run.
func (n *Node) UseAgent(a Agent) {
	n.replica.agent.Store(&a)
	n.gossip.Load().SetParentState(true, false)
}

func (n *Node) position() (p fsm.Position) {
	n.replica.Query(func(m *fsm.Machine) { p = m.Position() })
	return p
}

// runAgent runs the agent for one term, from the time when the cluster should have a parent. If the
// cluster is a region but this node has no agent, runAgent transfers leadership to a node that has one. If
// it cannot, it records in the log that the parent is unreachable.
func (n *Node) runAgent(ctx context.Context, term uint64) error {
	if a := n.replica.agent.Load(); a != nil {
		for !n.checkParent(n.position(), n.surveyParents()).wantsParent {
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(parentCheckInterval):
			}
		}
		(*a).Lead(ctx, term)
		return nil
	}
	if !n.position().IsRegion || n.transferToAny(ctx, n.surveyParents().reaching) {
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
