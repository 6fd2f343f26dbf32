package transport

import (
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

func lineageOf(m *fsm.Machine) string { return ident.Cluster(m.ClusterID(), m.Generation()) }

// outlivedKey is what the store keeps the later lineage under once the node has met it.
var outlivedKey = []byte("tkcoord/outlived")

// outlive notes that the cluster of this node was recovered without it. From then on it
// does not serve, also after a restart.
func (n *Node) outlive(now string) {
	if before := n.outlived.Swap(&now); before == nil || *before != now {
		n.log.Error("this node is no longer of the cluster", "why", ident.SupersededMessage(n.id, now))
		_ = n.stores.Stable.Set(outlivedKey, []byte(now)) // NB: a store that fails stops the node
	}
}

// recallOutlived reads what outlive noted before a restart.
func (n *Node) recallOutlived() error {
	now, err := store.ReadValue(n.stores.Stable, outlivedKey)
	if err == nil && ident.Supersedes(now, n.storedCluster) {
		n.outlived.Store(&now)
	}
	return err
}
