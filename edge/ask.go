package edge

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
)

// An account is what the loop remembers of a key.
type account struct {
	outlook
	noted  escrow.Credits // value of missed in the ask under way
	asked  escrow.Report  // under way
	told   escrow.Report  // the newest one that was answered
	unsure bool           // an ask had no answer, and may have been granted
	urgent bool           // requests wait for the ask under way
	demand bool           // the same, or few credits are left
	report bool           // ask even if nothing is needed
	retire bool           // ask only for what requests wait for
	trifle escrow.Credits // nobody misses so few, see missedAt
	ttl    clock.Nanos    // of the newest answer
	schedule
}

// An outlook is what the loop expects of a key. It outlives a session.
type outlook struct {
	forecast forecast.Demand
	rivals   bool        // the budget has other holders, by the newest answer
	factor   float64     // how much to hold, by the newest answer: see forecast.Budget
	length   clock.Nanos // of a window; 0 before the first answer
	lent     *lending    // nil unless the key is of a delegator
	burst    burst
	sizer    *sizer // nil unless the key learns the size of its batches
}

// Bounds of one exchange. What exceeds them goes into the next one.
const (
	maxAsks     = 4096
	maxAskBytes = 384 << 10
	askOverhead = 64 // bytes of numbers and framing, about
)

// A batch is one exchange under way.
type batch struct {
	req   *tkcoordv1.ExchangeRequest
	keys  []*Key       // one for each ask
	waits clock.Nanos  // how long the answer may wait for other calls
	fresh int          // keys that are new to this edge
	bytes int          // of the asks, about
	told  []*Key       // one for each entry of the request's traffic
	uses  []*occupancy // one for each use
}

// build makes the next exchange from the keys that are queued, oldest first. It
// returns nil if there is nothing to ask. Its totals are those of now. Totals
// only grow, so they include what earlier exchanges without an answer have
// reported.
//
// Call it with mu held.
func (e *Edge) build(now clock.Nanos) *batch {
	if until := e.outcast.Load(); until != 0 {
		if int64(now) < until {
			e.turnAway()
			return nil
		}
		e.takeBack(now)
	}
	if last := e.farewell.next(e.cfg.EdgeID); last != nil {
		return &batch{req: last}
	}
	hurry := e.queue.hurry.Swap(false) // NB: before gather, which then finds the key that is in a hurry
	hurry = e.unpark(now) || hurry
	e.gather(now)
	e.hello = e.hello || !e.retiring && e.silentFor(now) == 0
	reports := e.reports.any()
	if !hurry && !reports && e.stays(now) {
		return nil
	}
	e.departure = departure{}
	b := &batch{req: &tkcoordv1.ExchangeRequest{}, waits: longestPatience}
	pending := e.pending
	e.pending = nil
	e.pending = append(e.take(b, pending, now), e.pending...) // take may queue some again
	if len(e.pending) == 0 && cap(pending) <= 2*maxAsks {
		clear(pending)
		e.pending = pending[:0] // keep the memory
	}
	if len(b.keys) == 0 && !e.hello && !reports {
		return nil
	}
	if len(b.keys) > 0 || reports {
		riders := e.riders
		e.riders = nil
		e.riders = e.take(b, riders, now)
	}
	h := &e.holder
	h.Seq++
	b.req.EdgeId, b.req.Incarnation, b.req.Session, b.req.Seq = e.cfg.EdgeID, h.Incarnation, uint64(h.Session), h.Seq
	b.req.ClusterId, b.req.Generation = h.Owner, h.Generation
	if b.fresh >= floodKeys && now-e.answeredAt < floodPatience {
		b.waits = max(b.waits, floodPatience)
	}
	e.addUses(b, now)
	if !e.hello && e.fails == 0 {
		b.req.LingerMs = uint32(b.waits / clock.NanosPerMilli)
	}
	e.tell(b, now)
	return b
}

// take puts the asks about keys into a batch until it is full, and returns the keys that are left.
func (e *Edge) take(b *batch, keys []*Key, now clock.Nanos) (rest []*Key) {
	asks := make([]tkcoordv1.LeaseRequest, min(len(keys), maxAsks-len(b.keys))) // one allocation for all
	b.req.LeaseRequests, b.keys = slices.Grow(b.req.LeaseRequests, len(asks)), slices.Grow(b.keys, len(asks))
	for i, k := range keys {
		bytes := len(k.limiter.policy) + len(k.name) + askOverhead
		if len(b.keys) >= maxAsks || b.bytes+bytes > maxAskBytes && len(b.keys) > 0 {
			return append(rest, keys[i:]...)
		}
		b.bytes += bytes
		// NB: the state changes before the demand is read. A request that comes later
		// finds the key flying and queues it again, so no demand is lost.
		k.state.Store(flying)
		if e.ask(k, now, &asks[0]) {
			b.req.LeaseRequests, asks = append(b.req.LeaseRequests, &asks[0]), asks[1:]
			l := k.lease.Load()
			if b.waits > 0 {
				b.waits = min(b.waits, e.patience(k, k.carried(l, l.Totals(), now), now))
			}
			b.keys = append(b.keys, k)
			if l == nil {
				b.fresh++
			}
			continue
		}
		e.land(k, false)
		if l := k.lease.Load(); l != nil && !k.heapHandle.Queued() {
			e.enter(k, l, now) // its review was due while it was queued
		}
	}
	return rest
}

// ask fills in the ask of one key. It reports false if there is nothing to say.
func (e *Edge) ask(k *Key, now clock.Nanos, a *tkcoordv1.LeaseRequest) bool {
	limit := escrow.Credits(k.limiter.limit.Load())
	waits, largest, question := k.waiting(limit)
	missed := escrow.Credits(k.missed.Load())
	k.noted = missed
	if limit > 0 && missed > limit {
		missed = 0 // no grant can be that large
		question = true
	}
	need := min(waits+missed, escrow.MaxCredits)

	l := k.lease.Load()
	h := l.Totals()
	used := h.Used
	h.Used = l.Taken() // credits on hold are of no use to those who need more
	low := l != nil && int64(h.Unspent()) <= k.rides.Load()
	k.urgent = need > 0 || question
	k.demand = k.urgent || low
	if !k.demand && !k.report {
		return false
	}
	e.learn(k, now)
	k.forecast.ObserveRequest(max(largest, missed))
	if need > 0 {
		e.emptied(k, now)
	}
	batch := e.batch(k, now)
	stock := e.stock(k, now)
	if batch == nil && need == 0 && !question && !k.report && stock <= k.carried(l, h, now) {
		k.refillAt(-1, -1) // it has enough for the rest of the window
		return false
	}
	wish := need
	switch {
	case k.retire || e.retiring || e.lends:
	case batch != nil:
		wish = batch.wants(need, k.carried(l, h, now), low && need == 0 && !k.report)
		if k.spares(batch) {
			wish = min(wish, need+stock)
		}
		if !batch.shrinkWhenScarce || !k.limiter.regional {
			need = wish // all of it, also when little is left and the cluster would grant only a share
		}
	default:
		wish += stock
	}
	q := escrow.Holding{Window: l.Window(), Allotment: h}.Request(need, wish)
	q.Used = used
	expect := int64(k.forecast.PerWindow(k.length))
	if k.burst.pause > 0 && k.retire && need == 0 && h.Unspent() == 0 {
		k.burst, expect = burst{}, 0 // so the region gives back its credits, too
	}
	if e.lends {
		q, expect = k.askToLend(l, now)
	}
	k.asked = q.Report
	a.Policy, a.Key, a.WindowStartMs = k.limiter.policy, k.name, int64(q.Window)
	a.Used, a.Returned, a.Need, a.Want, a.ExpectedDemand = int64(q.Used), int64(q.Returned), int64(q.Need), int64(q.Want), expect
	return true
}

// rest returns how long the key's window still lasts, or the length of the next
// one if it is over; 0 before the first answer.
func (k *Key) rest(now clock.Nanos) clock.Nanos {
	if now < k.rollAt {
		return k.rollAt - now
	}
	return k.length
}

// land ends the part of a key in an exchange. The key is queued again if
// requests wait for it or requeue is set.
func (e *Edge) land(k *Key, requeue bool) {
	k.report, k.retire = false, false
	at := held
	if k.lease.Load().Totals().CanForget() {
		at = clean
	}
	if !requeue && k.state.CompareAndSwap(flying, at) {
		return
	}
	k.state.Store(queued)
	e.pending = append(e.pending, k)
}
