package edge

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// A slotWaiter is one call of Acquire that could not get a slot immediately.
type slotWaiter struct {
	n int64
	// mayWait applies if the caller is redirected to permits. It is true if the caller may wait in
	// the cluster's queue until other requests finish.
	mayWait bool
	// since is when the caller began to wait, on the edge's clock.
	since clock.Nanos
	// elem is the waiter's element in concurrencyKey.waiters, or nil once the waiter has been removed.
	elem *list.Element
	slot Slot
	// done receives one value: nil if slot has been set, or the error that ends the wait.
	done chan error
}

// These errors are internal signals from a concurrencyKey to Acquire. They are never returned to the
// application.
var (
	errKeyEvicted = errors.New("the key was evicted")
	errTableFull  = errors.New("the concurrency limiters have Config.MaxKeys keys")
	errUsePermits = errors.New("the request must queue at the cluster")
)

// maxShareWaiters bounds the number of callers, beyond ConcurrencyOptions.MaxWaiting, that wait for
// the cluster to grant a share of one key.
const maxShareWaiters = 16_384

// tryAcquire is the slow path of TryAcquire, for a request that could not take a slot without the mutex.
func (o *concurrencyKey) tryAcquire(n int64) (s Slot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	o.usedTryAcquire, o.usedAt = true, now
	if o.admissionError(n, now) == nil {
		if o.waiters.Len() == 0 && o.limiter.opts.Mode != Permits {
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
func (o *concurrencyKey) acquire(ctx context.Context, n int64) (Slot, error) {
	c, err := o.addWaiter(n)
	if err != nil {
		return Slot{}, err
	}
	cfg, timeout := &o.edge.cfg, o.limiter.opts.MaxWait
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
	}
	return Slot{}, o.timeoutError(c)
}

// timeoutError returns the error for a waiter whose time is up. It is ErrFull only if the limit is
// known to be the cause, and not a cluster that has failed to respond.
func (o *concurrencyKey) timeoutError(c *slotWaiter) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	clusterHasAnswered := o.repliedAt > c.since || o.full || o.permitModeSince != 0
	decided := clusterHasAnswered || o.fillsLimit(c.n, now)
	if now >= o.holding.Deadline || o.isCutOff() || !decided {
		return errWaitTimeout
	}
	return ErrFull
}

// addWaiter appends a waiter for n requests to the queue, or returns the error that rejects the
// call.
func (o *concurrencyKey) addWaiter(n int64) (*slotWaiter, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.edge.now()
	defer o.review(now)
	o.usedAt = now
	if err := o.admissionError(n, now); err != nil {
		return nil, err
	}
	usePermits := o.needsPermits(n, now)
	// While the limit is full and the queue does not move, one waiter is enough to use a slot that
	// becomes free.
	isStalled := o.full && now-o.servedAt > o.gracePeriod()
	isSuperfluous := isStalled && o.firstExcessWaiter() != nil && o.count().InUse()+n > o.count().Share()
	isQueueFull := o.waiters.Len()+o.tickets-o.maxWaiting() >= maxShareWaiters
	if isQueueFull || (isSuperfluous && !usePermits) {
		o.refusedAt = now
		return nil, o.rejectionError()
	}
	c := &slotWaiter{n: n, since: now, done: make(chan error, 1)}
	c.elem = o.waiters.PushBack(c)
	o.wanted += n
	if usePermits {
		o.finishWaiter(c, errUsePermits)
	}
	return c, nil
}

// maxWaiting returns how many callers may wait for other requests to finish, which is none in
// shadow mode. Callers that only wait for the cluster to grant a larger share do not count
// against this bound.
func (o *concurrencyKey) maxWaiting() int {
	if o.limiter.isInShadow() {
		return 0
	}
	return o.limiter.opts.MaxWaiting
}

// gracePeriod returns how long a caller that may not wait for other requests stays in the queue
// although the limit is full. Other edges need that long to report the requests that have finished.
func (o *concurrencyKey) gracePeriod() clock.Nanos { return 2 * o.reportInterval() }

// firstExcessWaiter returns the oldest waiter beyond those that maxWaiting allows, or nil.
func (o *concurrencyKey) firstExcessWaiter() *list.Element {
	allowed := max(0, o.maxWaiting()-o.tickets)
	if o.waiters.Len() <= allowed {
		return nil
	}
	at := o.waiters.Front()
	for range allowed {
		at = at.Next()
	}
	return at
}

// rejectExcess rejects the waiters beyond maxWaiting that could only be served after other requests
// have finished. The edge knows that by itself if its own requests fill the limit. Otherwise the cluster
// must have said so, and the waiter's grace period must be over. A key that is cut off can get no
// answer, so it rejects them all.
func (o *concurrencyKey) rejectExcess(now clock.Nanos) {
	for at := o.firstExcessWaiter(); at != nil; at = o.firstExcessWaiter() {
		c := at.Value.(*slotWaiter)
		if overdue := o.full && now >= c.since+o.gracePeriod(); !overdue && !o.fillsLimit(c.n, now) && !o.isCutOff() {
			return
		}
		o.refusedAt = now
		o.finishWaiter(c, o.rejectionError())
	}
}

// rejectionError returns the error for a call that the share cannot serve. The limit is known to be
// the cause only while the cluster responds.
func (o *concurrencyKey) rejectionError() error {
	switch {
	case o.parentUnreachable:
		return errParentUnreachable
	case o.edge.unreachable.Load():
		return *o.edge.unreachableErr.Load()
	}
	return ErrFull
}

// admissionError returns the error that rejects a call for n requests regardless of the available
// capacity, or nil if there is none.
func (o *concurrencyKey) admissionError(n int64, now clock.Nanos) error {
	switch {
	case o.endErr != nil:
		return o.endErr
	case o.problem != nil:
		return o.problem
	case o.blocked:
		return ErrBlocked
	case n > o.largestRequest():
		return fmt.Errorf("n: got %d, want at most %d, the lowest limit of policy %q or the limit of the key: %w",
			n, o.largestRequest(), o.limiter.policy, ErrInvalid)
	case o.isIsolated(now) && o.localLimit() == 0:
		return o.rejectionError()
	case now >= o.holding.Deadline:
		if rejection := o.edge.rejection.Load(); rejection != nil {
			return cmp.Or(o.edge.stopped(), *rejection)
		}
		return o.edge.stopped()
	}
	return nil
}

// largestRequest returns the highest n that the limit is sure to have room for. A push may have
// raised a fixed limit since the response that brought o.config.
func (o *concurrencyKey) largestRequest() int64 {
	switch {
	case o.config.MinLimit == 0:
		return concurrency.MaxMaxLimit
	case o.config.Adaptive():
		return int64(o.config.MinLimit)
	}
	return max(int64(o.config.MinLimit), o.lastShare.Load().Limit)
}

// fillsLimit reports whether this edge's own requests leave no room for n more, under the limit or
// under localEstimate. Without a valid share the limit is unknown, and the result is false.
func (o *concurrencyKey) fillsLimit(n int64, now clock.Nanos) bool {
	w := o.count()
	return now < o.holding.Deadline && w.InUse()+n > min(max(w.Share(), o.lastShare.Load().Limit), o.localEstimate.Load())
}

// serveWaiters gives slots to the waiters in FIFO order. If callers may wait for other requests, it
// stops at the first waiter that does not fit, because smaller requests could otherwise starve that
// waiter. If they may not, every request that fits is served, as a semaphore without a queue would.
func (o *concurrencyKey) serveWaiters(now clock.Nanos) {
	for at := o.waiters.Front(); at != nil; {
		c := at.Value.(*slotWaiter)
		at = at.Next()
		if err := o.admissionError(c.n, now); err != nil {
			o.finishWaiter(c, err)
			continue
		}
		c.slot = o.takeOrLocal(c.n, now)
		if c.slot.cell != nil {
			o.servedAt = now
			o.finishWaiter(c, nil)
			continue
		}
		w := o.count()
		if smallerMayFit := c.n != 1 && w.InUse() < w.Share(); o.maxWaiting() > 0 || !smallerMayFit {
			return
		}
	}
}

// redirectWaiters removes the waiters that the share will not serve soon. It redirects them to permits,
// or in the mode Shares rejects those that are too large with ErrFull. Call it after serveWaiters, when
// the cluster has sent a share.
func (o *concurrencyKey) redirectWaiters(now clock.Nanos) {
	f := o.lastShare.Load()
	o.failWaiters(func(c *slotWaiter) error {
		exceedsEqualShare := c.n > 1 && c.n*f.Holders > f.Limit
		switch overdue := c.n > o.count().Share() && now-c.since > o.heartbeatInterval(); {
		case o.needsPermits(c.n, now), overdue && o.mayUsePermits(now):
			return errUsePermits
		case overdue && o.full && exceedsEqualShare:
			return ErrFull
		}
		return nil
	})
}

// failWaiters calls errFor for each waiter, oldest first, and ends the wait of those for which
// errFor returns an error.
func (o *concurrencyKey) failWaiters(errFor func(*slotWaiter) error) {
	for at := o.waiters.Front(); at != nil; {
		c := at.Value.(*slotWaiter)
		at = at.Next()
		if err := errFor(c); err != nil {
			o.finishWaiter(c, err)
		}
	}
}

// finishWaiter removes c from the queue and sends it err, which is nil if c has a slot. If err is
// errUsePermits, c counts as waiting for permits from now on.
func (o *concurrencyKey) finishWaiter(c *slotWaiter, err error) {
	o.waiters.Remove(c.elem)
	o.wanted, c.elem = o.wanted-c.n, nil
	if errors.Is(err, errUsePermits) {
		c.mayWait = o.tickets < o.maxWaiting()
		o.tickets++
	}
	c.done <- err
}

// chooseMode decides whether all requests of the key use permits instead of the share. They do in
// the mode Permits. In the mode Auto they do if callers may wait, the limit is too small to divide
// among the holders, and usedTryAcquire is false.
func (o *concurrencyKey) chooseMode(now clock.Nanos) {
	f, mode := o.lastShare.Load(), o.limiter.opts.Mode
	limitTooSmall := f.Holders > 0 && f.Limit < 2*max(f.Holders, 2)
	prefersPermits := o.prefersQueue() && limitTooSmall && !o.usedTryAcquire
	switch usePermits := mode == Permits || prefersPermits; {
	case !usePermits:
		o.permitModeSince = 0
	case o.permitModeSince == 0:
		o.permitModeSince = now
	}
}

// prefersQueue reports whether the limiter is in the mode Auto and lets callers wait. Only such
// callers gain from permits, which give them a place in the cluster's queue.
func (o *concurrencyKey) prefersQueue() bool {
	return o.limiter.opts.Mode == Auto && o.maxWaiting() > 0
}

// mayUsePermits reports whether callers can be redirected to permits: the limiter's mode allows it,
// the share has not expired, and the cluster is reachable.
func (o *concurrencyKey) mayUsePermits(now clock.Nanos) bool {
	modeAllows := o.limiter.opts.Mode == Permits || o.prefersQueue()
	return modeAllows && now < o.holding.Deadline && !o.edge.unreachable.Load()
}

// needsPermits reports whether a call for n requests must use permits instead of the share. It is
// false unless mayUsePermits is true. Permits are needed if the whole key uses them, or if n
// exceeds both the current share and an equal share: two edges that each waited for more than half
// of the limit would both get half, and neither could proceed.
func (o *concurrencyKey) needsPermits(n int64, now clock.Nanos) bool {
	f := o.lastShare.Load()
	exceedsShares := n > o.count().Share() && n*f.Holders > f.Limit
	return o.mayUsePermits(now) && (o.permitModeSince != 0 || exceedsShares)
}

// acquirePermits acquires permits from the cluster for waiter c, and returns a slot that holds
// them.
func (o *concurrencyKey) acquirePermits(ctx context.Context, c *slotWaiter) (Slot, error) {
	e := o.edge
	o.mu.Lock()
	sem := Semaphore{edge: e, policy: o.limiter.policy, opts: SemaphoreOptions{
		TTL: cmp.Or(time.Duration(o.config.ShareTTL())*time.Millisecond, defaultTTL), Waiting: func(Queue) {},
	}}
	// Capacity may be tied up in unused shares, or in permits whose release is still in flight. The
	// cluster frees it only for a ticket that waits, so in that case even a caller with mayWait
	// false waits, for up to Config.AttemptTimeout after the cluster has queued its ticket.
	f := o.lastShare.Load()
	sharesMayRemain := o.permitModeSince == 0 || e.now()-o.permitModeSince < 2*o.heartbeatInterval()
	mayBeInUnusedShares := sharesMayRemain && f.Others+c.n <= f.Limit
	mayFreeSoon := o.detached || o.releasing > 0 || mayBeInUnusedShares
	o.mu.Unlock()
	if !c.mayWait && mayFreeSoon {
		var cancel context.CancelCauseFunc
		ctx, cancel = context.WithCancelCause(ctx)
		defer cancel(nil)
		start := sync.OnceFunc(func() { time.AfterFunc(e.cfg.AttemptTimeout, func() { cancel(ErrFull) }) })
		sem.opts.Waiting = func(Queue) { start() }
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

// acquireDetached serves a call for a key that the edge has no room to keep. It acquires permits from
// the cluster, and the fail policy decides if the cluster does not respond.
func (l *ConcurrencyLimiter) acquireDetached(ctx context.Context, key string, n int64) (Slot, error) {
	o := newConcurrencyKey(l, key)
	o.detached, o.tickets = true, 1
	s, err := o.acquirePermits(ctx, &slotWaiter{n: n})
	if errors.Is(err, ErrUnavailable) && l.edge.cfg.Fail == FailOpen {
		return o.takeWithoutShare(n, l.edge.now()), nil
	}
	return s, err
}

// freePermit finishes n requests that hold permit p, and releases p in the background.
func (o *concurrencyKey) freePermit(p *Permit, n int64) {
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
