package transport

import "github.com/tkcoord/tkcoord/transport/store"

// removedKey is the key in the store that says that this node was removed from the
// cluster on purpose. Later leaders do not know it. Without this a node that starts
// again would be taken for one that was down, and get its vote back.
var removedKey = []byte("tkcoord/removed")

// wasRemoved reports whether this node was told before a restart that it was removed,
// and has not been added again.
func (n *Node) wasRemoved() (bool, error) {
	v, err := store.ReadValue(n.stores.Stable, removedKey)
	return v != "", err
}

// saveRemoved is membership.Config.SaveRemoved.
func (n *Node) saveRemoved(told bool) {
	var v []byte
	if told {
		v = []byte{1}
	}
	_ = n.stores.Stable.Set(removedKey, v) // NB: a store that fails stops the node
}
