package transport

import (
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
// given identity. The node stops serving, even after a restart.
func (n *Node) markSuperseded(identity string) {
	if before := n.supersededBy.Swap(&identity); before == nil || *before != identity {
		n.log.Error("this node no longer belongs to the cluster", "why", ident.SupersededMessage(n.id, identity))
		_ = n.stores.Stable.Set(supersededKey, []byte(identity)) // NB: a failed write stops the node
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
