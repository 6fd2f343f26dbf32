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
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// An guardKey counts the requests that this edge has in flight under one key of a guard. It is
// a share.Holding that many goroutines use, in the order of steps that is given there.
// occupancyline.go has those who wait, and occupancyreport.go the talk with the cluster.
type guardKey struct {
	_    [64]byte      // each request writes word, so nothing else is in its line of the caches
	word atomic.Uint64 // a share.Word
	_    [56]byte

	// What each request reads.
	edge          *Edge
	guard         *Guard
	epoch         atomic.Pointer[shareEpoch]
	token         atomic.Uint64 // holding.Applied
	peak          atomic.Int64  // most in flight since the last heartbeat
	localEstimate atomic.Int64  // most that the edge's own estimate allows
	slowPath      atomic.Bool   // a new request may not simply take room: others wait, or it must queue
	wakeOnRelease atomic.Bool   // somebody waits for requests to end, here or at the cluster
	adaptive      atomic.Bool
	lastShare     atomic.Pointer[share.Share] // the newest news of the other holders
	key           string
	_             [56]byte

	samples samples

	// mu guards what follows, and all writes above except those of requests. It is taken after
	// Edge.mu and before Edge.tablesMu.
	mu      sync.Mutex
	holding share.Holding      // its Word is a copy, see load
	config  concurrency.Config // zero before the first answer
	problem error              // why the cluster refused the newest report
	endErr  error              // errKeyEvicted or ErrClosed: it admits nothing, for good

	waiters           list.List   // of *caller, the next one first
	wanted            int64       // by those in the line
	tickets           int         // callers who wait for an answer about permits
	permits           int64       // that are held
	releasing         int         // permits that are on their way back
	usedTryAcquire    bool        // TryAcquire was refused at some time
	parentUnreachable bool        // the region has no share, since its parent is away
	permitModeSince   clock.Nanos // since when requests take permits; 0 if they do not

	demand       share.Demand
	refused      int64       // since the last report
	usedAt       clock.Nanos // when a request was last seen
	sentAt       clock.Nanos // of the last report
	heartbeatAt  clock.Nanos // the next heartbeat
	renew        bool        // a report is due, if only to renew the share
	reportQueued bool        // it waits for an exchange, or is part of one
	timer        *time.Timer // calls review
	timerAt      clock.Nanos
}

// An shareEpoch is a time in which a share was renewed without a gap. Its slots have one context.
type shareEpoch struct {
	until   atomic.Int64 // holding.Until
	ctx     context.Context
	cancel  context.CancelCauseFunc
	isValid func() bool // by the clock
}

func (o *guardKey) newEpoch() *shareEpoch {
	r := &shareEpoch{}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	r.isValid = func() bool { return r.ctx.Err() == nil && int64(o.edge.now()) < r.until.Load() }
	return r
}

func newGuardKey(g *Guard, key string) *guardKey {
	o := &guardKey{edge: g.edge, guard: g, key: key, usedAt: g.edge.now()}
	o.epoch.Store(o.newEpoch())
	o.lastShare.Store(&share.Share{})
	o.localEstimate.Store(math.MaxInt64)
	return o
}

func (o *guardKey) count() share.Word { return share.Word(o.word.Load()) }

// takeInTurn is take for a request that has just come. It overtakes nobody.
func (o *guardKey) takeInTurn(n int64) Slot {
	if o.slowPath.Load() {
		return Slot{}
	}
	return o.take(n)
}

// take counts n requests against the share. It returns the zero Slot if there is no room, or the
// share has ended. The caller must then see to it that review is called: it may have had room
// for a moment that somebody else needed.
func (o *guardKey) take(n int64) Slot {
	epoch := o.epoch.Load()
	until, own := clock.Nanos(epoch.until.Load()), o.localEstimate.Load() // NB: before counting
	var w share.Word
	for {
		before, ok := o.count(), false
		w, ok = before.Take(n)
		if !ok || w.InUse() > own {
			return Slot{}
		}
		if o.word.CompareAndSwap(uint64(before), uint64(w)) {
			break
		}
	}
	token := o.token.Load()
	now := o.edge.now() // NB: after counting
	if now >= min(until, clock.Nanos(epoch.until.Load())) {
		o.word.Add(uint64(-n))
		return Slot{}
	}
	if w.InUse() > o.peak.Load() {
		o.peak.Store(w.InUse()) // if two do so at once the peak is a little too low, which does no harm
	}
	s := o.slot(n, w.InUse(), now)
	s.epoch, s.token = epoch, token
	return s
}

func (o *guardKey) slot(n, inUse int64, now clock.Nanos) Slot {
	c := o.guard.cells.Get().(*cell)
	c.key, c.n, c.inUse, c.start = o, n, inUse, now
	return Slot{cell: c, generation: c.generation.Load()}
}

// free ends n requests.
func (o *guardKey) free(n int64) {
	o.word.Add(uint64(-n))
	if o.wakeOnRelease.Load() { // NB: who sets it looks at the word afterwards
		o.wake()
	}
}

// wake is review for those who do not hold mu.
func (o *guardKey) wake() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.review(o.edge.now())
}

// review does what follows from the present state and time. Call it after each change.
func (o *guardKey) review(now clock.Nanos) {
	if o.endErr != nil {
		o.edge.queue.signal() // Close may wait for the last request
		return
	}
	o.fence(now)
	if now >= o.heartbeatAt {
		o.onHeartbeat(now)
	}
	o.chooseMode(now)
	o.updateFlags()
	o.serveWaiters(now)
	o.updateFlags()
	o.scheduleReport(now)
}

// updateFlags tells requests whether they must take the mutex.
func (o *guardKey) updateFlags() {
	waits := o.waiters.Len() > 0
	setFlag(&o.slowPath, waits || o.permitModeSince != 0)
	setFlag(&o.wakeOnRelease, waits || o.holding.LastReport.InUse > o.count().Share())
}

// setFlag writes only a change, since a write takes the line from the caches of other processors.
func setFlag(f *atomic.Bool, to bool) {
	if f.Load() != to {
		f.Store(to)
	}
}

// load returns the holding, with what is in flight now.
func (o *guardKey) load() *share.Holding {
	o.holding.Word = o.count()
	return &o.holding
}

// publish lets requests see a change of the holding.
func (o *guardKey) publish() {
	h := &o.holding
	if until := &o.epoch.Load().until; int64(h.Deadline) < until.Load() {
		until.Store(int64(h.Deadline))
	}
	if h.Applied != 0 { // a request that was just counted may still need the token of before
		o.token.Store(uint64(h.Applied))
	}
	for w := o.count(); !o.word.CompareAndSwap(uint64(w), uint64(w.WithShare(h.Word.Share()))); {
		w = o.count()
	}
	if mutant.Active(mutant.NoFence) && h.Deadline > 0 {
		h.Deadline = never
	}
	o.epoch.Load().until.Store(int64(h.Deadline)) // NB: after the share
}

// fence ends the era if its share was not renewed in time. The share stays as it is, and can be
// used again after the next answer.
func (o *guardKey) fence(now clock.Nanos) {
	h, g := &o.holding, o.guard
	if h.Deadline <= 0 || now < h.Deadline || o.localLimit() > 0 && o.problem == nil {
		return
	}
	h.Deadline = 0
	epoch := o.epoch.Swap(o.newEpoch())
	epoch.cancel(fmt.Errorf("%w: the share of %q was not renewed in time", ErrLost, g.policy))
	g.fenced.Add(1)
	if f := g.opts.OnFenced; f != nil {
		go f(o.key)
	}
}

// localLimit returns how many requests may be in flight without a share, while the coordinator is away.
func (o *guardKey) localLimit() int64 {
	switch {
	case o.guard.opts.LocalLimit > 0:
		return o.guard.opts.LocalLimit
	case o.config.LocalOnly:
		return o.localEstimate.Load()
	case o.edge.cfg.Fail == FailOpen, o.edge.cfg.Shadow:
		return share.MaxShare
	}
	return 0
}

// isIsolated reports whether there is neither a share nor a coordinator.
func (o *guardKey) isIsolated(now clock.Nanos) bool {
	return (now >= o.holding.Deadline || o.permitModeSince != 0) && (o.edge.unreachable.Load() || o.parentUnreachable)
}

// takeOrLocal is take that also knows the local limit. Requests that this admits are counted, too: the
// cluster hears of them when it is back, and gives out nothing until they fit.
func (o *guardKey) takeOrLocal(n int64, now clock.Nanos) Slot {
	if !o.isIsolated(now) || o.problem != nil {
		return o.take(n)
	}
	if n > min(o.localLimit(), math.MaxInt32)-o.count().InUse()-o.permits {
		return Slot{}
	}
	o.guard.unguarded.Add(1)
	s := o.slot(n, share.Word(o.word.Add(uint64(n))).InUse(), now)
	s.epoch = o.epoch.Load()
	return s
}

// end makes the occupancy admit nothing any more.
func (o *guardKey) end(why error) {
	o.endErr = why
	o.word.And(share.MaxShare) // a share of 0
	o.wakeOnRelease.Store(true)
	o.epoch.Load().cancel(ErrClosed)
	o.failWaiters(func(*guardWaiter) error { return why })
	if o.timer != nil {
		o.timer.Stop()
	}
}
