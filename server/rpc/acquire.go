package rpc

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/protobuf/proto"
)

// Acquire asks for permits, see edge.proto. The log says at once whether they are held or the ticket
// waits. Then this node holds the answer back until its own replica shows that the ticket's turn
// has come. So those who wait cost nothing meanwhile, and a new leader finds their places in the log.
func (e *Edge) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	caller := CallerOf(ctx)
	req.EdgeId = edgeID(&caller, req.EdgeId) // NB: the key stays as it is, as in an exchange: shares of it draw on the same limit
	req.Ticket = scopedTicket(callerScope(&caller), req.Ticket)
	if p := e.dispatcher.catalog.find(req.Policy); p != nil && p.inherited && e.dispatcher.parent != nil {
		return e.acquireAtRoot(ctx, req)
	}
	msg, err := e.callLeader(ctx, req.ClusterId, req)
	if err != nil {
		return nil, err
	}
	res := msg.(*tkcoordv1.AcquireResponse)
	if res.Token == 0 && res.TtlMs > 0 && req.WaitMs > 0 {
		res.RetryNow = e.awaitTurn(ctx, fsm.TicketID(req.Ticket), time.Duration(min(req.WaitMs, res.TtlMs/2))*time.Millisecond)
	}
	return res, nil
}

// ReleaseTicket ends a ticket.
func (e *Edge) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	req.Ticket = scopedTicket(callerScope(callerIn(ctx)), req.Ticket)
	atRoot := e.mayBeRootTicket(req.Ticket)
	msg, err := e.callLeader(ctx, req.ClusterId, req)
	if err == nil && atRoot {
		_, err = forwardRequestToParent[*tkcoordv1.ReleaseTicketResponse](ctx, e.dispatcher, &tkcoordv1.ReleaseTicketRequest{Ticket: req.Ticket})
		err = toStatus(err, "", e.log)
	}
	if err != nil {
		return nil, err
	}
	return msg.(*tkcoordv1.ReleaseTicketResponse), nil
}

// callLeader has the leader answer a call, if one is known. If not, the edge asks another node.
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

// awaitTurn waits until a ticket has its permits, and reports whether it has. The replica may be
// behind and not know the ticket yet.
func (e *Edge) awaitTurn(ctx context.Context, id fsm.TicketID, timeout time.Duration) bool {
	end := time.NewTimer(timeout)
	defer end.Stop()
	for {
		served := e.dispatcher.node.Replica().Served() // NB: before the ticket is looked at, so that no change falls between
		var token uint64
		e.dispatcher.node.Replica().Query(func(m *fsm.Machine) { token, _ = m.TicketToken(id) })
		if token != 0 {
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

func giveUpCommand(d *dispatcher, req *tkcoordv1.ReleaseTicketRequest) (fsm.Command, error) {
	return wire.ReleaseTicketCommand(req, d.cluster())
}

func giveUpResponse(*dispatcher, *tkcoordv1.ReleaseTicketRequest, *transport.Applied) (*tkcoordv1.ReleaseTicketResponse, error) {
	return &tkcoordv1.ReleaseTicketResponse{}, nil
}
