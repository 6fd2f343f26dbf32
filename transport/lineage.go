package transport

import (
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

func clusterIdentity(m *fsm.Machine) string { return ident.Cluster(m.ClusterID(), m.Generation()) }

// supersededKey is what the store keeps the later lineage under once the node has met it.
var supersededKey = []byte("tkcoord/outlived")

// markSuperseded notes that the cluster of this node was recovered without it. From then on it
// does not serve, also after a restart.
func (n *Node) markSuperseded(identity string) {
	if before := n.supersededBy.Swap(&identity); before == nil || *before != identity {
		n.log.Error("this node is no longer of the cluster", "why", ident.SupersededMessage(n.id, identity))
		_ = n.stores.Stable.Set(supersededKey, []byte(identity)) // NB: a store that fails stops the node
	}
}

// loadSuperseded reads what outlive noted before a restart.
func (n *Node) loadSuperseded() error {
	identity, err := store.ReadValue(n.stores.Stable, supersededKey)
	if err == nil && ident.Supersedes(identity, n.storedCluster) {
		n.supersededBy.Store(&identity)
	}
	return err
}
