package service

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
)

// Acquire requests permits; see edge.proto. The log decides at once whether the ticket gets its
// permits or is queued. If the ticket is queued, this node delays the response until its own
// replica shows that the ticket has the permits, or until the requested wait, but at most half the
// ticket's TTL, has passed. The client then repeats its request; see renewIfWaiting. The queue survives a
// change of leader. In a region, a request for a policy of the root is forwarded to the parent.
func (e *Edges) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	caller := incoming.CallerOf(ctx)
	// Unlike the edge ID, the key is not scoped to the caller. As in an exchange, all callers share
	// the limit of a key.
	req.EdgeId = incoming.EdgeID(&caller, req.EdgeId)
	req.Ticket = incoming.ScopeTicket(incoming.CallerScope(&caller), req.Ticket)
	p := e.catalog.Lookup(req.Policy)
	if belongsToRoot := p != nil && p.IsInherited; belongsToRoot && e.parent != nil {
		return e.acquireAtRoot(ctx, req)
	}
	waitFrom := time.Now()
	res, err := e.renewIfWaiting(ctx, req)
	if res == nil && err == nil {
		res, err = callLeader(ctx, e, req.ClusterId, route.Acquire, req)
	}
	if err != nil {
		return nil, err
	}
	e.recordRefusedPermit(req, res)
	if isQueued := res.Token == 0 && res.TtlMs > 0; isQueued && req.WaitMs > 0 {
		release, err := incoming.Occupy(ctx, e.waiters)
		if err != nil {
			return nil, err
		}
		defer release()
		admission.Leave(ctx)
		// The next renewal may be delayed by renewalInterval, and must still leave the ticket half its TTL to outlast an election.
		waitMs := min(req.WaitMs, res.TtlMs/2-renewalInterval.Milliseconds())
		ctx, cancel := context.WithDeadline(ctx, waitFrom.Add(time.Duration(waitMs)*time.Millisecond))
		defer cancel()
		res.RetryNow = e.awaitTurn(ctx, fsm.TicketID(req.Ticket), nil)
	}
	return res, nil
}

// acquireAtRoot forwards an Acquire request for an inherited policy to the parent. The response
// gets this cluster's ID, because the edge rejects responses from any other cluster.
func (e *Edges) acquireAtRoot(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	if err := e.router.CheckClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	// The parent has another cluster ID, and its wait must end before the forwarded call times out.
	req.ClusterId, req.WaitMs = "", min(req.WaitMs, route.DefaultLeaderWait.Milliseconds())
	res, err := route.AskParent(ctx, e.router, route.Acquire, req)
	if err != nil {
		return nil, err
	}
	e.recordRefusedPermit(req, res)
	res.ClusterId = e.node.Replica().Notice().ClusterID
	return res, nil
}

// awaitTurn waits for a ticket to get its permits or to be denied because of a change
// to its key, and reports whether that has happened. An unknown ticket counts as queued, because
// this node's replica may be behind. awaitTurn gives up when ctx ends or end, which may be nil, is closed.
func (e *Edges) awaitTurn(ctx context.Context, id fsm.TicketID, end <-chan struct{}) bool {
	// NB: Watch the ticket before reading it, so that no change is missed.
	changed, stop := e.node.Replica().WatchTicket(id)
	defer stop()
	for {
		var decided bool
		e.node.Replica().Query(func(m *fsm.Machine) { _, decided = m.TicketStatus(id) })
		if decided {
			return true
		}
		select {
		case <-changed:
		case <-end:
			return false
		case <-ctx.Done():
			return false
		case <-e.drain:
			return false
		}
	}
}

// recordRefusedPermit records a denial if res refuses a new ticket. A ticket that waits has not been denied.
func (e *Edges) recordRefusedPermit(req *tkcoordv1.AcquireRequest, res *tkcoordv1.AcquireResponse) {
	isOfOldTicket := req.Token != 0 || res.Revoked
	if isOfOldTicket || res.TtlMs > 0 {
		return
	}
	cause := monitor.DenialCause{Policy: req.Policy, Reason: strategy.ReasonLimit}
	if res.Blocked {
		cause.Reason = strategy.ReasonBlocked
	}
	e.hub.RecordDenial(escrow.StoredKey(req.Key, req.Shortened), cause)
}

// ReleaseTicket ends a ticket, whether it holds permits or is still queued. A region also forwards
// the request to its parent if it does not know the ticket.
func (e *Edges) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	req.Ticket = incoming.ScopeTicket(incoming.CallerScope(incoming.FromContext(ctx).Caller), req.Ticket)
	atRoot := e.mayBeRootTicket(req.Ticket)
	res, err := callLeader(ctx, e, req.ClusterId, route.ReleaseTicket, req)
	if err != nil || !atRoot {
		return res, err
	}
	return route.AskParent(ctx, e.router, route.ReleaseTicket, &tkcoordv1.ReleaseTicketRequest{Ticket: req.Ticket})
}

// mayBeRootTicket reports whether this region may have forwarded the ticket to its parent, which is
// the case if the local replica does not know the ticket.
func (e *Edges) mayBeRootTicket(ticket []byte) bool {
	if !e.router.InRegion() || len(ticket) != len(fsm.TicketID{}) {
		return false
	}
	here := false
	e.node.Replica().Query(func(m *fsm.Machine) { here, _ = m.TicketStatus(fsm.TicketID(ticket)) })
	return !here
}
