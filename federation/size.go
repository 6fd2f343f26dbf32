package federation

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
	"github.com/tkcoord/tkcoord/fsm"
)

// How much a region holds has no effect on the limit. It holds what it expects to need, but only
// half of its part of what is left. So it asks a few times in a window, and most of a budget
// is still at the root when demand moves.
const (
	// horizon is how far ahead a region holds credits, and so about how long it serves when cut off.
	horizon clock.Millis = 30_000
	// memory is how far back the forecast of the region looks. Edges have their own.
	memory clock.Millis = 10_000
	// A key that is new gets one part in firstShare of its limit, and at most firstMost.
	firstShare, firstMost = 32, 32
	// During a burst a region holds one part in burstShare of the limit, or enough for a few trips. For
	// holders it may hold as much as they have taken.
	burstShare = 64
	// Nobody misses one part in trifleShare of what is left, for one part in reviews of the window.
	trifleShare = 16
	// reviews is how often a region looks at credits that it holds until they end, about.
	reviews = 16
	// Of a budget that it shares, a region asks in advance for at least this many credits.
	fewest = 3
	// hotRate is from how many credits per ms a key asks for its next window before anybody waits.
	hotRate = 1.0 / 1000
)

// A view is one budget at one instant.
type view struct {
	*budget
	fsm.EscrowState
	now, trip    clock.Millis
	ended        bool           // the region has no current window of it
	rest, length clock.Millis   // of the window that the parent will answer about
	spare        escrow.Credits // granted and not out; negative while the reserve is in use
	expect       escrow.Credits // in a whole window
	rate         float64        // credits per ms; 0 while the key is idle
}

func nanos(ms clock.Millis) clock.Nanos { return clock.Nanos(ms) * clock.NanosPerMilli }

// look returns the view of a budget when the root's clock shows about root.
func (b *budget) look(e fsm.EscrowState, now, root, trip clock.Millis) view {
	next := e.Cadence.At(min(max(root, e.Window.End), clock.MaxInstant))
	v := view{budget: b, EscrowState: e, now: now, trip: trip, ended: root >= e.Window.End-clock.Resolution, length: next.End - next.Start}
	v.rest, v.spare, v.expect = e.Window.End-root, e.Granted-e.Returned-e.Outstanding, e.Expect
	if v.ended {
		v.rest, v.spare, v.Unspent, v.ParentLeft = min(next.End-root, v.length), 0, 0, e.Limit
	} else if root-e.Window.Start < v.grace() { // most edges have not asked in this window yet
		v.expect = max(e.Expect, e.PreviousExpect)
	}
	// NB: nobody misses credits that were given back. If that ended done, the region would ask for them again.
	idle := b.reportOnly && b.lack == 0 && !b.waiting && e.Expect == 0 && e.Unspent == 0 && e.Outstanding > 0
	b.demandEnded = idle && (b.demandEnded || v.ended || v.missed())
	if b.demandEnded {
		return v
	}
	if b.directCost > 0 {
		b.direct.Observe(nanos(now-b.trackedSince), int64(b.directCost), nanos(min(v.length, memory)))
	}
	v.expect = min(max(v.expect, b.direct.PerWindow(nanos(v.length))), escrow.MaxCredits)
	rate := float64(v.expect) / float64(v.length)
	// Edges come back when they have spent what they hold. If none does, the demand is gone.
	if silence := now - b.lastDemandAt - v.grace(); float64(silence)*rate <= float64(e.Unspent)+2 && silence < horizon {
		v.rate = rate
	}
	return v
}

// grace is how long a region waits before it takes a pause for a change.
func (v *view) grace() clock.Millis { return graceOf(v.length, v.trip) }

func graceOf(window, trip clock.Millis) clock.Millis { return max(min(window/reviews, 1000), 4*trip) }

// ahead returns the credits that the region will give out until the horizon, their standard
// deviation, and how many of these it may hold in addition.
func (v *view) ahead() (mean, deviation, factor float64) {
	all := v.rate * float64(min(v.rest, horizon))
	factor = forecast.Budget{Limit: v.Limit, Left: v.ParentLeft, Demand: max(v.Others.Demand, v.expect), Holders: v.Others.Holders}.
		SafetyFactor(nanos(v.rest), nanos(v.length), nanos(horizon))
	// Edges hold about half of what they have not reported. But if each sees only few requests, they hold
	// nothing, and all of these come here.
	direct := min(all, v.direct.ExpectedIn(nanos(min(v.rest, horizon))))
	return max(direct, all-float64(v.Unspent)/2), math.Sqrt(all), factor
}

// usable returns how much of the reserve the region counts on. It saves the reserve for an outage until
// the end of the window is near. After that it would only be lost.
func (v *view) usable() escrow.Credits {
	if v.rest > horizon {
		return 0
	}
	return v.Minimum
}

// hold returns how many credits the region should have beyond those that requests wait for.
func (v *view) hold() escrow.Credits {
	mean, deviation, factor := v.ahead()
	n := mean + factor*deviation
	if v.lack > 0 && factor > 0 {
		n = max(n, float64(min(v.Limit/firstShare, firstMost)))
	}
	if v.bursts() {
		most := max(float64(v.Limit/burstShare), v.rate*float64(4*v.trip))
		if v.Expect > 0 { // holders have credits of their own, and nodes say when a burst ends
			most = max(most, float64(v.Outstanding))
		}
		n = min(n, most)
		if v.lack == 0 && most < firstMost {
			return 0 // not worth a trip of its own
		}
	}
	part := float64(min(v.ParentLeft+max(0, v.spare+v.usable()), v.Limit))
	if v.expect > 0 {
		part *= float64(v.expect) / float64(max(v.Others.Demand, v.expect))
	}
	soon := v.rate * float64(v.grace()) // so little is not worth another trip
	return escrow.Credits(max(0, min(n, max(part/2, min(soon, math.Ceil(part))))))
}

// bursts reports whether demand has only just begun, at a speed that cannot last. It may end at any
// moment. What the region holds then is missing elsewhere, until it has noticed that.
func (v *view) bursts() bool {
	age := v.now - v.trackedSince
	if v.ended { // demand is back after a pause, and what edges expect is from before it
		return v.grantedAt == 0 && v.expect >= v.Limit/2
	}
	return age < 4*v.grace() && float64(v.Outstanding)*float64(v.length) > 2*float64(v.Limit)*float64(age)
}

// trifle returns how many credits nobody misses.
func (v *view) trifle() escrow.Credits {
	return v.ParentLeft / escrow.Credits(trifleShare*max(1, v.Others.Holders))
}

// missed reports whether others may miss what the region holds: it is more than a trifle, or the budget is
// used faster than its window passes.
func (v *view) missed() bool {
	return v.spare > v.trifle() || float64(v.ParentLeft+v.spare)*float64(v.length) < float64(v.Limit)*float64(v.rest)
}

// stale reports whether the region should ask whether the credits that it holds have become scarce, or
// what the parent has left after all, see deferDenials.
func (v *view) stale() bool {
	if v.retryAt != 0 {
		return v.now-v.askedAt >= maxRetryTime
	}
	return v.spare > v.trifle() && v.Others.Holders > 1 && v.Others.Demand < v.Limit && v.now-max(v.LastReplyAt,
		v.askedAt) > max(min(v.length, horizon)/4, v.grace())
}

// keep returns how many credits the region keeps. That is more than hold, so that credits do not go
// back and forth.
func (v *view) keep() escrow.Credits {
	switch {
	case v.Recalled, v.demandEnded:
		return 0
	case v.now < v.grantedAt+v.grace(), v.spare <= v.trifle() && v.now < v.lastDemandAt+v.rest/reviews:
		return escrow.MaxCredits
	}
	mean, deviation, factor := v.ahead()
	if factor > 0 && v.ParentLeft > v.spare {
		mean, deviation = 2*mean, 6*deviation
	}
	keep := max(0, escrow.Credits(min(mean+deviation, float64(escrow.MaxCredits)))-v.usable())
	if v.spare-keep <= v.spare/4 || v.rate > 0 && v.spare-keep <= v.trifle() {
		return escrow.MaxCredits
	}
	return keep
}

// ask returns what to ask the parent. ok is false if there is nothing to say.
func (v *view) ask() (a fsm.LeaseRequest, ok bool) {
	a = v.Report()
	told := v.lastReport
	if told.Window != a.Window {
		told = escrow.Report{}
	}
	hold, need := v.hold(), min(v.lack, v.Limit)
	if !v.ended {
		need = max(0, need-v.spare-v.Minimum)
	}
	stock := v.spare + v.usable()
	more := need > 0 || v.lack+hold > stock
	switch {
	case v.waiting && (v.ended || v.LastReplyAt <= v.lastDemandAt || need > 0 && v.ParentLeft > 0):
	case v.ended:
		if v.rate < hotRate || v.Outstanding == 0 || v.now < v.quietUntil {
			return a, false
		}
	case v.Recalled || v.now < v.quietUntil:
		more = false
		if a.Returned == told.Returned && !(v.retryAt != 0 && v.stale()) {
			return a, false
		}
	case need > 0, v.rate > 0 && (!v.Current || more && v.low(stock, hold)):
	default:
		more = false
		if a.Returned == told.Returned && !v.stale() && (v.rate > 0 || v.spare > 0 || a.Used == told.Used) {
			return a, false
		}
	}
	if v.rate > 0 {
		a.Expect = v.expect
	}
	if !more || v.Recalled && !v.ended || a.Returned != told.Returned && need == 0 && !v.ended {
		return a, true
	}
	have := v.Holding.Unspent()
	if v.ended {
		have = 0
	}
	want := have + max(need, min(v.lack, v.Limit)+hold-stock)
	if need > 0 {
		// A parent that is short grants little beyond the need. So it includes who comes during the trip.
		need = min(have+need+escrow.Credits(min(v.rate*float64(2*v.trip), float64(v.Limit))), want)
	}
	q := v.Holding.Request(need, want)
	a.Need, a.Want = q.Need, q.Want
	return a, true
}

// low reports whether to ask for more before anybody waits.
func (v *view) low(stock, hold escrow.Credits) bool {
	if v.ParentLeft == 0 || v.Others.Holders > 1 && hold-stock < fewest {
		return false
	}
	return stock <= max(hold/4, escrow.Credits(v.rate*float64(2*v.trip)))
}

// quiet returns for how long a key does not ask by itself after it got nothing.
func (v *view) quiet() clock.Millis {
	return min(max(min(v.rest/reviews, 250)*clock.Millis(1+v.Others.Refusals), v.grace()), v.rest)
}
