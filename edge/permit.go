package edge

import (
	"context"
	"fmt"
	"maps"
	mathrand "math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A Permit is what Acquire returns. It is renewed until Release. Safe for concurrent use.
type Permit struct {
	ticket    *ticket
	token     uint64
	until     atomic.Int64 // reading of the clock up to which the permits are held
	release   sync.Once
	renewDone chan struct{} // closed when nobody renews it any more
}

// Token returns the fencing token. It is larger than that of all permits which were given out before,
// also under other policies. Send it with each change that the permits protect, and have what is
// changed refuse a token that is smaller than the largest it has seen. Then a process that was paused
// for longer than its permits lasted can do no harm. That works where the limit is 1.
func (p *Permit) Token() uint64 { return p.token }

// Context returns a context that ends when the permits are lost or released. context.Cause then says
// ErrLost, ErrClosed or ErrReleased. It ends an eighth of the TTL before others can have the permits, so
// that the work has time to stop. Edge.Close also ends the context, but leaves the call of Release to the holder.
func (p *Permit) Context() context.Context { return p.ticket.ctx }

// Held reports whether the permits are held, by the clock. After a pause of the process it may say no
// earlier than Context.
func (p *Permit) Held() bool {
	return p.ticket.ctx.Err() == nil && int64(p.ticket.s.edge.now()) < p.until.Load()
}

// Release gives the permits back and ends the Context. It waits until the cluster knows, for at most
// Config.CloseTimeout; if no node answers, the permits end by themselves after the TTL. Only the first
// call does anything.
func (p *Permit) Release() {
	p.release.Do(func() {
		t := p.ticket
		t.inUse.Store(false)
		t.cancel(ErrReleased)
		<-p.renewDone
		t.release()
		t.s.edge.tickets.remove(t)
	})
}

// permit returns the permits that an answer brings, nil if it brings none that can be used.
func (t *ticket) permit(res *tkcoordv1.AcquireResponse, sent clock.Nanos) *Permit {
	e := t.s.edge
	until := t.deadline(res, sent)
	if res.Token == 0 || e.now() >= until {
		return nil
	}
	t.req.Token = res.Token
	p := &Permit{ticket: t, token: res.Token, renewDone: make(chan struct{})}
	p.until.Store(int64(until))
	t.inUse.Store(true)
	go p.renewLoop(sent)
	return p
}

// renewLoop renews the permits until they are lost or given back. sent is when the last question was sent
// that was answered.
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
			p.ticket.cancel(fmt.Errorf("%w: no coordinator has answered in time", ErrLost))
			return
		}
		ctx, cancel := context.WithTimeout(p.ticket.ctx, time.Duration(until-now))
		res, err := p.ticket.send(ctx, 0)
		cancel()
		if permitsLost(res, err) {
			p.ticket.cancel(fmt.Errorf("%w: the cluster does not know them any more", ErrLost))
			return
		}
		if err != nil { // the deadline decides
			next = e.now() + clock.Nanos(mathrand.N(maxTicketRetryDelay))
			continue
		}
		if mutant.Active(mutant.ReadLate) {
			now = e.now()
		}
		p.until.Store(max(int64(until), int64(p.ticket.deadline(res, now))))
		next = now + clock.Nanos(p.ticket.s.opts.TTL/4)
	}
}

// permitsLost reports whether an answer to a renewal says that the permits have ended, or that nobody may
// have some.
func permitsLost(res *tkcoordv1.AcquireResponse, err error) bool {
	if err == nil {
		return res.TtlMs == 0
	}
	code := status.Code(err)
	return reason.Info(err) != nil && (code == codes.NotFound || code == codes.Unimplemented)
}

// openTickets are the tickets of an edge, each from the start of its Acquire until that call has failed or
// its permit was released. Close waits for them, because a ticket that is not given up blocks other
// processes until it expires. Safe for concurrent use.
type openTickets struct {
	mu     sync.Mutex // guards the rest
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

// close refuses new tickets, ends all calls of Acquire and the contexts of all permits, and returns the
// tickets that are still open.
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
