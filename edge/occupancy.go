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

// An occupancy counts the requests that this edge has in flight under one key of a guard. It is
// a share.Holding that many goroutines use, in the order of steps that is given there.
// occupancyline.go has those who wait, and occupancyreport.go the talk with the cluster.
type occupancy struct {
	_    [64]byte      // each request writes word, so nothing else is in its line of the caches
	word atomic.Uint64 // a share.Word
	_    [56]byte

	// What each request reads.
	edge     *Edge
	guard    *Guard
	era      atomic.Pointer[era]
	token    atomic.Uint64 // holding.Applied
	peak     atomic.Int64  // most in flight since the last heartbeat
	own      atomic.Int64  // most that the edge's own estimate allows
	detour   atomic.Bool   // a new request may not simply take room: others wait, or it must queue
	awaited  atomic.Bool   // somebody waits for requests to end, here or at the cluster
	adaptive atomic.Bool
	fleet    atomic.Pointer[share.Share] // the newest news of the other holders
	key      string
	_        [56]byte

	samples samples

	// mu guards what follows, and all writes above except those of requests. It is taken after
	// Edge.mu and before Edge.tables.
	mu      sync.Mutex
	holding share.Holding      // its Word is a copy, see load
	terms   concurrency.Config // zero before the first answer
	problem error              // why the cluster refused the newest report
	over    error              // errLeft or ErrClosed: it admits nothing, for good

	line     list.List   // of *caller, the next one first
	wanted   int64       // by those in the line
	tickets  int         // callers who wait for an answer about permits
	permits  int64       // that are held
	leaving  int         // permits that are on their way back
	tried    bool        // TryAcquire was refused at some time
	cutOff   bool        // the region has no share, since its parent is away
	queuesAt clock.Nanos // since when requests take permits; 0 if they do not

	demand  share.Demand
	refused int64       // since the last report
	usedAt  clock.Nanos // when a request was last seen
	sentAt  clock.Nanos // of the last report
	beatAt  clock.Nanos // the next heartbeat
	renew   bool        // a report is due, if only to renew the share
	listed  bool        // it waits for an exchange, or is part of one
	timer   *time.Timer // calls review
	timerAt clock.Nanos
}

// An era is a time in which a share was renewed without a gap. Its slots have one context.
type era struct {
	until atomic.Int64 // holding.Until
	ctx   context.Context
	end   context.CancelCauseFunc
	lasts func() bool // by the clock
}

func (o *occupancy) newEra() *era {
	r := &era{}
	r.ctx, r.end = context.WithCancelCause(context.Background())
	r.lasts = func() bool { return r.ctx.Err() == nil && int64(o.edge.now()) < r.until.Load() }
	return r
}

func newOccupancy(g *Guard, key string) *occupancy {
	o := &occupancy{edge: g.edge, guard: g, key: key, usedAt: g.edge.now()}
	o.era.Store(o.newEra())
	o.fleet.Store(&share.Share{})
	o.own.Store(math.MaxInt64)
	return o
}

func (o *occupancy) count() share.Word { return share.Word(o.word.Load()) }

// takeInTurn is take for a request that has just come. It overtakes nobody.
func (o *occupancy) takeInTurn(n int64) Slot {
	if o.detour.Load() {
		return Slot{}
	}
	return o.take(n)
}

// take counts n requests against the share. It returns the zero Slot if there is no room, or the
// share has ended. The caller must then see to it that review is called: it may have had room
// for a moment that somebody else needed.
func (o *occupancy) take(n int64) Slot {
	era := o.era.Load()
	until, own := clock.Nanos(era.until.Load()), o.own.Load() // NB: before counting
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
	if now >= min(until, clock.Nanos(era.until.Load())) {
		o.word.Add(uint64(-n))
		return Slot{}
	}
	if w.InUse() > o.peak.Load() {
		o.peak.Store(w.InUse()) // if two do so at once the peak is a little too low, which does no harm
	}
	s := o.slot(n, w.InUse(), now)
	s.era, s.token = era, token
	return s
}

func (o *occupancy) slot(n, inUse int64, now clock.Nanos) Slot {
	c := o.guard.cells.Get().(*cell)
	c.of, c.n, c.inUse, c.start = o, n, inUse, now
	return Slot{cell: c, turn: c.turn.Load()}
}

// free ends n requests.
func (o *occupancy) free(n int64) {
	o.word.Add(uint64(-n))
	if o.awaited.Load() { // NB: who sets it looks at the word afterwards
		o.wake()
	}
}

// wake is review for those who do not hold mu.
func (o *occupancy) wake() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.review(o.edge.now())
}

// review does what follows from the present state and time. Call it after each change.
func (o *occupancy) review(now clock.Nanos) {
	if o.over != nil {
		o.edge.queue.signal() // Close may wait for the last request
		return
	}
	o.fence(now)
	if now >= o.beatAt {
		o.beat(now)
	}
	o.chooseMode(now)
	o.announce()
	o.serve(now)
	o.announce()
	o.plan(now)
}

// announce tells requests whether they must take the mutex.
func (o *occupancy) announce() {
	waits := o.line.Len() > 0
	setFlag(&o.detour, waits || o.queuesAt != 0)
	setFlag(&o.awaited, waits || o.holding.LastReport.InUse > o.count().Share())
}

// setFlag writes only a change, since a write takes the line from the caches of other processors.
func setFlag(f *atomic.Bool, to bool) {
	if f.Load() != to {
		f.Store(to)
	}
}

// load returns the holding, with what is in flight now.
func (o *occupancy) load() *share.Holding {
	o.holding.Word = o.count()
	return &o.holding
}

// publish lets requests see a change of the holding.
func (o *occupancy) publish() {
	h := &o.holding
	if until := &o.era.Load().until; int64(h.Deadline) < until.Load() {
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
	o.era.Load().until.Store(int64(h.Deadline)) // NB: after the share
}

// fence ends the era if its share was not renewed in time. The share stays as it is, and can be
// used again after the next answer.
func (o *occupancy) fence(now clock.Nanos) {
	h, g := &o.holding, o.guard
	if h.Deadline <= 0 || now < h.Deadline || o.localLimit() > 0 && o.problem == nil {
		return
	}
	h.Deadline = 0
	era := o.era.Swap(o.newEra())
	era.end(fmt.Errorf("%w: the share of %q was not renewed in time", ErrLost, g.policy))
	g.fenced.Add(1)
	if f := g.o.OnFenced; f != nil {
		go f(o.key)
	}
}

// localLimit returns how many requests may be in flight without a share, while the coordinator is away.
func (o *occupancy) localLimit() int64 {
	switch {
	case o.guard.o.LocalLimit > 0:
		return o.guard.o.LocalLimit
	case o.terms.LocalOnly:
		return o.own.Load()
	case o.edge.cfg.Fail == FailOpen, o.edge.cfg.Shadow:
		return share.MaxShare
	}
	return 0
}

// alone reports whether there is neither a share nor a coordinator.
func (o *occupancy) alone(now clock.Nanos) bool {
	return (now >= o.holding.Deadline || o.queuesAt != 0) && (o.edge.away.Load() || o.cutOff)
}

// takeAny is take that also knows the local limit. Requests that this admits are counted, too: the
// cluster hears of them when it is back, and gives out nothing until they fit.
func (o *occupancy) takeAny(n int64, now clock.Nanos) Slot {
	if !o.alone(now) || o.problem != nil {
		return o.take(n)
	}
	if n > min(o.localLimit(), math.MaxInt32)-o.count().InUse()-o.permits {
		return Slot{}
	}
	o.guard.unguarded.Add(1)
	s := o.slot(n, share.Word(o.word.Add(uint64(n))).InUse(), now)
	s.era = o.era.Load()
	return s
}

// end makes the occupancy admit nothing any more.
func (o *occupancy) end(why error) {
	o.over = why
	o.word.And(share.MaxShare) // a share of 0
	o.awaited.Store(true)
	o.era.Load().end(ErrClosed)
	o.dismiss(func(*caller) error { return why })
	if o.timer != nil {
		o.timer.Stop()
	}
}
