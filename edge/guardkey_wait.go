package edge

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// A guardWaiter is one call of Acquire that could not get a slot immediately.
type guardWaiter struct {
	n int64
	// mayWait applies if the caller is redirected to permits. It is true if the caller may wait in
	// the cluster's queue until other requests finish.
	mayWait bool
	// since is when the caller began to wait, on the edge's clock.
	since clock.Nanos
	// elem is the waiter's element in guardKey.waiters, or nil once the waiter has been removed.
	elem *list.Element
	slot Slot
	// done receives one value: nil if slot has been set, or the error that ends the wait.
	done chan error
}

// These errors are internal signals from a guardKey to Acquire. They are never returned to the
// application.
var (
	errKeyEvicted = errors.New("the key was evicted")
	errUsePermits = errors.New("the request must queue at the cluster")
)

// maxShareWaiters bounds the number of callers, beyond GuardOptions.MaxWaiting, that wait for the
// cluster to grant a share of one key.
const maxShareWaiters = 16_384

// tryAcquire is the slow path of TryAcquire, for a request that could not take a slot without the mutex.
func (o *guardKey) tryAcquire(n int64) (s Slot) {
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

// acquire is the slow path of Acquire. It waits for capacity in the share, or for permits from the
// cluster.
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
			o.review(o.edge.now()) // The removed waiter may have been blocking the waiters behind it.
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
		// The wait timed out without a valid share, so the cause is the cluster and not the limit.
		return Slot{}, errWaitTimeout
	}
	return Slot{}, ErrFull
}

// addWaiter appends a waiter for n requests to the queue, or returns the error that rejects the
// call.
func (o *guardKey) addWaiter(n int64) (*guardWaiter, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	defer o.review(now)
	o.usedAt = now
	if err := o.admissionError(n, now); err != nil {
		return nil, err
	}
	usePermits := o.needsPermits(n, now)
	if o.waiters.Len()+o.tickets-o.maxWaiting() >= maxShareWaiters || !usePermits && o.isFull(n, now) {
		o.refused += n
		return nil, ErrFull
	}
	c := &guardWaiter{n: n, since: now, done: make(chan error, 1)}
	c.elem = o.waiters.PushBack(c)
	o.wanted += n
	if usePermits {
		o.finishWaiter(c, errUsePermits)
	}
	return c, nil
}

// maxWaiting returns how many callers may wait for other requests to finish, which is none with
// Config.Shadow. Callers that only wait for the cluster to grant a larger share do not count
// against this bound.
func (o *guardKey) maxWaiting() int {
	if o.edge.cfg.Shadow {
		return 0
	}
	return o.guard.opts.MaxWaiting
}

// isFull reports whether a new caller for n requests must be rejected: it would have to wait for
// other requests to finish, and maxWaiting callers are already waiting for that.
func (o *guardKey) isFull(n int64, now clock.Nanos) bool {
	capacity, waiting := o.attainableShare(now)-o.count().InUse(), o.waiters.Len()+o.tickets
	if o.wanted+n <= capacity {
		return false
	}
	for at := o.waiters.Front(); at != nil && o.maxWaiting() > 0 && waiting >= o.maxWaiting(); at = at.Next() {
		capacity -= at.Value.(*guardWaiter).n
		if capacity < 0 {
			break
		}
		waiting--
	}
	return waiting >= o.maxWaiting()
}

// admissionError returns the error that rejects a call for n requests regardless of the available
// capacity, or nil if there is none.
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
		if rejection := o.edge.rejection.Load(); rejection != nil {
			return cmp.Or(o.edge.stopped(), *rejection)
		}
		return o.edge.stopped()
	}
	return nil
}

// attainableShare estimates the largest share that this edge can get soon. With a valid share, that
// is the largest of the current share, the part of the limit that the other holders do not use, and
// an equal share of the limit, but at most localEstimate. While the key is isolated, it is the
// local limit.
func (o *guardKey) attainableShare(now clock.Nanos) int64 {
	switch f := o.lastShare.Load(); {
	case o.isIsolated(now):
		return o.localLimit()
	case now >= o.holding.Deadline:
		// Without a valid share the limit is unknown, so let callers wait for the next response.
		return concurrency.MaxMaxLimit
	default:
		return min(max(o.count().Share(), f.Limit-f.Others, f.Limit/max(1, f.Holders)), o.localEstimate.Load())
	}
}

// serveWaiters gives slots to the waiters in FIFO order. It stops at the first waiter that does not
// fit, because smaller requests behind that waiter could otherwise starve it.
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

// pruneWaiters removes the waiters that the share will not serve soon. It redirects them to permits
// or rejects them with ErrFull. Call it after serveWaiters, when the cluster has sent a share.
func (o *guardKey) pruneWaiters(now clock.Nanos) {
	capacity, waitersAllowed := o.attainableShare(now)-o.count().InUse(), o.maxWaiting()-o.tickets
	o.failWaiters(func(c *guardWaiter) error {
		overdue := c.n > o.count().Share() && now-c.since > o.heartbeatInterval()
		if o.needsPermits(c.n, now) || overdue && o.maxWaiting() > 0 && o.mayUsePermits(now) {
			return errUsePermits
		}
		f := o.lastShare.Load()
		if tooLarge := overdue && c.n > 1 && c.n*f.Holders > f.Limit; tooLarge || capacity < c.n && waitersAllowed <= 0 {
			o.refused += c.n
			return ErrFull
		}
		capacity -= c.n
		if capacity < 0 {
			waitersAllowed--
		}
		return nil
	})
}

// failWaiters calls errFor for each waiter, oldest first, and ends the wait of those for which
// errFor returns an error.
func (o *guardKey) failWaiters(errFor func(*guardWaiter) error) {
	for at := o.waiters.Front(); at != nil; {
		c := at.Value.(*guardWaiter)
		at = at.Next()
		if err := errFor(c); err != nil {
			o.finishWaiter(c, err)
		}
	}
}

// finishWaiter removes c from the queue and sends it err, which is nil if c has a slot. If err is
// errUsePermits, c counts as waiting for permits from now on.
func (o *guardKey) finishWaiter(c *guardWaiter, err error) {
	o.waiters.Remove(c.elem)
	o.wanted, c.elem = o.wanted-c.n, nil
	if errors.Is(err, errUsePermits) {
		c.mayWait = o.tickets < o.maxWaiting()
		o.tickets++
	}
	c.done <- err
}

// chooseMode decides whether all requests of the key use permits instead of the share. They do in
// the mode Permits, and in the mode Auto if the limit is too small to divide among the holders and
// usedTryAcquire is false.
func (o *guardKey) chooseMode(now clock.Nanos) {
	f, mode := o.lastShare.Load(), o.guard.opts.Mode
	limitTooSmall := f.Holders > 0 && f.Limit < 2*max(f.Holders, 2)
	switch usePermits := mode == Permits || mode == Auto && limitTooSmall && !o.usedTryAcquire; {
	case !usePermits:
		o.permitModeSince = 0
	case o.permitModeSince == 0:
		o.permitModeSince = now
	}
}

// mayUsePermits reports whether callers can be redirected to permits: the guard's mode allows it,
// the share has not expired, and the cluster is reachable.
func (o *guardKey) mayUsePermits(now clock.Nanos) bool {
	return o.guard.opts.Mode != Shares && now < o.holding.Deadline && !o.edge.unreachable.Load()
}

// needsPermits reports whether a call for n requests must use permits instead of the share. It is
// false unless mayUsePermits is true. Permits are needed if the whole key uses them, or if n
// exceeds both the current share and an equal share: two edges that each waited for more than half
// of the limit would both get half, and neither could proceed.
func (o *guardKey) needsPermits(n int64, now clock.Nanos) bool {
	f := o.lastShare.Load()
	return o.mayUsePermits(now) && (o.permitModeSince != 0 || n > o.count().Share() && n*f.Holders > f.Limit)
}

// acquirePermits acquires permits from the cluster for waiter c, and returns a slot that holds
// them.
func (o *guardKey) acquirePermits(ctx context.Context, c *guardWaiter) (Slot, error) {
	e := o.edge
	o.mu.Lock()
	sem := Semaphore{
		edge:   e,
		policy: o.guard.policy,
		opts:   SemaphoreOptions{TTL: time.Duration(o.config.ShareTTL()) * time.Millisecond, Waiting: func(Queue) {}},
	}
	// Capacity may be tied up in unused shares, or in permits whose release is still in flight. The
	// cluster frees it only for a ticket that waits, so in that case even a caller with mayWait
	// false waits for up to Config.AttemptTimeout.
	f := o.lastShare.Load()
	mayFreeSoon := o.releasing > 0 ||
		f.Others+c.n <= f.Limit && (o.permitModeSince == 0 || e.now()-o.permitModeSince < 2*o.heartbeatInterval())
	o.mu.Unlock()
	if !c.mayWait && mayFreeSoon {
		var cancel func()
		ctx, cancel = context.WithTimeoutCause(ctx, e.cfg.AttemptTimeout, ErrFull)
		defer cancel()
	}
	p, err := sem.acquire(ctx, o.key, c.n, c.mayWait || mayFreeSoon)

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
	s := o.newSlot(c.n, c.n, e.now())
	s.cell.permit, s.epoch, s.token = p, &shareEpoch{ctx: p.Context(), isValid: p.Held}, p.Token()
	return s, nil
}

// freePermit finishes n requests that hold permit p, and releases p in the background.
func (o *guardKey) freePermit(p *Permit, n int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.permits -= n
	o.releasing++
	go func() {
		p.Release() // Edge.Close waits for this release through Edge.tickets.
		o.mu.Lock()
		defer o.mu.Unlock()
		o.releasing--
	}()
	o.review(o.edge.now())
}
