package edge

import (
	"context"
	"fmt"
	mathrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bug"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A Permit is what Acquire returns. It is renewed until Release. Safe for concurrent use.
type Permit struct {
	ticket   *ticket
	token    uint64
	until    atomic.Int64 // reading of the clock up to which the permits are held
	ctx      context.Context
	end      context.CancelCauseFunc
	dropping atomic.Bool
	dropped  chan struct{} // closed when the first drop has ended
	inUse    atomic.Bool   // by a Slot that is not released yet; then Close does not give it back
	kept     chan struct{} // closed when nobody renews it any more
}

// Token returns the fencing token. It is larger than that of all permits which were given out before,
// also under other policies. Send it with each change that the permits protect, and have what is
// changed refuse a token that is smaller than the largest it has seen. Then a process that was paused
// for longer than its permits lasted can do no harm. That works where the limit is 1.
func (p *Permit) Token() uint64 { return p.token }

// Context returns a context that ends when the permits are lost or released. context.Cause then says
// ErrLost, ErrClosed or ErrReleased. It ends an eighth of the TTL before others can have the permits, so
// that the work has time to stop.
func (p *Permit) Context() context.Context { return p.ctx }

// Held reports whether the permits are held, by the clock. After a pause of the process it may say no
// earlier than Context.
func (p *Permit) Held() bool {
	return p.ctx.Err() == nil && int64(p.ticket.s.edge.now()) < p.until.Load()
}

// Release gives the permits back and ends the Context. It waits until the cluster knows, for at most
// Config.CloseTimeout; if no node answers, the permits end by themselves after the TTL. Only the first
// call does anything.
func (p *Permit) Release() { p.drop(ErrReleased, true) }

func (p *Permit) drop(why error, tell bool) {
	if p.dropping.Swap(true) {
		<-p.dropped
		return
	}
	defer close(p.dropped)
	p.end(why)
	<-p.kept
	if tell {
		p.ticket.giveUp()
	}
	p.ticket.s.edge.permits.remove(p) // NB: last, so that Close waits
}

// permit returns the permits that an answer brings, nil if it brings none that can be used.
func (t *ticket) permit(res *tkcoordv1.AcquireResponse, sent clock.Nanos) *Permit {
	e := t.s.edge
	until := t.deadline(res, sent)
	if res.Token == 0 || e.now() >= until {
		return nil
	}
	t.req.Token = res.Token
	p := &Permit{ticket: t, token: res.Token, kept: make(chan struct{}), dropped: make(chan struct{})}
	p.until.Store(int64(until))
	p.ctx, p.end = context.WithCancelCause(context.Background())
	e.permits.add(p)
	go p.keep(sent)
	return p
}

// keep renews the permits until they are lost or given back. sent is when the last question was sent
// that was answered.
func (p *Permit) keep(sent clock.Nanos) {
	defer close(p.kept)
	e := p.ticket.s.edge
	timer := time.NewTimer(0)
	defer timer.Stop()
	next := sent + clock.Nanos(p.ticket.s.o.TTL/4)
	for {
		until := clock.Nanos(p.until.Load())
		timer.Reset(time.Duration(min(next, until) - e.now()))
		select {
		case <-timer.C:
		case <-p.ctx.Done():
			return
		}
		now := e.now()
		if now >= until {
			p.end(fmt.Errorf("%w: no coordinator has answered in time", ErrLost))
			return
		}
		ctx, cancel := context.WithTimeout(p.ctx, time.Duration(until-now))
		res, err := p.ticket.ask(ctx, 0)
		cancel()
		if ended(res, err) {
			p.end(fmt.Errorf("%w: the cluster does not know them any more", ErrLost))
			return
		}
		if err != nil { // the deadline decides
			next = e.now() + clock.Nanos(mathrand.N(askPause))
			continue
		}
		if bug.Planted(bug.ReadLate) {
			now = e.now()
		}
		p.until.Store(max(int64(until), int64(p.ticket.deadline(res, now))))
		next = now + clock.Nanos(p.ticket.s.o.TTL/4)
	}
}

// ended reports whether an answer to a renewal says that the permits have ended, or that nobody may
// have some.
func ended(res *tkcoordv1.AcquireResponse, err error) bool {
	if err == nil {
		return res.TtlMs == 0
	}
	code := status.Code(err)
	return told(err) != nil && (code == codes.NotFound || code == codes.Unimplemented)
}

// permits are those that this process holds.
type permits struct {
	mu   sync.Mutex // guards the rest
	held map[*Permit]struct{}
}

func (a *permits) add(p *Permit) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.held == nil {
		a.held = make(map[*Permit]struct{})
	}
	a.held[p] = struct{}{}
}

func (a *permits) remove(p *Permit) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.held, p)
}

// fence ends the contexts of all permits.
func (a *permits) fence() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for p := range a.held {
		p.end(ErrClosed)
	}
}

// end ends all permits. With giveBack the cluster is told.
func (a *permits) end(giveBack bool) {
	a.mu.Lock()
	var ending sync.WaitGroup
	for p := range a.held {
		ending.Go(func() { p.drop(ErrClosed, giveBack && !p.inUse.Load()) })
	}
	a.mu.Unlock()
	ending.Wait()
}
