package rpc

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/protobuf/proto"
)

// Acquire requests permits; see edge.proto. The log decides at once whether the ticket gets its
// permits or is queued. If the ticket is queued, this node delays the response until its own
// replica shows that the ticket has the permits, or until the requested wait, but at most half the
// ticket's TTL, has passed. Waiting therefore costs no log entries, and the queue survives a change
// of leader. In a region, a request for a policy of the root is forwarded to the parent.
func (e *Edge) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	caller := CallerOf(ctx)
	// Unlike the edge ID, the key is not scoped to the caller. As in an exchange, all callers share
	// the limit of a key.
	req.EdgeId = edgeID(&caller, req.EdgeId)
	req.Ticket = scopedTicket(callerScope(&caller), req.Ticket)
	if p := e.dispatcher.catalog.find(req.Policy); p != nil && p.inherited && e.dispatcher.parent != nil {
		return e.acquireAtRoot(ctx, req)
	}
	msg, err := e.callLeader(ctx, req.ClusterId, req)
	if err != nil {
		return nil, err
	}
	res := msg.(*tkcoordv1.AcquireResponse)
	e.dispatcher.recordRefusedPermit(req, res)
	if res.Token == 0 && res.TtlMs > 0 && req.WaitMs > 0 {
		release, err := occupy(ctx, e.waiters)
		if err != nil {
			return nil, err
		}
		defer release()
		admission.Leave(ctx)
		res.RetryNow = e.awaitTurn(ctx, fsm.TicketID(req.Ticket), time.Duration(min(req.WaitMs, res.TtlMs/2))*time.Millisecond)
	}
	return res, nil
}

// ReleaseTicket ends a ticket, whether it holds permits or is still queued. A region also forwards
// the request to its parent if it does not know the ticket.
func (e *Edge) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	req.Ticket = scopedTicket(callerScope(callerIn(ctx)), req.Ticket)
	atRoot := e.mayBeRootTicket(req.Ticket)
	msg, err := e.callLeader(ctx, req.ClusterId, req)
	if err == nil && atRoot {
		_, err = forwardRequestToParent[*tkcoordv1.ReleaseTicketResponse](ctx, e.dispatcher,
			&tkcoordv1.ReleaseTicketRequest{Ticket: req.Ticket})
		err = toStatus(err, "", e.log)
	}
	if err != nil {
		return nil, err
	}
	return msg.(*tkcoordv1.ReleaseTicketResponse), nil
}

// callLeader makes one attempt to execute req at the leader, and returns the response or a status
// error. cluster is the ID of the cluster that the client expects. callLeader does not wait for an
// election, because an edge retries at another node.
func (e *Edge) callLeader(ctx context.Context, cluster string, req proto.Message) (proto.Message, error) {
	at := leaderAddress(e.dispatcher.node)
	if err := e.dispatcher.node.Serving(); err != nil {
		return nil, toStatus(fmt.Errorf("%w: %w", errNotServing, err), at, e.log)
	}
	if err := e.dispatcher.checkClusterID(cluster); err != nil {
		return nil, err
	}
	c, err := newCall(ctx, req)
	if err == nil {
		err = e.dispatcher.dispatchOnce(ctx, c, e.dispatcher.node.LeaderChanged())
	}
	if err != nil {
		return nil, toStatus(err, leaderAddress(e.dispatcher.node), e.log)
	}
	return c.res, nil
}

// awaitTurn waits up to timeout for a ticket to get its permits or to be denied because of a change
// to its key, and reports whether that has happened. An unknown ticket counts as queued, because
// this node's replica may be behind.
func (e *Edge) awaitTurn(ctx context.Context, id fsm.TicketID, timeout time.Duration) bool {
	end := time.NewTimer(timeout)
	defer end.Stop()
	for {
		// NB: Take the channel before reading the ticket, so that no change is missed.
		served := e.dispatcher.node.Replica().TicketServed()
		var decided bool
		e.dispatcher.node.Replica().Query(func(m *fsm.Machine) { _, decided = m.TicketStatus(id) })
		if decided {
			return true
		}
		select {
		case <-served:
		case <-end.C:
			return false
		case <-ctx.Done():
			return false
		case <-e.drain:
			return false
		}
	}
}

func acquireCommand(d *dispatcher, req *tkcoordv1.AcquireRequest) (fsm.Command, error) {
	return wire.AcquireCommand(req, d.cluster())
}

func acquireResponse(d *dispatcher, req *tkcoordv1.AcquireRequest, a *transport.Applied) (*tkcoordv1.AcquireResponse, error) {
	return wire.AcquireResponse(req, &a.Result, d.cluster()), nil
}

func releaseTicketCommand(d *dispatcher, req *tkcoordv1.ReleaseTicketRequest) (fsm.Command, error) {
	return wire.ReleaseTicketCommand(req, d.cluster())
}

func releaseTicketResponse(*dispatcher, *tkcoordv1.ReleaseTicketRequest, *transport.Applied) (*tkcoordv1.ReleaseTicketResponse, error) {
	return &tkcoordv1.ReleaseTicketResponse{}, nil
}
