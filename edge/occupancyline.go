package edge

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// A caller is one call of Acquire that found no room at once.
type caller struct {
	n       int64
	patient bool // if it must queue at the cluster: it may wait there until other requests end
	since   clock.Nanos
	place   *list.Element // nil once it has left the line
	slot    Slot
	done    chan error // takes one value: nil if it has its slot
}

// What an occupancy tells its callers, and these nobody else.
var (
	errLeft  = errors.New("the key was forgotten")
	errQueue = errors.New("the request must queue at the cluster")
)

// maxUnanswered bounds the callers who wait for the first answer about a key.
const maxUnanswered = 16_384

// try is TryAcquire for a request that found no room at once.
func (o *occupancy) try(n int64) (s Slot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	o.tried, o.usedAt = true, now
	if o.obstacle(n, now) == nil {
		if o.line.Len() == 0 && o.guard.o.Mode != Permits {
			s = o.takeAny(n, now)
		}
		if s.cell == nil {
			o.refused += n
		}
	}
	o.review(now)
	return s
}

// acquire is Acquire for a request that found no room at once.
func (o *occupancy) acquire(ctx context.Context, n int64) (Slot, error) {
	c, err := o.enter(n)
	if err != nil {
		return Slot{}, err
	}
	cfg, most := &o.edge.cfg, o.guard.o.MaxWait
	if o.seats() == 0 {
		most = cfg.Patience + cfg.AttemptTimeout
	}
	bounded := ctx
	if most > 0 {
		var cancel func()
		bounded, cancel = context.WithTimeout(ctx, most)
		defer cancel()
	}
	select {
	case err = <-c.done:
	case <-bounded.Done():
		o.mu.Lock()
		if c.place != nil {
			o.answer(c, bounded.Err())
			o.review(o.edge.now()) // it may have held others up
		}
		o.mu.Unlock()
		err = <-c.done
	}
	if errors.Is(err, errQueue) {
		c.slot, err = o.queue(bounded, c)
	}
	switch {
	case err == nil || bounded.Err() == nil:
		return c.slot, err
	case ctx.Err() != nil:
		return Slot{}, ctx.Err()
	case int64(o.edge.now()) >= o.era.Load().until.Load():
		return Slot{}, errWaited
	}
	return Slot{}, ErrFull
}

// enter puts a caller into the line, or refuses it.
func (o *occupancy) enter(n int64) (*caller, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	defer o.review(now)
	o.usedAt = now
	if err := o.obstacle(n, now); err != nil {
		return nil, err
	}
	queues := o.mustQueue(n, now)
	if o.line.Len()+o.tickets-o.seats() >= maxUnanswered || !queues && o.full(n, now) {
		o.refused += n
		return nil, ErrFull
	}
	c := &caller{n: n, since: now, done: make(chan error, 1)}
	c.place = o.line.PushBack(c)
	o.wanted += n
	if queues {
		o.answer(c, errQueue)
	}
	return c, nil
}

// seats returns how many callers may wait until other requests end. Those who only wait for a larger
// share need no seat.
func (o *occupancy) seats() int {
	if o.edge.cfg.Shadow {
		return 0
	}
	return o.guard.o.MaxWaiting
}

// full reports whether one more caller, for n requests, would need a seat and find none.
func (o *occupancy) full(n int64, now clock.Nanos) bool {
	room, seated := o.prospect(now)-o.count().InUse(), o.line.Len()+o.tickets
	if o.wanted+n <= room {
		return false
	}
	for at := o.line.Front(); at != nil && o.seats() > 0 && seated >= o.seats(); at = at.Next() {
		room -= at.Value.(*caller).n
		if room < 0 {
			break
		}
		seated--
	}
	return seated >= o.seats()
}

// obstacle returns why n requests cannot be admitted, however long they wait for room.
func (o *occupancy) obstacle(n int64, now clock.Nanos) error {
	switch {
	case o.over != nil:
		return o.over
	case o.problem != nil:
		return o.problem
	case n > concurrency.MaxMaxLimit || o.terms.MinLimit > 0 && n > int64(o.terms.MinLimit):
		return fmt.Errorf("n: got %d, want at most the minLimit of policy %q: %w", n, o.guard.policy, ErrInvalid)
	case o.alone(now) && o.localLimit() == 0 && o.cutOff:
		return errParentAway
	case o.alone(now) && o.localLimit() == 0:
		return *o.edge.absence.Load()
	case now >= o.holding.Deadline:
		return o.edge.stopped()
	}
	return nil
}

// prospect returns how many requests this edge can hope to have in flight soon: what the others
// leave of the limit, or an equal part.
func (o *occupancy) prospect(now clock.Nanos) int64 {
	switch f := o.fleet.Load(); {
	case o.alone(now):
		return o.localLimit()
	case now >= o.holding.Deadline:
		return concurrency.MaxMaxLimit // the next answer tells
	default:
		return min(max(o.count().Share(), f.Limit-f.Others, f.Limit/max(1, f.Holders)), o.own.Load())
	}
}

// serve gives slots to callers in their order. One for whom there is no room holds up those behind
// it, or it would wait for ever.
func (o *occupancy) serve(now clock.Nanos) {
	for o.line.Len() > 0 {
		c := o.line.Front().Value.(*caller)
		err := o.obstacle(c.n, now)
		if err == nil {
			c.slot = o.takeAny(c.n, now)
			if c.slot.cell == nil {
				return
			}
		}
		o.answer(c, err)
	}
}

// sift sends away the callers whom the share will not serve soon. Call it after serve, when there is
// news from the cluster.
func (o *occupancy) sift(now clock.Nanos) {
	room, seats := o.prospect(now)-o.count().InUse(), o.seats()-o.tickets
	o.dismiss(func(c *caller) error {
		passedOver := c.n > o.count().Share() && now-c.since > o.heartbeat()
		if o.mustQueue(c.n, now) || passedOver && o.seats() > 0 && o.mayQueue(now) {
			return errQueue
		}
		f := o.fleet.Load()
		if hopeless := passedOver && c.n > 1 && c.n*f.Holders > f.Limit; hopeless || room < c.n && seats <= 0 {
			o.refused += c.n
			return ErrFull
		}
		room -= c.n
		if room < 0 {
			seats--
		}
		return nil
	})
}

// dismiss answers the callers for whom why has an error.
func (o *occupancy) dismiss(why func(*caller) error) {
	for at := o.line.Front(); at != nil; {
		c := at.Value.(*caller)
		at = at.Next()
		if err := why(c); err != nil {
			o.answer(c, err)
		}
	}
}

// answer takes a caller out of the line.
func (o *occupancy) answer(c *caller, err error) {
	o.line.Remove(c.place)
	o.wanted, c.place = o.wanted-c.n, nil
	if errors.Is(err, errQueue) {
		c.patient = o.tickets < o.seats()
		o.tickets++
	}
	c.done <- err
}

// chooseMode decides whether all requests take permits, see GuardMode.
func (o *occupancy) chooseMode(now clock.Nanos) {
	f, mode := o.fleet.Load(), o.guard.o.Mode
	few := f.Holders > 0 && f.Limit < 2*max(f.Holders, 2)
	switch queues := mode == Permits || mode == Auto && few && !o.tried; {
	case !queues:
		o.queuesAt = 0
	case o.queuesAt == 0:
		o.queuesAt = now
	}
}

func (o *occupancy) mayQueue(now clock.Nanos) bool {
	return o.guard.o.Mode != Shares && now < o.holding.Deadline && !o.edge.away.Load()
}

// mustQueue reports whether n requests take permits. Two edges that each wait for a share of more than
// half the limit would both get half.
func (o *occupancy) mustQueue(n int64, now clock.Nanos) bool {
	f := o.fleet.Load()
	return o.mayQueue(now) && (o.queuesAt != 0 || n > o.count().Share() && n*f.Holders > f.Limit)
}

// queue gets permits of the cluster for a caller.
func (o *occupancy) queue(ctx context.Context, c *caller) (Slot, error) {
	e := o.edge
	o.mu.Lock()
	sem := Semaphore{
		edge:   e,
		policy: o.guard.policy,
		o:      SemaphoreOptions{TTL: time.Duration(o.terms.ShareTTL()) * time.Millisecond, Waiting: func(Queue) {}},
	}
	// Shares that nobody uses may be in the way, or permits that were just released. They come back for one who waits.
	f := o.fleet.Load()
	recalls := o.leaving > 0 || f.Others+c.n <= f.Limit && (o.queuesAt == 0 || e.now()-o.queuesAt < 2*o.heartbeat())
	o.mu.Unlock()
	if !c.patient && recalls {
		var cancel func()
		ctx, cancel = context.WithTimeoutCause(ctx, e.cfg.AttemptTimeout, ErrFull)
		defer cancel()
	}
	p, err := sem.acquire(ctx, o.key, c.n, c.patient || recalls)

	o.mu.Lock()
	defer o.mu.Unlock()
	o.tickets--
	switch {
	case errors.Is(err, ErrFull):
		return Slot{}, ErrFull
	case err != nil:
		return Slot{}, err
	case o.over != nil:
		go p.Release()
		return Slot{}, o.over
	}
	o.permits += c.n
	s := o.slot(c.n, c.n, e.now())
	s.cell.permit, s.era, s.token = p, &era{ctx: p.Context(), lasts: p.Held}, p.Token()
	return s, nil
}

// freePermit ends requests that have permits.
func (o *occupancy) freePermit(p *Permit, n int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.permits -= n
	o.leaving++
	go func() {
		p.Release() // Close waits for it
		o.mu.Lock()
		defer o.mu.Unlock()
		o.leaving--
	}()
	o.review(o.edge.now())
}
