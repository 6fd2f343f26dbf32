package transport

import "github.com/tkcoord/tkcoord/fsm"

// QueryStale calls f with the newest state that this node can know by itself. It may be old,
// or have entries that were never committed. f may only read, and must not keep anything.
//
// After a restart that is more than the replica has: raft applies the entries after the
// snapshot when a leader says that they are committed. Without a leader they are read here,
// which takes the time and the memory of a start.
func (n *Node) QueryStale(f func(*fsm.Machine)) error {
	if _, led := n.Leader(); led || n.raft.AppliedIndex() >= n.raft.LastIndex() {
		n.replica.Query(f)
		return nil
	}
	n.replayMu.Lock() // NB: one at a time, for the memory
	defer n.replayMu.Unlock()
	p, err := replay(n.stores, 0)
	if err == nil {
		f(p.machine)
	}
	return err
}
