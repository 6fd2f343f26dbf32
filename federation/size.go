package federation

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
	"github.com/tkcoord/tkcoord/fsm"
)

// This file decides how many credits a region requests and keeps. These amounts affect
// availability, but never the limit. A region holds the credits that it expects to need, but
// normally at most half of its proportional part of the remaining budget. So it makes a few
// requests in each window, and most of a budget is still at the root if demand moves to another
// region.
const (
	// horizon is for how many ms of expected demand a region holds credits. It is therefore roughly
	// how long the region can keep serving while its parent is unreachable.
	horizon clock.Millis = 30_000
	// forecastMemory is how many ms of history the region's forecast of direct checks and debits covers.
	// Edges forecast their own demand.
	forecastMemory clock.Millis = 10_000
	// firstRequestDivisor and maxFirstRequest give a floor for the forecast after a request found
	// too few credits, such as the first request for a new key: 1/firstRequestDivisor of the limit,
	// but at most maxFirstRequest credits. The floor does not apply if the budget is too scarce for
	// a safety margin, and the other bounds in creditsToHold take precedence.
	firstRequestDivisor, maxFirstRequest = 32, 32
	// burstDivisor limits what a region holds during a burst to 1/burstDivisor of the limit, or to the
	// demand of a few round trips if that is more. If the demand comes from holders, the region may
	// also hold as many credits as it has already spent or leased.
	burstDivisor = 64
	// negligibleDivisor defines a negligible surplus: at most 1/negligibleDivisor of the credits
	// that the parent can still grant, divided by the number of holders. After the newest demand,
	// the region keeps such a surplus for 1/reviewsPerWindow of the rest of the window.
	negligibleDivisor = 16
	// reviewsPerWindow is roughly how many times a region reviews the credits that it holds before their
	// window ends.
	reviewsPerWindow = 16
	// minPrefetch is the smallest number of credits that a region requests ahead of need if the budget
	// has other holders.
	minPrefetch = 3
	// hotRate is the lowest demand, in credits per ms, at which a region requests credits for a
	// key's next window before any request has to wait.
	hotRate = 1.0 / 1000
)

// A view combines the leader's demand record and the replicated escrow of one budget at one
// instant. Its methods compute how many credits to request or return.
type view struct {
	*budget
	fsm.EscrowState
	// now is the region's clock, and roundTrip is the average round-trip time to the parent in ms.
	now, roundTrip clock.Millis
	// ended is true if the region has no escrow for the current window, because it never had one or
	// the escrow's window is over by the estimate of the root's clock.
	ended bool
	// timeLeft is the estimated remaining duration, and windowLength the total duration, of the
	// window that the parent's next reply will be about. Both are in ms.
	timeLeft, windowLength clock.Millis
	// spare is the number of granted credits that the region has not spent, leased or returned. It
	// is negative while the region uses its guaranteed minimum.
	spare escrow.Credits
	// expect is the region's forecast demand for a whole window, in credits.
	expect escrow.Credits
	// rate is the forecast demand in credits per ms. It is 0 while the key is idle.
	rate float64
}

func nanos(ms clock.Millis) clock.Nanos { return clock.Nanos(ms) * clock.NanosPerMilli }

// viewAt returns the view of a budget with the escrow e. now is the region's clock, root is the
// estimate of the root's clock, and trip is the round-trip time. It also updates the budget's
// forecast and its demandEnded flag.
func (b *budget) viewAt(e fsm.EscrowState, now, root, trip clock.Millis) view {
	next := e.Cadence.At(min(max(root, e.Window.End), clock.MaxInstant))
	v := view{
		budget:       b,
		EscrowState:  e,
		now:          now,
		roundTrip:    trip,
		ended:        root >= e.Window.End-clock.Resolution,
		windowLength: next.End - next.Start,
	}
	v.timeLeft, v.spare, v.expect = e.Window.End-root, e.Granted-e.Returned-e.Outstanding, e.Expect
	if v.ended {
		v.timeLeft, v.spare, v.Unspent, v.ParentLeft = min(next.End-root, v.windowLength), 0, 0, e.Limit
	} else if root-e.Window.Start < v.grace() {
		// The window has just begun, so most edges have not reported their demand for it yet.
		v.expect = max(e.Expect, e.PreviousExpect)
	}
	// NB: demandEnded stays true while the key is idle. Once the surplus has been returned,
	// isSurplusNeeded may report false, and if that reset the flag, the region would request the
	// same credits again.
	idle := b.reportOnly && b.shortfall == 0 && !b.waiting && e.Expect == 0 && e.Unspent == 0 && e.Outstanding > 0
	b.demandEnded = idle && (b.demandEnded || v.ended || v.isSurplusNeeded())
	if b.demandEnded {
		return v
	}
	if b.directCost > 0 {
		b.direct.Observe(nanos(now-b.trackedSince), int64(b.directCost), nanos(min(v.windowLength, forecastMemory)))
	}
	v.expect = min(max(v.expect, b.direct.PerWindow(nanos(v.windowLength))), escrow.MaxCredits)
	rate := float64(v.expect) / float64(v.windowLength)
	// Edges send a request when they have spent their credits. If the silence has lasted longer
	// than that should take, the demand has ended and the rate stays 0.
	if silence := now - b.lastDemandAt - v.grace(); float64(silence)*rate <= float64(e.Unspent)+2 && silence < horizon {
		v.rate = rate
	}
	return v
}

// grace returns for how many ms a region tolerates a pause in demand before it concludes that the
// demand has changed.
func (v *view) grace() clock.Millis { return graceOf(v.windowLength, v.roundTrip) }

// graceOf returns for how many ms a region tolerates a pause in demand, given the window length and
// the round-trip time in ms: 1/reviewsPerWindow of the window up to one second, or four round trips
// if that is longer.
func graceOf(window, trip clock.Millis) clock.Millis {
	return max(min(window/reviewsPerWindow, 1000), 4*trip)
}

// forecastDemand forecasts the credits that the region will spend or lease until the horizon or the end of
// the window, whichever is first. It returns the mean, the standard deviation, and the number of
// standard deviations that the region may hold as a safety margin.
func (v *view) forecastDemand() (mean, deviation, factor float64) {
	all := v.rate * float64(min(v.timeLeft, horizon))
	factor = forecast.Budget{Limit: v.Limit, Left: v.ParentLeft, Demand: max(v.AllHolders.Demand, v.expect), Holders: v.AllHolders.Holders}.
		SafetyFactor(nanos(v.timeLeft), nanos(v.windowLength), nanos(horizon))
	// Edges are assumed to still hold half of the leased credits that they have not reported as
	// used, which reduces the need. But edges that see few requests hold nothing and send each
	// request to the region, so the mean is at least the direct demand.
	direct := min(all, v.direct.ExpectedIn(nanos(min(v.timeLeft, horizon))))
	return max(direct, all-float64(v.Unspent)/2), math.Sqrt(all), factor
}

// usableMinimum returns how many credits of the guaranteed minimum the region plans to spend. It saves the
// minimum for an outage of the parent until the window ends within the horizon. From then on it
// uses the minimum, which would otherwise expire unspent.
func (v *view) usableMinimum() escrow.Credits {
	if v.timeLeft > horizon {
		return 0
	}
	return v.Minimum
}

// creditsToHold returns how many free credits the region should have, in addition to those that waiting
// requests need.
func (v *view) creditsToHold() escrow.Credits {
	mean, deviation, factor := v.forecastDemand()
	n := mean + factor*deviation
	if v.shortfall > 0 && factor > 0 {
		n = max(n, float64(min(v.Limit/firstRequestDivisor, maxFirstRequest)))
	}
	if v.isBursting() {
		bound := max(float64(v.Limit/burstDivisor), v.rate*float64(4*v.roundTrip))
		if v.Expect > 0 {
			// The demand comes from holders, which have credits of their own and report when a
			// burst ends.
			bound = max(bound, float64(v.Outstanding))
		}
		n = min(n, bound)
		if v.shortfall == 0 && bound < maxFirstRequest {
			return 0 // So few credits are not worth a separate round trip.
		}
	}
	part := float64(min(v.ParentLeft+max(0, v.spare+v.usableMinimum()), v.Limit))
	if v.expect > 0 {
		part *= float64(v.expect) / float64(max(v.AllHolders.Demand, v.expect))
	}
	// soon is the demand of one grace period. Such a small amount may exceed half of the region's
	// part, to save a round trip.
	soon := v.rate * float64(v.grace())
	return escrow.Credits(max(0, min(n, max(part/2, min(soon, math.Ceil(part))))))
}

// isBursting reports whether demand has just begun at a rate that the budget cannot sustain. Such
// demand may end at any moment, and the credits that the region then holds are unavailable to other
// regions until it notices and returns them.
func (v *view) isBursting() bool {
	age := v.now - v.trackedSince
	if v.ended {
		// Without a current window, the only evidence is the forecast that edges made before the
		// demand paused.
		return v.grantedAt == 0 && v.expect >= v.Limit/2
	}
	return age < 4*v.grace() && float64(v.Outstanding)*float64(v.windowLength) > 2*float64(v.Limit)*float64(age)
}

// negligibleSurplus returns the largest surplus that is negligible to other holders, and so is not worth
// returning; see negligibleDivisor.
func (v *view) negligibleSurplus() escrow.Credits {
	return v.ParentLeft / escrow.Credits(negligibleDivisor*max(1, v.AllHolders.Holders))
}

// isSurplusNeeded reports whether other holders may need the region's spare credits: the surplus is not
// negligible, or the budget is being used up faster than its window elapses.
func (v *view) isSurplusNeeded() bool {
	return v.spare > v.negligibleSurplus() || float64(v.ParentLeft+v.spare)*float64(v.windowLength) < float64(v.Limit)*float64(v.timeLeft)
}

// isStale reports whether the region should refresh its information from the parent. It does so to
// learn whether its spare credits have become scarce elsewhere, or to learn the true remainder
// after deferDenials has replaced it.
func (v *view) isStale() bool {
	if v.retryAt != 0 {
		return v.now-v.askedAt >= maxRetryTime
	}
	return v.spare > v.negligibleSurplus() && v.AllHolders.Holders > 1 && v.AllHolders.Demand < v.Limit && v.now-max(v.LastReplyAt,
		v.askedAt) > max(min(v.windowLength, horizon)/4, v.grace())
}

// creditsToKeep returns how many spare credits the region keeps; the region returns the rest to the
// parent. While the parent has enough credits, this threshold is well above the forecast demand, so
// that credits do not move back and forth. A result of escrow.MaxCredits means that nothing is
// returned.
func (v *view) creditsToKeep() escrow.Credits {
	switch {
	case v.Recalled, v.demandEnded:
		return 0
	case v.now < v.grantedAt+v.grace(), v.spare <= v.negligibleSurplus() && v.now < v.lastDemandAt+v.timeLeft/reviewsPerWindow:
		return escrow.MaxCredits
	}
	mean, deviation, factor := v.forecastDemand()
	if factor > 0 && v.ParentLeft > v.spare {
		mean, deviation = 2*mean, 6*deviation
	}
	keep := max(0, escrow.Credits(min(mean+deviation, float64(escrow.MaxCredits)))-v.usableMinimum())
	if v.spare-keep <= v.spare/4 || v.rate > 0 && v.spare-keep <= v.negligibleSurplus() {
		return escrow.MaxCredits
	}
	return keep
}

// leaseRequest returns the lease request to send to the parent for this budget. ok is false if the region
// has nothing to request or report.
func (v *view) leaseRequest() (a fsm.LeaseRequest, ok bool) {
	a = v.Report()
	reported := v.lastReport
	if reported.Window != a.Window {
		reported = escrow.Report{}
	}
	hold, need := v.creditsToHold(), min(v.shortfall, v.Limit)
	if !v.ended {
		need = max(0, need-v.spare-v.Minimum)
	}
	available := v.spare + v.usableMinimum()
	more := need > 0 || v.shortfall+hold > available
	switch {
	case v.waiting && (v.ended || v.LastReplyAt <= v.lastDemandAt || need > 0 && v.ParentLeft > 0):
	case v.ended:
		if v.rate < hotRate || v.Outstanding == 0 || v.now < v.noPrefetchUntil {
			return a, false
		}
	case v.Recalled || v.now < v.noPrefetchUntil:
		more = false
		if a.Returned == reported.Returned && !(v.retryAt != 0 && v.isStale()) {
			return a, false
		}
	case need > 0, v.rate > 0 && (!v.Current || more && v.isLow(available, hold)):
	default:
		more = false
		if a.Returned == reported.Returned && !v.isStale() && (v.rate > 0 || v.spare > 0 || a.Used == reported.Used) {
			return a, false
		}
	}
	if v.rate > 0 {
		a.Expect = v.expect
	}
	if !more || v.Recalled && !v.ended || a.Returned != reported.Returned && need == 0 && !v.ended {
		return a, true
	}
	have := v.Holding.Unspent()
	if v.ended {
		have = 0
	}
	want := have + max(need, min(v.shortfall, v.Limit)+hold-available)
	if need > 0 {
		// A parent that is short of credits grants little more than the need. So the need includes
		// the requests that are expected to arrive during two round trips.
		need = min(have+need+escrow.Credits(min(v.rate*float64(2*v.roundTrip), float64(v.Limit))), want)
	}
	q := v.Holding.Request(need, want)
	a.Need, a.Want = q.Need, q.Want
	return a, true
}

// isLow reports whether the region's free credits (available) have fallen so far below the target
// (hold) that the region should ask its parent for more before any request has to wait.
func (v *view) isLow(available, hold escrow.Credits) bool {
	if v.ParentLeft == 0 || v.AllHolders.Holders > 1 && hold-available < minPrefetch {
		return false
	}
	return available <= max(hold/4, escrow.Credits(v.rate*float64(2*v.roundTrip)))
}

// prefetchPause returns for how many ms the region makes no requests ahead of need for a key, after
// the parent has granted less than the region wanted, has recalled its credits, or has replied with
// a grant that is not current.
func (v *view) prefetchPause() clock.Millis {
	return min(max(min(v.timeLeft/reviewsPerWindow, 250)*clock.Millis(1+v.AllHolders.Refusals), v.grace()), v.timeLeft)
}
