package federation

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// This file has the rules for a strategy without fixed windows, whose credits are pending units;
// see docs/decisions/pending-units.md.
//
//   - Every spent credit delays the refill until it is reported, so reports do not wait for
//     earlier replies.
//   - No heartbeat renews the lease, and the parent charges the credits of a lease that expires. So
//     the region renews the lease for as long as it has unspent credits, and returns those that it
//     does not need.
//   - The region holds credits for a few round trips, and none unless the key has that many to
//     spare.

const (
	// pendingRoundTrips is for how many round trips of expected demand a region holds pending
	// units. minPendingHorizon is the lower bound on that time in ms, unless the strategy refills
	// faster.
	pendingRoundTrips              = 4
	minPendingHorizon clock.Millis = 500
	// renewalsPerTTL is how often a region renews a lease of pending units within its TTL.
	renewalsPerTTL = 4
	// forgottenTermPause is for how many ms a region does not request a key after it has refused a
	// term that it may have forgotten. The term expires at the parent in that time.
	forgottenTermPause = 2 * escrow.MaxPendingLease
)

// pendingHorizon returns for how many ms of expected demand the region holds pending units.
func (v *view) pendingHorizon() clock.Millis {
	return max(pendingRoundTrips*v.roundTrip, min(v.RefillTime, minPendingHorizon))
}

// hasSpareUnits reports whether the key has enough units left to make an escrow worthwhile: the
// floor, plus the demand of all holders for several round trips. The parent leases at most half of
// those units, so a smaller escrow would be spent before the next grant arrives, and would only
// cause recalls. If the region already has credits, the demand of half as many round trips is
// enough.
func (v *view) hasSpareUnits() bool {
	remaining, trips := v.Limit, float64(pendingRoundTrips)
	if v.Window != (escrow.Window{}) {
		remaining = v.Obtainable - v.Spent
	}
	if v.Holding.Unspent() > 0 {
		trips /= 2
	}
	rate := max(v.rate, float64(v.AllHolders.Demand)/float64(v.RefillTime))
	return float64(remaining) > escrow.FloorRequests*max(1, v.typicalCost)+trips*rate*float64(v.roundTrip)
}

// pendingUnitsToHold implements creditsToHold for a busy key. All demand comes from holders, which
// ask for no more than they have earned.
func (v *view) pendingUnitsToHold() escrow.Credits {
	if !v.hasSpareUnits() {
		return v.claimed.need
	}
	mean := v.rate * float64(v.timeLeft)
	demand := min(mean+safetyDeviations*math.Sqrt(mean*v.typicalCost), float64(v.Limit))
	return max(escrow.Credits(demand), v.claimed.shortfall, v.claimed.need)
}

// nextPendingRequest returns when the region must send a lease request even if it wants no credits:
// to report its usage, to renew its lease, or to learn whether a busy key has units to spare again.
// It returns clock.MaxInstant if there is no such reason.
func (v *view) nextPendingRequest() clock.Millis {
	var interval clock.Millis
	switch unspent := v.Holding.Unspent() > 0; {
	case v.HasUnreported(v.lastReport):
		interval = v.HolderReportDelay()
		if v.LeaseLength > 0 {
			interval = min(interval, v.LeaseLength/renewalsPerTTL)
		}
	case unspent && (v.Recalled || !v.Current):
		interval = max(shortagePause, v.roundTrip)
	case unspent:
		interval = v.LeaseLength / renewalsPerTTL
	case v.isBusy():
		interval = refreshInterval
	default:
		return clock.MaxInstant
	}
	at := v.askedAt + max(interval, minRequestInterval)
	if v.lastReport == (escrow.Report{}) { // The parent may have responded with an error.
		at = max(at, v.pausedUntil)
	}
	return at
}

// isPendingDue reports whether the credits are pending units and the time of nextPendingRequest has
// come. Such a request is sent even while another one is in flight, and asks for credits too: it
// carries totals, so no credit is granted twice.
func (v *view) isPendingDue() bool { return v.IsPending() && v.now >= v.nextPendingRequest() }
