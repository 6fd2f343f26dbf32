package service

import (
	"context"
	"time"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/route"
)

// A waiter keeps its place by repeating its request. If each repetition were a command, a long queue would delay the grants and the
// holders' renewals. A node therefore renews the tickets of all repeated requests together. It renews a ticket only for a request,
// so the ticket of a client that has gone still expires.

// renewalInterval is the time between two of a node's commands that renew waiting tickets, unless the first is full or fails.
const renewalInterval = 100 * time.Millisecond

// A ticketRenewal is one request's part of such a command.
type ticketRenewal struct {
	request *tkcoordv1.TicketRenewal
	// done is closed when isWaiting and err, which is a status error, have been set.
	done      chan struct{}
	isWaiting bool
	err       error
}

// renewIfWaiting answers a request that only repeats that of a waiting ticket, once the leader has confirmed that the ticket still
// waits. It returns neither a response nor an error if the request needs a command of its own.
func (e *Edges) renewIfWaiting(ctx context.Context, req *tkcoordv1.AcquireRequest) (none *tkcoordv1.AcquireResponse, _ error) {
	if req.WaitMs < renewalInterval.Milliseconds() {
		return none, nil
	}
	res := e.router.DescribeWaiting(req)
	if res == nil {
		return none, nil
	}
	release, err := incoming.Occupy(ctx, e.waiters)
	if err != nil {
		return nil, err
	}
	defer release()
	admission.Leave(ctx)
	x := &ticketRenewal{request: &tkcoordv1.TicketRenewal{Ticket: req.Ticket, TtlMs: req.TtlMs}, done: make(chan struct{})}
	select {
	case e.renewals <- x:
		e.awaitTurn(ctx, fsm.TicketID(req.Ticket), x.done)
	case <-ctx.Done():
	case <-e.drain:
	}
	select {
	case <-x.done:
		if x.isWaiting {
			return res, nil
		}
		return none, x.err
	default:
		return none, status.FromContextError(ctx.Err()).Err()
	}
}

// runRenewals proposes the renewals of waiting tickets until ctx ends.
func (e *Edges) runRenewals(ctx context.Context) {
	for {
		var batch []*ticketRenewal
		select {
		case x := <-e.renewals:
			batch = append(batch, x)
		case <-ctx.Done():
			return
		}
		for len(e.renewals) > 0 && len(batch) < fsm.MaxRenewedTickets {
			batch = append(batch, <-e.renewals)
		}
		next := time.After(renewalInterval)
		// After a failure, the clients pace their retries, and their tickets have no time to lose.
		if err := e.renewTickets(ctx, batch); err != nil || len(batch) == fsm.MaxRenewedTickets {
			continue
		}
		select {
		case <-next:
		case <-ctx.Done():
		}
	}
}

// renewTickets makes one attempt to renew the tickets at the leader, and completes each renewal.
func (e *Edges) renewTickets(ctx context.Context, batch []*ticketRenewal) error {
	ctx, cancel, _ := route.WithTimeout(ctx)
	defer cancel()
	req := new(tkcoordv1.RenewTicketsRequest)
	for _, x := range batch {
		req.Tickets = append(req.Tickets, x.request)
	}
	res, err := callLeader(ctx, e, "", route.RenewTickets, req)
	for i, x := range batch {
		x.isWaiting, x.err = i < len(res.GetWaiting()) && res.Waiting[i], err
		close(x.done)
	}
	return err
}
