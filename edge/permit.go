package edge

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// A Permit represents the permits that one call of [Semaphore.Acquire] obtained. The edge renews
// them in the background until Release. A Permit is safe for concurrent use.
type Permit struct {
	ticket *ticket
	token  uint64
	// until is the time, on the edge's clock, at which the edge treats the permits as lost unless
	// they are renewed. The cluster expires them later.
	until   atomic.Int64
	release sync.Once
	// renewDone is closed when renewLoop has returned.
	renewDone chan struct{}
}

// Token returns the fencing token. It is larger than the token of every permit that the cluster
// granted earlier, under any policy. Send the token with each write to the protected resource, and
// make the resource reject a token that is smaller than the largest one it has seen. A process that
// was paused until after its permit expired then cannot corrupt the resource. This technique
// requires a limit of 1.
func (p *Permit) Token() uint64 { return p.token }

// Context returns a context that is canceled when the permits are lost or released. context.Cause
// then returns an error that matches [ErrLost], [ErrClosed] or [ErrReleased]. If renewals fail, the
// context is canceled at least an eighth of SemaphoreOptions.TTL before the cluster can grant the
// permits to another process, so that the work has time to stop. [Edge.Close] also cancels the
// context, but the holder must still call Release.
func (p *Permit) Context() context.Context { return p.ticket.ctx }

// Held reports whether the permits are still held. It reads the clock, so after a process pause it
// may return false before Context is canceled.
func (p *Permit) Held() bool {
	return p.ticket.ctx.Err() == nil && int64(p.ticket.s.edge.now()) < p.until.Load()
}

// Release returns the permits to the cluster and cancels Context. It waits for the cluster's
// acknowledgement for a limited time; see Config.CloseTimeout. If no node responds, the permits expire
// SemaphoreOptions.TTL after their latest renewal. Only the first call has an effect.
func (p *Permit) Release() {
	p.release.Do(func() {
		t := p.ticket
		t.inUse.Store(false)
		t.cancel(ErrReleased)
		<-p.renewDone
		if t.reservationID == "" { // A settlement releases the permits of a reservation.
			t.release()
		}
		t.s.edge.tickets.remove(t)
	})
}

// newPermit returns a Permit for the grant in res, and starts renewing it. It returns nil if res
// grants nothing, or the grant has already expired. sent is when the request was sent, on the
// edge's clock.
func (t *ticket) newPermit(res *tkcoordv1.AcquireResponse, sent clock.Nanos) *Permit {
	if res.Token == 0 || t.s.edge.now() >= t.deadline(res, sent) {
		return nil
	}
	return t.startRenewing(res, sent)
}

// startRenewing implements newPermit for a grant that is valid.
func (t *ticket) startRenewing(res *tkcoordv1.AcquireResponse, sent clock.Nanos) *Permit {
	t.req.Token = res.Token
	p := &Permit{ticket: t, token: res.Token, renewDone: make(chan struct{})}
	p.until.Store(int64(t.deadline(res, sent)))
	t.inUse.Store(true)
	go p.renewLoop(sent)
	return p
}

var errRevoked = fmt.Errorf("%w: an operator has revoked them", ErrLost)

// renewLoop renews the permits every quarter of the TTL until they are lost or released. sent is
// when the request that obtained them was sent, on the edge's clock.
func (p *Permit) renewLoop(sent clock.Nanos) {
	defer close(p.renewDone)
	e := p.ticket.s.edge
	timer := time.NewTimer(0)
	defer timer.Stop()
	next := sent + clock.Nanos(p.ticket.s.opts.TTL/4)
	for {
		until := clock.Nanos(p.until.Load())
		timer.Reset(time.Duration(min(next, until) - e.now()))
		select {
		case <-timer.C:
		case <-p.ticket.ctx.Done():
			return
		}
		now := e.now()
		if now >= until {
			p.ticket.cancel(fmt.Errorf("%w: the cluster did not renew them in time", ErrLost))
			return
		}
		ctx, cancel := context.WithTimeout(p.ticket.ctx, time.Duration(until-now))
		res, err := p.ticket.send(ctx, 0)
		cancel()
		if res.GetRevoked() {
			p.ticket.cancel(errRevoked)
			return
		}
		if permitsLost(res, err) {
			p.ticket.cancel(fmt.Errorf("%w: the cluster no longer holds them", ErrLost))
			return
		}
		if err != nil { // Retry soon. The permits stay valid until their deadline.
			next = e.now() + clock.Nanos(retryDelay(err, maxRetryJitter))
			continue
		}
		p.until.Store(max(int64(until), int64(p.ticket.deadline(res, now))))
		next = now + clock.Nanos(p.ticket.s.opts.TTL/4)
	}
}

// permitsLost reports whether the result of a renewal means that the permits are gone: the cluster
// no longer has the ticket, or the policy has been deleted or no longer has a concurrency limit.
func permitsLost(res *tkcoordv1.AcquireResponse, err error) bool {
	if err == nil {
		return res.TtlMs == 0
	}
	code := status.Code(err)
	return reason.Info(err) != nil && (code == codes.NotFound || code == codes.Unimplemented)
}

// openTickets is the set of an edge's tickets. A ticket is in the set from the start of its Acquire
// call until that call has failed or its permit has been released. Close waits for the tickets,
// because a ticket that is not released blocks other processes until it expires. It is safe for
// concurrent use.
type openTickets struct {
	// mu guards the other fields.
	mu     sync.Mutex
	all    map[*ticket]struct{}
	closed bool
}

// add registers a ticket. It returns false if the edge is closed.
func (o *openTickets) add(t *ticket) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closed {
		return false
	}
	if o.all == nil {
		o.all = make(map[*ticket]struct{})
	}
	o.all[t] = struct{}{}
	return true
}

func (o *openTickets) remove(t *ticket) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.all, t)
	close(t.removed)
}

// close refuses new tickets, ends all calls of Acquire and the contexts of all permits, and returns
// the tickets that are still open.
func (o *openTickets) close() []*ticket {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	for t := range o.all {
		t.cancel(ErrClosed)
	}
	return slices.Collect(maps.Keys(o.all))
}

// awaitRemoval waits until the tickets are no longer open, or ctx has ended.
func awaitRemoval(ctx context.Context, tickets []*ticket) {
	for _, t := range tickets {
		select {
		case <-t.removed:
		case <-ctx.Done():
			return
		}
	}
}
