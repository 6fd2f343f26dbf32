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

// A guardWaiter is one call of Acquire that found no room at once.
type guardWaiter struct {
	n       int64
	mayWait bool // if it must queue at the cluster: it may wait there until other requests end
	since   clock.Nanos
	elem    *list.Element // nil once it has left the line
	slot    Slot
	done    chan error // takes one value: nil if it has its slot
}

// What an occupancy tells its callers, and these nobody else.
var (
	errKeyEvicted = errors.New("the key was forgotten")
	errUsePermits = errors.New("the request must queue at the cluster")
)

// maxShareWaiters bounds the callers who wait for the first answer about a key.
const maxShareWaiters = 16_384

// try is TryAcquire for a request that found no room at once.
func (o *guardKey) try(n int64) (s Slot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	o.usedTryAcquire, o.usedAt = true, now
	if o.admissionError(n, now) == nil {
		if o.waiters.Len() == 0 && o.guard.opts.Mode != Permits {
			s = o.takeOrLocal(n, now)
		}
		if s.cell == nil {
			o.refused += n
		}
	}
	o.review(now)
	return s
}

// acquire is Acquire for a request that found no room at once.
func (o *guardKey) acquire(ctx context.Context, n int64) (Slot, error) {
	c, err := o.addWaiter(n)
	if err != nil {
		return Slot{}, err
	}
	cfg, timeout := &o.edge.cfg, o.guard.opts.MaxWait
	if o.maxWaiting() == 0 {
		timeout = cfg.UnavailableAfter + cfg.AttemptTimeout
	}
	bounded := ctx
	if timeout > 0 {
		var cancel func()
		bounded, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	select {
	case err = <-c.done:
	case <-bounded.Done():
		o.mu.Lock()
		if c.elem != nil {
			o.finishWaiter(c, bounded.Err())
			o.review(o.edge.now()) // it may have held others up
		}
		o.mu.Unlock()
		err = <-c.done
	}
	if errors.Is(err, errUsePermits) {
		c.slot, err = o.acquirePermits(bounded, c)
	}
	switch {
	case err == nil || bounded.Err() == nil:
		return c.slot, err
	case ctx.Err() != nil:
		return Slot{}, ctx.Err()
	case int64(o.edge.now()) >= o.epoch.Load().until.Load():
		return Slot{}, errWaitTimeout
	}
	return Slot{}, ErrFull
}

// addWaiter puts a caller into the line, or refuses it.
func (o *guardKey) addWaiter(n int64) (*guardWaiter, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	defer o.review(now)
	o.usedAt = now
	if err := o.admissionError(n, now); err != nil {
		return nil, err
	}
	queues := o.needsPermits(n, now)
	if o.waiters.Len()+o.tickets-o.maxWaiting() >= maxShareWaiters || !queues && o.isFull(n, now) {
		o.refused += n
		return nil, ErrFull
	}
	c := &guardWaiter{n: n, since: now, done: make(chan error, 1)}
	c.elem = o.waiters.PushBack(c)
	o.wanted += n
	if queues {
		o.finishWaiter(c, errUsePermits)
	}
	return c, nil
}

// maxWaiting returns how many callers may wait until other requests end. Those who only wait for a larger
// share need no seat.
func (o *guardKey) maxWaiting() int {
	if o.edge.cfg.Shadow {
		return 0
	}
	return o.guard.opts.MaxWaiting
}

// isFull reports whether one more caller, for n requests, would need a seat and find none.
func (o *guardKey) isFull(n int64, now clock.Nanos) bool {
	room, seated := o.attainableShare(now)-o.count().InUse(), o.waiters.Len()+o.tickets
	if o.wanted+n <= room {
		return false
	}
	for at := o.waiters.Front(); at != nil && o.maxWaiting() > 0 && seated >= o.maxWaiting(); at = at.Next() {
		room -= at.Value.(*guardWaiter).n
		if room < 0 {
			break
		}
		seated--
	}
	return seated >= o.maxWaiting()
}

// admissionError returns why n requests cannot be admitted, however long they wait for room.
func (o *guardKey) admissionError(n int64, now clock.Nanos) error {
	switch {
	case o.endErr != nil:
		return o.endErr
	case o.problem != nil:
		return o.problem
	case n > concurrency.MaxMaxLimit || o.config.MinLimit > 0 && n > int64(o.config.MinLimit):
		return fmt.Errorf("n: got %d, want at most the minLimit of policy %q: %w", n, o.guard.policy, ErrInvalid)
	case o.isIsolated(now) && o.localLimit() == 0 && o.parentUnreachable:
		return errParentUnreachable
	case o.isIsolated(now) && o.localLimit() == 0:
		return *o.edge.unreachableErr.Load()
	case now >= o.holding.Deadline:
		return o.edge.stopped()
	}
	return nil
}

// attainableShare returns how many requests this edge can hope to have in flight soon: what the others
// leave of the limit, or an equal part.
func (o *guardKey) attainableShare(now clock.Nanos) int64 {
	switch f := o.lastShare.Load(); {
	case o.isIsolated(now):
		return o.localLimit()
	case now >= o.holding.Deadline:
		return concurrency.MaxMaxLimit // the next answer tells
	default:
		return min(max(o.count().Share(), f.Limit-f.Others, f.Limit/max(1, f.Holders)), o.localEstimate.Load())
	}
}

// serveWaiters gives slots to callers in their order. One for whom there is no room holds up those behind
// it, or it would wait for ever.
func (o *guardKey) serveWaiters(now clock.Nanos) {
	for o.waiters.Len() > 0 {
		c := o.waiters.Front().Value.(*guardWaiter)
		err := o.admissionError(c.n, now)
		if err == nil {
			c.slot = o.takeOrLocal(c.n, now)
			if c.slot.cell == nil {
				return
			}
		}
		o.finishWaiter(c, err)
	}
}

// pruneWaiters sends away the callers whom the share will not serve soon. Call it after serve, when there is
// news from the cluster.
func (o *guardKey) pruneWaiters(now clock.Nanos) {
	room, seats := o.attainableShare(now)-o.count().InUse(), o.maxWaiting()-o.tickets
	o.failWaiters(func(c *guardWaiter) error {
		passedOver := c.n > o.count().Share() && now-c.since > o.heartbeat()
		if o.needsPermits(c.n, now) || passedOver && o.maxWaiting() > 0 && o.mayUsePermits(now) {
			return errUsePermits
		}
		f := o.lastShare.Load()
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

// failWaiters answers the callers for whom why has an error.
func (o *guardKey) failWaiters(why func(*guardWaiter) error) {
	for at := o.waiters.Front(); at != nil; {
		c := at.Value.(*guardWaiter)
		at = at.Next()
		if err := why(c); err != nil {
			o.finishWaiter(c, err)
		}
	}
}

// finishWaiter takes a caller out of the line.
func (o *guardKey) finishWaiter(c *guardWaiter, err error) {
	o.waiters.Remove(c.elem)
	o.wanted, c.elem = o.wanted-c.n, nil
	if errors.Is(err, errUsePermits) {
		c.mayWait = o.tickets < o.maxWaiting()
		o.tickets++
	}
	c.done <- err
}

// chooseMode decides whether all requests take permits, see GuardMode.
func (o *guardKey) chooseMode(now clock.Nanos) {
	f, mode := o.lastShare.Load(), o.guard.opts.Mode
	few := f.Holders > 0 && f.Limit < 2*max(f.Holders, 2)
	switch queues := mode == Permits || mode == Auto && few && !o.usedTryAcquire; {
	case !queues:
		o.permitModeSince = 0
	case o.permitModeSince == 0:
		o.permitModeSince = now
	}
}

func (o *guardKey) mayUsePermits(now clock.Nanos) bool {
	return o.guard.opts.Mode != Shares && now < o.holding.Deadline && !o.edge.unreachable.Load()
}

// needsPermits reports whether n requests take permits. Two edges that each wait for a share of more than
// half the limit would both get half.
func (o *guardKey) needsPermits(n int64, now clock.Nanos) bool {
	f := o.lastShare.Load()
	return o.mayUsePermits(now) && (o.permitModeSince != 0 || n > o.count().Share() && n*f.Holders > f.Limit)
}

// acquirePermits gets permits of the cluster for a caller.
func (o *guardKey) acquirePermits(ctx context.Context, c *guardWaiter) (Slot, error) {
	e := o.edge
	o.mu.Lock()
	sem := Semaphore{
		edge:   e,
		policy: o.guard.policy,
		opts:   SemaphoreOptions{TTL: time.Duration(o.config.ShareTTL()) * time.Millisecond, Waiting: func(Queue) {}},
	}
	// Shares that nobody uses may be in the way, or permits that were just released. They come back for one who waits.
	f := o.lastShare.Load()
	recalls := o.releasing > 0 || f.Others+c.n <= f.Limit && (o.permitModeSince == 0 || e.now()-o.permitModeSince < 2*o.heartbeat())
	o.mu.Unlock()
	if !c.mayWait && recalls {
		var cancel func()
		ctx, cancel = context.WithTimeoutCause(ctx, e.cfg.AttemptTimeout, ErrFull)
		defer cancel()
	}
	p, err := sem.acquire(ctx, o.key, c.n, c.mayWait || recalls)

	o.mu.Lock()
	defer o.mu.Unlock()
	o.tickets--
	switch {
	case errors.Is(err, ErrFull):
		return Slot{}, ErrFull
	case err != nil:
		return Slot{}, err
	case o.endErr != nil:
		go p.Release()
		return Slot{}, o.endErr
	}
	o.permits += c.n
	s := o.slot(c.n, c.n, e.now())
	s.cell.permit, s.epoch, s.token = p, &shareEpoch{ctx: p.Context(), isValid: p.Held}, p.Token()
	return s, nil
}

// freePermit ends requests that have permits.
func (o *guardKey) freePermit(p *Permit, n int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.permits -= n
	o.releasing++
	go func() {
		p.Release() // Close waits for it
		o.mu.Lock()
		defer o.mu.Unlock()
		o.releasing--
	}()
	o.review(o.edge.now())
}
