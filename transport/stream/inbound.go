package stream

import "github.com/hashicorp/raft"

// An AppendFilter sees each AppendEntries request from a leader, other than a heartbeat, before
// Raft does. It may change the request. If it returns an error, Raft never sees the request, and
// the leader sends the same entries again after a backoff.
type AppendFilter func(*raft.AppendEntriesRequest) error

// FilterAppends makes f the filter of all further requests.
func (t *Transport) FilterAppends(f AppendFilter) { t.filter.Store(&f) }

// Consumer implements raft.Transport.
func (t *Transport) Consumer() <-chan raft.RPC { return t.inbound }

// passInbound passes the requests of other servers on to Raft until the Transport is closed.
func (t *Transport) passInbound() {
	for {
		var rpc raft.RPC
		select {
		case rpc = <-t.NetworkTransport.Consumer():
		case <-t.closed:
			return
		}
		req, isAppend := rpc.Command.(*raft.AppendEntriesRequest)
		if f := t.filter.Load(); isAppend && f != nil {
			if err := (*f)(req); err != nil {
				rpc.Respond(&raft.AppendEntriesResponse{}, err)
				continue
			}
		}
		select {
		case t.inbound <- rpc:
		case <-t.closed:
			return
		}
	}
}
