package transport

import "github.com/tkcoord/tkcoord/fsm"

// QueryStale calls f with the newest state that this node has locally, without contacting other
// nodes. The state may be outdated, or may include entries that were never committed. f must not
// modify the machine or retain references into it.
//
// After a restart, the log is ahead of the replica, because Raft applies the entries after the
// snapshot only when a leader reports them as committed. If there is no leader, QueryStale replays
// those entries into a temporary copy, which takes as much time and memory as starting the node.
func (n *Node) QueryStale(f func(*fsm.Machine)) error {
	if _, led := n.Leader(); led || n.raft.AppliedIndex() >= n.raft.LastIndex() {
		n.replica.Query(f)
		return nil
	}
	n.replayMu.Lock() // NB: one replay at a time, to bound the memory
	defer n.replayMu.Unlock()
	p, err := replay(n.stores, 0)
	if err == nil {
		f(p.machine)
	}
	return err
}
