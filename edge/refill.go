package edge

import (
	"math/bits"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A strategy that refills, such as gcra, has no fixed windows. Its leases use the same exchanges
// and totals as those of windows, and this file has the differences; see
// docs/decisions/pending-units.md.
//
//   - The lease's window is this edge's own term, whose end moves with every response. The refill time takes
//     the place of the window's length in earnings and forecasts.
//   - A spent credit delays the refill until the edge reports it, so the loop polls the lease's totals.
//   - The cluster charges the credits of an expired lease, so a key either renews or returns them.

const (
	// maxRefillIdle is how long a key may be unused before it returns credits that would be charged.
	maxRefillIdle = clock.Nanos(escrow.MaxPendingLease) * clock.NanosPerMilli / 4
	// maxNonBlockingIdle is the same for a key that serves TryAllow, which denies requests without credits.
	maxNonBlockingIdle = clock.Nanos(2 * time.Minute)
)

// idleAfter returns how long k must be unused to count as idle.
func (k *Key) idleAfter() clock.Nanos {
	switch idle := k.limiter.idleAfter(); {
	case !k.refills:
		return idle
	case k.nonBlocking.Load():
		return max(idle, min(2*k.windowLen, maxNonBlockingIdle))
	default:
		return min(idle, maxRefillIdle)
	}
}

// isPending reports whether the cluster, by the latest acknowledged report, counts credits of the key's
// lease l as pending units.
func (k *Key) isPending(l *escrow.Lease) bool {
	acked := k.acked.In(l.Window())
	return k.reportWithin > 0 && l.Totals().Granted > acked.Used+acked.Returned
}

// nextReportAt returns when the loop looks for spent credits of k to report, on the edge's clock. It is
// shortly before k.reportBy, at an instant that many keys and edges share.
func (e *Edge) nextReportAt(k *Key) clock.Nanos {
	step := clock.Nanos(clock.NanosPerMilli) << bits.Len64(uint64(k.reportWithin/clock.NanosPerMilli/4))
	return e.grid.alignDown(k.reportBy, step)
}

// reportSlack returns for how long a lease request of k can still be delayed at now without making its
// report late.
func (k *Key) reportSlack(now clock.Nanos) clock.Nanos {
	if k.reportWithin == 0 {
		return never
	}
	return max(0, k.reportBy-now)
}

// timeToRefill returns about how long the strategy takes to give back n units, rounded up to whole
// milliseconds. It is 0 for a fixed window.
func (s *keyStatus) timeToRefill(n int64) clock.Nanos {
	if s.refillTime == 0 || n <= 0 {
		return 0
	}
	part := min(1, float64(n)/float64(max(1, s.limit)))
	return clock.Nanos(part*float64(s.refillTime)+0.999) * clock.NanosPerMilli
}

// recheckAfter returns how long after the lease response a key may ask again for n credits, if the
// response showed that fewer were left.
func (s *keyStatus) recheckAfter(n int64) clock.Nanos {
	if s.refillTime == 0 {
		return maxCacheAge
	}
	return min(max(s.timeToRefill(n), clock.Nanos(escrow.MinReportDelay)*clock.NanosPerMilli), maxCacheAge)
}
