package federation

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// This file decides how many credits a region requests. The amounts affect how many requests wait for
// the root, but neither the limit nor which requests are admitted. A region holds the credits that it
// expects to need, but never more than it has admitted in this window and the previous one. The parent
// applies the other caps; see escrow.Ledger.Target.
const (
	// horizon is for how many ms of expected demand a region holds credits. It is therefore roughly
	// how long the region can keep serving while its parent is unreachable. The region returns the
	// credits of a key that has had no demand for that long.
	horizon clock.Millis = 30_000
	// forecastMemory is how many ms of history the region's forecast of checks covers. Edges
	// forecast their own demand.
	forecastMemory clock.Millis = 10_000
	// refreshInterval is how often, in ms, a region reports its usage of a key and learns that of the
	// other holders. A holder's unmet lease request also counts as demand for that long.
	refreshInterval clock.Millis = 2000
	// shortagePause is for how many ms a region requests no credits of a key after the parent has
	// granted none, and refusalPause after the parent has responded with an error.
	shortagePause, refusalPause clock.Millis = 250, 1000
	// safetyDeviations is the number of standard deviations that a region holds beyond its forecast.
	safetyDeviations = 2
)

// An admitted counts the credits of one key that a region has admitted.
type admitted struct {
	// window is the current window on the root's clock, or zero before the first review.
	window escrow.Window
	// forwarded is the cost of the requests that the region has forwarded in that window. The leader
	// does not learn the root's decisions, so it counts each request that the budget might still cover.
	// spent is the number of credits that are known to be spent from the escrow.
	forwarded, spent escrow.Credits
	// previous is the sum of both in the previous window.
	previous escrow.Credits
}

// advance moves the counts to the window w. age is for how many ms the key has been counted.
func (a *admitted) advance(w escrow.Window, age clock.Millis) {
	switch length := w.End - w.Start; {
	case w.Start <= a.window.Start:
	case a.window == escrow.Window{}:
		if age > length { // Some of the first requests belong to earlier windows.
			a.forwarded = escrow.Credits(float64(a.forwarded) * float64(length) / float64(age))
		}
		a.window = w
	case w.Start == a.window.End:
		*a = admitted{window: w, previous: a.forwarded + a.spent}
	default:
		*a = admitted{window: w}
	}
}

// A view combines the leader's demand record and the replicated escrow of one budget at one
// instant. Its methods compute how many credits to request.
type view struct {
	*budget
	fsm.EscrowState
	// now is the region's clock, and roundTrip is the average round-trip time to the parent in ms.
	now, roundTrip clock.Millis
	// ended is true if the region has no escrow for the current window, because it never had one or
	// the escrow's window is over by the estimate of the root's clock. Free and Leased are 0 then.
	// It is always false for pending units.
	ended bool
	// draining is true while the region is being drained.
	draining bool
	// timeLeft is the estimated remaining duration, in ms, of the window that the parent's next reply
	// will be about. For pending units it is pendingHorizon.
	timeLeft clock.Millis
	// claimed is the sum of the holders' claims.
	claimed claim
	// expect is the region's forecast demand for a whole window, in credits, and rate is the same in
	// credits per ms. Both are 0 while the key is idle.
	expect escrow.Credits
	rate   float64
}

func nanos(ms clock.Millis) clock.Nanos { return clock.Nanos(ms) * clock.NanosPerMilli }

// viewAt returns the view of a budget with the escrow e. now is the region's clock, root is the
// estimate of the root's clock, and trip is the round-trip time. It also brings the budget's forecast,
// claims and counts up to date.
func (b *budget) viewAt(e fsm.EscrowState, now, root, trip clock.Millis) view {
	v := view{budget: b, EscrowState: e, now: now, roundTrip: trip, claimed: b.sumClaims(now, e.Limit, b.offer != nil || e.IsAtHome)}
	b.hasPendingUnits = e.IsPending()
	if e.IsPending() {
		v.timeLeft = v.pendingHorizon()
		if now-b.lastDemandAt < refreshInterval {
			v.expect = min(max(v.claimed.expect, e.Expect), escrow.MaxCredits)
			v.rate = float64(v.expect) / float64(e.RefillTime)
		}
		return v
	}
	w := e.Window
	v.ended = root >= w.End-clock.Resolution
	if v.ended {
		w, v.Free, v.Leased = e.Cadence.At(min(max(root, e.Window.End), clock.MaxInstant)), 0, 0
	}
	length := w.End - w.Start
	v.timeLeft = min(w.End-root, length)
	if e.Window.Start == b.window.Start {
		b.spent = e.Spent
	}
	b.advance(w, now-b.trackedSince)
	if b.directCost > 0 {
		b.direct.Observe(nanos(now-b.trackedSince), int64(b.directCost), nanos(min(length, forecastMemory)))
	}
	if now-b.lastDemandAt >= horizon {
		return v
	}
	v.expect = max(b.direct.PerWindow(nanos(length)), v.claimed.expect, e.Expect)
	if !v.ended && root-w.Start < refreshInterval { // Most holders have not sent a request in this window yet.
		v.expect = max(v.expect, e.PreviousExpect)
	}
	v.expect = min(v.expect, escrow.MaxCredits)
	v.rate = float64(v.expect) / float64(length)
	return v
}

// sumClaims drops the claims that are out of date, and returns the sum of the others. limit is the
// key's limit. If prefersHome is true, it also drops the claims of holders that a home serves as well.
func (b *budget) sumClaims(now clock.Millis, limit escrow.Credits, prefersHome bool) (sum claim) {
	for h, c := range b.claims {
		if now-c.at >= refreshInterval || (prefersHome && !c.isNeeded) {
			delete(b.claims, h)
			continue
		}
		sum.shortfall, sum.need = min(sum.shortfall+c.shortfall, limit), min(sum.need+c.need, limit)
		sum.expect = min(sum.expect+c.expect, escrow.MaxCredits)
	}
	return sum
}

// isIdle reports whether the region should return its free credits.
func (v *view) isIdle() bool {
	if v.IsPending() {
		return v.creditsToHold() == 0
	}
	return v.now-v.lastDemandAt >= horizon
}

// isBusy reports whether the key has enough demand for an escrow.
func (v *view) isBusy() bool {
	requests := busyRequests * max(1, v.typicalCost)
	hasDemand := 2*v.rate*float64(busyPeriod) >= requests || float64(v.claimed.shortfall) >= requests
	prefersHome := v.offer != nil || v.IsAtHome
	return hasDemand && !prefersHome
}

// creditsToHold returns how many free credits the region should have.
func (v *view) creditsToHold() escrow.Credits {
	if !v.isBusy() {
		return v.claimed.need
	}
	if v.draining {
		return max(v.claimed.shortfall, v.claimed.need)
	}
	if v.IsPending() {
		return v.pendingUnitsToHold()
	}
	mean := v.rate * float64(min(v.timeLeft, horizon))
	// The holders are assumed to have spent half of the credits that they have not reported yet.
	demand := mean + safetyDeviations*math.Sqrt(mean*v.typicalCost) - float64(v.Leased)/2
	hold := max(escrow.Credits(min(demand, float64(v.Limit))), v.claimed.shortfall)
	// A holder wants only what it has admitted itself, which includes checks that the region forwards
	// without an entry in its log.
	earned := max(v.forwarded+v.spent+v.previous-v.Leased, v.claimed.shortfall)
	return max(min(hold, earned), v.claimed.need)
}

// totalsToRequest returns the totals Need and Want for a lease request, or zeros if the region
// should not request credits now.
func (v *view) totalsToRequest() (need, want escrow.Credits) {
	hold := v.creditsToHold()
	more, needed := hold-v.Free, v.claimed.need-v.Free
	if isPaused := v.now < v.pausedUntil && !v.isPendingDue(); isPaused {
		return 0, 0
	}
	isWorthRequest := float64(more) >= 2*max(1, v.typicalCost) && (v.isLow(hold) || v.needsRefresh())
	if needed <= 0 && !isWorthRequest {
		return 0, 0
	}
	have := v.Holding.Unspent()
	if v.ended {
		have = 0
	}
	if needed > 0 {
		needed += have
	}
	r := v.Report()
	consumed := escrow.Holding{Allotment: escrow.Allotment{Used: r.Used, Returned: r.Returned}}
	if v.IsNeeded && have > 0 {
		needed = max(needed, 1) // This earns nothing more, but a parent that is a region learns that it must keep its escrow.
	}
	q := consumed.Request(needed, have+more)
	return q.Need, q.Want
}

// isLow reports whether the region's free credits have fallen so far below hold, or below what the
// parent was willing to grant, that the region should request more.
func (v *view) isLow(hold escrow.Credits) bool {
	if v.capped > 0 {
		return v.Free <= min(hold, v.capped)/2
	}
	return v.Free <= max(hold/2, min(hold-hold/4, escrow.Credits(v.rate*float64(3*v.roundTrip))))
}

// hasReturnToReport reports whether the region has returned credits that it has not reported, or has
// made other progress towards answering a recall.
func (v *view) hasReturnToReport() bool {
	reported := v.lastReport.In(v.Window)
	wasRefused := v.now < v.pausedUntil && v.lastReport == (escrow.Report{}) // See recordLeaseResponse.
	if v.ended || wasRefused {
		return false
	}
	return v.Returned != reported.Returned || (v.Recalled && v.Used != reported.Used)
}

// needsRefresh reports whether the region should send a lease request even if it wants no credits,
// to renew its lease after a change of the policies, to report its usage, or to learn that of others.
func (v *view) needsRefresh() bool {
	switch hasLease := !v.ended && v.Granted != 0; {
	case v.IsPending():
		return v.isPendingDue()
	case !hasLease || v.now < v.pausedUntil:
		return false
	case !v.Current && v.Holding.Unspent() > 0:
		return true
	}
	isInUse := v.lastDemandAt > v.askedAt && v.Holding.Unspent() > 0
	mayHaveNews := isInUse || v.HasUnreported(v.lastReport)
	return mayHaveNews && v.now-v.askedAt >= refreshInterval
}

// canForget reports whether the leader may forget the budget: the key is not busy, and the parent
// knows that the region has no unspent credits of it.
func (v *view) canForget() bool {
	if v.offer != nil || v.now-v.trackedSince < refreshInterval {
		return false
	}
	isSettled := v.Holding.Unspent() == 0 && !v.HasUnreported(v.lastReport)
	isOver := v.ended || (isSettled && !v.isBusy())
	return isOver && v.creditsToHold() == 0
}

// nextReview returns when the budget should be reviewed again if it has no new demand.
func (v *view) nextReview() clock.Millis {
	at := v.now + max(min(refreshInterval, v.timeLeft), 1)
	if v.IsPending() {
		at = max(min(v.now+refreshInterval/2, v.nextPendingRequest()), v.now+1)
	}
	for _, earlier := range []clock.Millis{v.pausedUntil, v.reportAt} {
		if earlier > v.now {
			at = min(at, earlier)
		}
	}
	return at
}
