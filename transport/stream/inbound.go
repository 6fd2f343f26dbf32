package stream

import (
	"errors"
	"io"

	"github.com/hashicorp/raft"
)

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
		switch req := rpc.Command.(type) {
		case *raft.AppendEntriesRequest:
			if err := t.filterAppend(req); err != nil {
				rpc.Respond(&raft.AppendEntriesResponse{}, err)
				continue
			}
		case *raft.InstallSnapshotRequest:
			if isRedundant, err := t.screenSnapshot(req); isRedundant || err != nil {
				go discardSnapshot(rpc, req.Term, err) // ends at the latest when the connection is closed
				continue
			}
		}
		if !t.deliver(rpc) {
			return
		}
	}
}

// deliver waits until Raft's main loop has taken rpc. It returns false if the Transport is closed first.
func (t *Transport) deliver(rpc raft.RPC) bool {
	select {
	case t.inbound <- rpc:
		return true
	case <-t.closed:
		return false
	}
}

func (t *Transport) filterAppend(req *raft.AppendEntriesRequest) error {
	if f := t.filter.Load(); f != nil {
		return (*f)(req)
	}
	return nil
}

var errDetached = errors.New("the node is starting or stopping")

// screenSnapshot reports whether this node has already applied all entries of a snapshot. That
// happens if the request was delayed, or if the leader missed the responses to its later entries.
// A request from an earlier term is never redundant, because Raft's refusal deposes its sender.
// Only passInbound may call screenSnapshot.
//
// hashicorp/raft installs every snapshot, and then applies the entries after it once more. Until
// it has done so, reads see an earlier state than before. If the node has trimmed those entries
// from its log, Raft panics with "log not found".
func (t *Transport) screenSnapshot(req *raft.InstallSnapshotRequest) (isRedundant bool, err error) {
	// NB: Raft's main loop may still be handling the previous request, which can raise the applied
	// index. An empty request serves as a barrier: the loop takes it only after the previous one,
	// and rejects it for its missing header without any other effect.
	if !t.deliver(raft.RPC{RespChan: make(chan raft.RPCResponse, 1)}) {
		return false, raft.ErrTransportShutdown
	}
	r := t.commits.attachedRaft()
	if r == nil {
		return false, errDetached
	}
	return req.Term >= r.CurrentTerm() && req.LastLogIndex <= r.AppliedIndex(), nil
}

// discardSnapshot reads a snapshot to its end, and then responds with refusal. If refusal is nil,
// it reports success instead. That is safe in any term, because it acknowledges only committed entries.
//
// The leader then continues with the entries after the snapshot. If this node has trimmed some of
// them, its AppendFilter must skip them, or the leader sends the snapshot again; see skipCovered in
// package transport.
func discardSnapshot(rpc raft.RPC, term uint64, refusal error) {
	_, err := io.Copy(io.Discard, rpc.Reader)
	err = errors.Join(refusal, err)
	rpc.Respond(&raft.InstallSnapshotResponse{Term: term, Success: err == nil}, err)
}
