package stream

import (
	"time"

	"github.com/hashicorp/raft"
)

// SetHeartbeatHandler implements raft.Transport. handle gets only the heartbeats that change neither
// the term nor the state of this node. The others go to Raft's main loop like any other request.
//
// Raft handles heartbeats on the transport's goroutines, so that a follower can respond while its
// main loop writes to the disk. That is unsafe for a heartbeat that deposes this node. The leader's
// loop does not notice the change until it wakes up, and if a command wakes it, it appends an entry
// with the new leader's term. Two different entries then have the same index and term, which breaks
// the Log Matching Property.
func (t *Transport) SetHeartbeatHandler(handle func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(func(rpc raft.RPC) { t.dispatchHeartbeat(rpc, handle) })
}

// heartbeatRetryInterval is how often a heartbeat that waits for Raft's main loop checks whether it still has to. The
// main loop of a node with a slow disk stores a vote for seconds after it has adopted the new term, and the node
// cannot forward requests until a heartbeat has named the new leader.
const heartbeatRetryInterval = 50 * time.Millisecond

func (t *Transport) dispatchHeartbeat(rpc raft.RPC, handle func(raft.RPC)) {
	for !t.handleIfFollowing(rpc, handle) {
		select {
		case t.inbound <- rpc:
			return
		case <-t.closed:
			rpc.Respond(nil, raft.ErrTransportShutdown)
			return
		case <-time.After(heartbeatRetryInterval):
		}
	}
}

// handleIfFollowing calls handle if this node is a follower in the heartbeat's term, and reports whether it did.
func (t *Transport) handleIfFollowing(rpc raft.RPC, handle func(raft.RPC)) bool {
	t.heartbeats.RLock()
	defer t.heartbeats.RUnlock()
	req, r := rpc.Command.(*raft.AppendEntriesRequest), t.commits.attachedRaft()
	if r == nil || r.State() != raft.Follower || r.CurrentTerm() != req.Term {
		return false
	}
	handle(rpc)
	return true
}
