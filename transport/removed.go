package transport

import "github.com/tkcoord/tkcoord/transport/store"

// removedKey is the key in the stable store that records that an operator removed this node from
// the cluster. Later leaders may not know of the removal. Without the key, they would treat the
// restarted node as one that was merely down, and make it a voter again.
var removedKey = []byte("tkcoord/removed")

// wasRemoved reports whether this node was notified of its removal before a restart, and has not
// been added again since.
func (n *Node) wasRemoved() (bool, error) {
	v, err := store.ReadValue(n.stores.Stable, removedKey)
	return v != "", err
}

// saveRemoved implements membership.Config.SaveRemoved.
func (n *Node) saveRemoved(removed bool) {
	var v []byte
	if removed {
		v = []byte{1}
	}
	_ = n.stores.Stable.Set(removedKey, v) // NB: a failed write stops the node
}
