package edge

import (
	"container/list"
	"context"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A concurrencyKey counts the requests that this edge has in flight under one key of a concurrency
// limiter. It wraps a share.Holding for use by many goroutines, and follows the order of steps that
// share.Holding documents. concurrency_key_wait.go handles callers that must wait, and
// concurrency_key_report.go the reports to the cluster.
type concurrencyKey struct {
	_ [64]byte // Every request writes word, so padding gives word a cache line of its own.
	// word is a share.Word: the edge's share and its in-flight count, packed so that they change
	// atomically.
	word atomic.Uint64
	_    [56]byte

	// The fields in this group are read by every request, without the mutex.
	edge    *Edge
	limiter *ConcurrencyLimiter
	epoch   atomic.Pointer[shareEpoch]
	// token is the fencing token for new slots: the generation of the latest share that was
	// applied, which is the latest nonzero value of holding.Applied.
	token atomic.Uint64
	// peak is the highest number of requests in flight under the share since the last heartbeat.
	peak atomic.Int64
	// localEstimate is the concurrency limit that this edge's own adaptive estimator allows, or
	// math.MaxInt64 if the edge has no estimator.
	localEstimate atomic.Int64
	// slowPath is true if a new request must not take a slot directly, because other callers are
	// waiting, the key uses permits, or it is blocked.
	slowPath atomic.Bool
	// wakeOnRelease is true if releasing a slot must call review, because a local caller, the
	// cluster or Edge.Close is waiting for requests to finish.
	wakeOnRelease atomic.Bool
	// adaptive is true if the policy's limit is adaptive, so that Release must record samples.
	adaptive atomic.Bool
	// lastShare is the latest share that the cluster sent. It includes the limit and the usage of
	// the other holders.
	lastShare atomic.Pointer[share.Share]
	key       string
	_         [56]byte

	samples samples

	// mu guards the remaining fields, and writes to the fields above, except the writes that a
	// request makes when it takes or releases a slot. samples has its own mutex, which also guards
	// writes to localEstimate. The lock order is Edge.mu, mu, Edge.tablesMu.
	mu sync.Mutex
	// holding is the protocol state of the share. Its Word is only a copy of word, which
	// loadHolding refreshes.
	holding share.Holding
	// config has the policy's concurrency settings. It is zero until a response has brought a
	// share.
	config concurrency.Config
	// problem is the error with which the cluster rejected the latest report, or nil. It is nil if
	// a region only waits for its parent or cannot reach it.
	problem error
	// blocked is true if the newest share that the cluster sent says that the key is blocked.
	blocked bool
	// endErr is errKeyEvicted or ErrClosed once the key has permanently stopped admitting requests.
	endErr error

	// detached is true if the key is not in the limiter's table. It then serves a single call, with
	// permits, and sends no reports.
	detached bool

	// waiters is the FIFO queue of *slotWaiter that wait for capacity in the share.
	waiters list.List
	// wanted is the number of requests that the callers in waiters need together.
	wanted int64
	// tickets is the number of callers that are waiting for permits from the cluster.
	tickets int
	// permits is the number of permits that this key's slots hold.
	permits int64
	// releasing is the number of Permit.Release calls in progress.
	releasing int
	// usedTryAcquire is true once a call of TryAcquire has missed the fast path. In Auto mode the
	// key then keeps a share, because TryAcquire cannot use permits. The key also needs a share for its
	// recent peak, because TryAcquire cannot wait for a larger one.
	usedTryAcquire bool
	// parentUnreachable is true if the cluster is a region that has no share to grant because it
	// cannot reach its parent.
	parentUnreachable bool
	// permitModeSince is the time, on the edge's clock, since which all requests use permits
	// instead of the share. It is 0 while they use the share.
	permitModeSince clock.Nanos

	// demand tracks the recent peak of the key's requests, from which want sizes the share.
	demand share.Demand
	// refused is the number of requests that TryAcquire has rejected for lack of capacity since the last
	// report. A call for n requests adds n. They count as demand.
	refused int64
	// usedAt is when the key was last seen in use, on the edge's clock.
	usedAt clock.Nanos
	// sentAt is when the latest report was built, on the edge's clock, or 0 before the first
	// report.
	sentAt clock.Nanos
	// heartbeatAt is the time of the next heartbeat, on the edge's clock.
	heartbeatAt clock.Nanos
	// pacedUntil limits the rate of early reports. Each report advances it by reportInterval, from no
	// earlier than the time of that report, on the edge's clock.
	pacedUntil clock.Nanos
	// repliedAt is when the latest response with a share arrived, on the edge's clock.
	repliedAt clock.Nanos
	// contendedAt is when the cluster last said that the limit is contended, on the edge's clock. It is
	// 0 if a later response said otherwise.
	contendedAt clock.Nanos
	// full is true while the cluster's statement stands that the limit has no room for this edge's
	// need: from a response that says so until the share is raised or the edge withdraws its need.
	full bool
	// servedAt is when a waiter last got a slot, and refusedAt is when a call was last rejected, on the
	// edge's clock.
	servedAt, refusedAt clock.Nanos
	// renew is true if a report is due even if nothing has changed, in order to renew the share.
	renew bool
	// reportQueued is true while the key's report is waiting for an exchange or is part of the
	// exchange in flight.
	reportQueued bool
	// timer calls review at timerAt, which is on the edge's clock.
	timer   *time.Timer
	timerAt clock.Nanos
}

// A shareEpoch is a period during which a share was not fenced. All slots of an epoch share one
// context, which is canceled when the share is fenced or the key ends. A slot that holds permits
// has an epoch of its own, with the permit's context and only ctx and isValid set.
type shareEpoch struct {
	// until is the share's deadline on the edge's clock. It is a copy of holding.Deadline.
	until  atomic.Int64
	ctx    context.Context
	cancel context.CancelCauseFunc
	// isValid reports whether the epoch is still in force. It reads the clock, so it does not
	// depend on a timer having fired.
	isValid func() bool
}

func (o *concurrencyKey) newEpoch() *shareEpoch {
	r := &shareEpoch{}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	r.isValid = func() bool { return r.ctx.Err() == nil && int64(o.edge.now()) < r.until.Load() }
	return r
}

func newConcurrencyKey(l *ConcurrencyLimiter, key string) *concurrencyKey {
	o := &concurrencyKey{edge: l.edge, limiter: l, key: key, usedAt: l.edge.now()}
	o.epoch.Store(o.newEpoch())
	o.lastShare.Store(&share.Share{})
	o.localEstimate.Store(math.MaxInt64)
	return o
}

func (o *concurrencyKey) count() share.Word { return share.Word(o.word.Load()) }

// takeInTurn counts n newly arrived requests against the share and returns their slot. It returns
// the zero Slot if they would overtake waiting callers, if the key uses permits, or if take fails.
func (o *concurrencyKey) takeInTurn(n int64) Slot {
	if o.slowPath.Load() {
		return Slot{}
	}
	return o.take(n)
}

// take counts n requests against the share and returns their slot. It returns the zero Slot if the
// share is full or has expired, or if the requests would exceed localEstimate. The caller must then
// make sure that review runs, because take may have briefly occupied capacity that another caller
// needed.
func (o *concurrencyKey) take(n int64) Slot {
	epoch := o.epoch.Load()
	// The deadline must be loaded before the request is counted; see share.Holding.
	until, estimate := clock.Nanos(epoch.until.Load()), o.localEstimate.Load()
	var w share.Word
	for {
		before, ok := o.count(), false
		w, ok = before.Take(n)
		if !ok || w.InUse() > estimate {
			return Slot{}
		}
		if o.word.CompareAndSwap(uint64(before), uint64(w)) {
			break
		}
	}
	token := o.token.Load()
	now := o.edge.now() // The clock must be read after the request is counted; see share.Holding.
	if now >= min(until, clock.Nanos(epoch.until.Load())) {
		o.word.Add(uint64(-n))
		return Slot{}
	}
	if w.InUse() > o.peak.Load() {
		o.peak.Store(w.InUse()) // Concurrent stores can leave the peak slightly too low, which is harmless.
	}
	s := o.newSlot(n, w.InUse(), now)
	s.epoch, s.token = epoch, token
	return s
}

func (o *concurrencyKey) newSlot(n, inUse int64, now clock.Nanos) Slot {
	c := o.limiter.cells.Get().(*cell)
	c.key, c.n, c.inUse, c.start = o, n, inUse, now
	return Slot{cell: c, generation: c.generation.Load()}
}

// free subtracts n finished requests from the in-flight count.
func (o *concurrencyKey) free(n int64) {
	o.word.Add(uint64(-n))
	if o.wakeOnRelease.Load() {
		// No wakeup is lost, because the goroutine that sets wakeOnRelease reads word afterwards.
		o.lockAndReview()
	}
}

// lockAndReview locks o.mu and calls review.
func (o *concurrencyKey) lockAndReview() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.review(o.edge.now())
}

// review brings the key up to date: it fences an expired share, runs a heartbeat that is due,
// serves waiters, and schedules the next report. Call it with o.mu held after every change.
func (o *concurrencyKey) review(now clock.Nanos) {
	if o.detached {
		return
	}
	if o.endErr != nil {
		o.edge.queue.signal() // Close may be waiting for the last request to finish.
		return
	}
	o.fence(now)
	if now >= o.heartbeatAt {
		o.onHeartbeat(now)
	}
	o.chooseMode(now)
	o.updateFlags()
	o.serveWaiters(now)
	o.rejectExcess(now)
	o.updateFlags()
	o.scheduleReport(now)
}

// updateFlags sets slowPath and wakeOnRelease, which tell Acquire and Release whether they must
// lock o.mu.
func (o *concurrencyKey) updateFlags() {
	waits := o.waiters.Len() > 0
	setFlag(&o.slowPath, waits || o.permitModeSince != 0 || o.blocked)
	setFlag(&o.wakeOnRelease, waits || o.contendedAt != 0 || o.holding.LastReport.InUse > o.count().Share())
}

// setFlag sets f to value only if that changes f, because every store invalidates the cache line on
// the other processors.
func setFlag(f *atomic.Bool, value bool) {
	if f.Load() != value {
		f.Store(value)
	}
}

// loadHolding copies the current share and in-flight count into o.holding, and returns o.holding.
func (o *concurrencyKey) loadHolding() *share.Holding {
	o.holding.Word = o.count()
	return &o.holding
}

// publish copies the deadline, fencing token and share from o.holding to the atomic fields that
// requests read.
func (o *concurrencyKey) publish() {
	h := &o.holding
	// Shorten the deadline before the share is stored, so that no request combines the new share
	// with the old, later deadline.
	if until := &o.epoch.Load().until; int64(h.Deadline) < until.Load() {
		until.Store(int64(h.Deadline))
	}
	if h.Applied != 0 {
		// Keep the previous token instead of storing 0, because a request that was just counted may
		// still read it.
		o.token.Store(uint64(h.Applied))
	}
	for w := o.count(); !o.word.CompareAndSwap(uint64(w), uint64(w.WithShare(h.Word.Share()))); {
		w = o.count()
	}
	// Extend the deadline only after the share is stored, so that no request combines the old share
	// with the new deadline.
	o.epoch.Load().until.Store(int64(h.Deadline))
}

// fence ends the current epoch and cancels the context of its slots if the share has expired. It
// does not if localLimit is positive, unless the cluster rejected the latest report. The size of
// the share is unchanged, and the share becomes usable again with the next response that renews it.
func (o *concurrencyKey) fence(now clock.Nanos) {
	h, l := &o.holding, o.limiter
	if h.Deadline <= 0 || now < h.Deadline {
		return
	}
	if runsOnLocalLimit := o.localLimit() > 0 && o.problem == nil; runsOnLocalLimit {
		return
	}
	h.Deadline = 0
	epoch := o.epoch.Swap(o.newEpoch())
	epoch.cancel(fmt.Errorf("%w: the share of %q was not renewed in time", ErrLost, l.policy))
	l.fenced.Add(1)
	if f := l.opts.OnFenced; f != nil {
		go f(o.key)
	}
}

// localLimit returns how many requests may be in flight without a share while the cluster is
// unreachable.
func (o *concurrencyKey) localLimit() int64 {
	switch {
	case o.limiter.opts.LocalLimit > 0:
		return o.limiter.opts.LocalLimit
	case o.config.LocalOnly && o.config.Aggregate != "":
		return o.localEstimate.Load()
	case o.config.LocalOnly && o.config.Adaptive():
		return max(o.lastShare.Load().Limit, int64(o.config.MinLimit))
	case o.config.LocalOnly:
		return int64(o.config.MaxLimit)
	case o.edge.cfg.Fail == FailOpen, o.limiter.isInShadow():
		return share.MaxShare
	}
	return 0
}

// isCutOff reports whether the key cannot get a larger share, because the cluster or its parent is
// unreachable.
func (o *concurrencyKey) isCutOff() bool { return o.edge.unreachable.Load() || o.parentUnreachable }

// isIsolated reports whether the key has no usable share and cannot get one.
func (o *concurrencyKey) isIsolated(now clock.Nanos) bool {
	return (now >= o.holding.Deadline || o.permitModeSince != 0) && o.isCutOff()
}

// takeOrLocal is like take, but also admits requests up to the local limit while the key is cut off.
// Those requests are counted too. The cluster learns of them when it is reachable again, and grants
// nothing more until they fit within the limit.
func (o *concurrencyKey) takeOrLocal(n int64, now clock.Nanos) Slot {
	if s := o.take(n); s.cell != nil || !o.isCutOff() || o.problem != nil {
		return s
	}
	if n > min(o.localLimit(), math.MaxInt32)-o.count().InUse()-o.permits {
		return Slot{}
	}
	return o.takeWithoutShare(n, now)
}

// takeWithoutShare counts n requests although no share covers them, and returns their slot.
func (o *concurrencyKey) takeWithoutShare(n int64, now clock.Nanos) Slot {
	o.limiter.withoutShare.Add(1)
	s := o.newSlot(n, share.Word(o.word.Add(uint64(n))).InUse(), now)
	s.epoch = o.epoch.Load()
	return s
}

// end permanently stops the key from admitting requests. It cancels the context of the slots that
// count against its share, and fails all waiters with err.
func (o *concurrencyKey) end(err error) {
	o.endErr = err
	o.word.And(share.MaxShare) // Set the share to 0 and keep the in-flight count.
	o.wakeOnRelease.Store(true)
	o.epoch.Load().cancel(ErrClosed)
	o.failWaiters(func(*slotWaiter) error { return err })
	if o.timer != nil {
		o.timer.Stop()
	}
}
