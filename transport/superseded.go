package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// clusterIdentity returns the id and generation of m's cluster in the format of ident.Cluster.
func clusterIdentity(m *fsm.Machine) string { return ident.Cluster(m.ClusterID(), m.Generation()) }

// supersededKey is the key in the stable store for the identity of the recovered cluster that has
// superseded this node's cluster.
var supersededKey = []byte("tkcoord/superseded")

// markSuperseded records that this node's cluster was recovered without this node, and now has the
// given identity. The node stops serving and retires, even after a restart.
func (n *Node) markSuperseded(identity string) {
	if before := n.supersededBy.Swap(&identity); before == nil || *before != identity {
		n.log.Error("this node no longer belongs to the cluster", "why", ident.SupersededMessage(n.id, identity))
		_ = n.stores.Stable.Set(supersededKey, []byte(identity)) // NB: a failed write stops the node
		select {
		case n.superseded <- struct{}{}:
		default:
		}
	}
}

// loadSuperseded restores the identity that markSuperseded saved before a restart.
func (n *Node) loadSuperseded() error {
	identity, err := store.ReadValue(n.stores.Stable, supersededKey)
	if err == nil && ident.Supersedes(identity, n.storedCluster) {
		n.supersededBy.Store(&identity)
	}
	return err
}

// successorWatch is for how long after its recovery a node looks for a later generation, in ms on the cluster clock.
const successorWatch = 60 * 60 * 1000

// probeSuccessor ends the conflict that arises if two nodes are recovered from the same cluster while both are
// stopped. Neither has the other in its Raft configuration, so they meet only in gossip. The node with the earlier
// generation therefore makes a handshake with the other, which calls markSuperseded if that node is authentic.
//
// A node does so only while it is alone, and for successorWatch after its own recovery. A backup that is restored for a
// drill must not stop a working cluster.
func (n *Node) probeSuccessor(ctx context.Context) {
	successor := n.gossip.Load().TakeSuccessor()
	if successor == nil || len(n.members.Configuration().Servers) > 1 {
		return
	}
	isJustRecovered := false
	n.replica.Query(func(m *fsm.Machine) { isJustRecovered = m.Generation() > 1 && m.Now()-m.Recovery().At < successorWatch })
	if isJustRecovered {
		_, _ = n.stream.Probe(ctx, raft.ServerID(successor.ID), successor.RaftAddress) // After a failure, gossip names the node again.
	}
}

// errSuperseded ends the work of a member whose cluster was recovered without it.
var errSuperseded = errors.New("superseded")

// awaitSuperseded returns errSuperseded as soon as this node is superseded, or nil when ctx ends.
func (n *Node) awaitSuperseded(ctx context.Context) error {
	select {
	case <-n.superseded:
		return errSuperseded
	case <-ctx.Done():
		return nil
	}
}

// retire stops Raft and gossip, and closes their ports. Superseded nodes may be a majority of their old
// cluster, and would otherwise keep electing each other and dialing the recovered cluster, although only
// an operator can end their state. The process keeps running to report that state.
func (n *Node) retire() error {
	n.log.Warn("stopping Raft and gossip, because the cluster was recovered without this node")
	n.caughtUp.Store(false)
	defer n.notifyLeaderChanged()
	if err := errors.Join(n.gossip.Load().Close(), n.stopRaft()); err != nil {
		return fmt.Errorf("retire a superseded node: %w", err)
	}
	return nil
}
