package edge

import (
	"cmp"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// The size of a lease affects only efficiency, never the limit. Large leases save exchanges, and small
// leases cause fewer recalls. Within what a key has earned, the size comes from a forecast of its own
// demand, and from the demand of all edges that the cluster reports. See package forecast.
const (
	// A key requests its first lease of a window once it has earned minEarnedRequests typical requests.
	// A shorter burst, such as one page load, costs fewer messages as strict checks.
	minEarnedRequests = 8
	// A key that serves TryAllow declares up to nonBlockingRequests typical requests as needed, so that
	// it also gets credits of a budget that is otherwise too small to be leased. In a long window it
	// declares only one, because needed credits are exempt from the bound on unreported credits.
	nonBlockingRequests = 16
	// failoverTime is how long a cluster with default timeouts needs to replace a silent leader. In a
	// window of at least longWindow, a key refills while its credits can still outlast that time,
	// unless credits are scarce.
	failoverTime = clock.Nanos(1500 * time.Millisecond)
	longWindow   = 8 * failoverTime
	// maxLinger is the longest time for which the leader may delay an exchange in order to commit it
	// together with others. A key accepts at most 1/lingerDivisor of the rest of its window.
	maxLinger     = 20 * clock.NanosPerMilli
	lingerDivisor = 32
	// After a lease request that got no credits, a key requests none for a time that doubles from
	// minLeaseBackoff to maxLeaseBackoff. Its requests are strict checks meanwhile.
	minLeaseBackoff = 5 * clock.NanosPerMilli
	maxLeaseBackoff = clock.Nanos(time.Second)
	// In a long window, the backoff doubles up to maxLongLeaseBackoff, because other holders may occupy
	// the bound on unreported credits for minutes.
	maxLongLeaseBackoff = 8 * maxLeaseBackoff
)

// horizon returns how far the forecast of k looks back and ahead: Config.Horizon, or the window
// length if that is shorter.
func (e *Edge) horizon(k *Key) clock.Nanos {
	if k.windowLen == 0 {
		return clock.Nanos(e.cfg.Horizon)
	}
	return min(k.windowLen, clock.Nanos(e.cfg.Horizon))
}

// updateForecast feeds the units that were admitted for k so far into its forecast. Refused requests
// are not demand.
func (e *Edge) updateForecast(k *Key, now clock.Nanos) {
	e.tally(k)
	k.forecast.Observe(now, k.totalAdmitted, e.horizon(k))
}

// leaseSize returns how many credits k should hold after its next lease request, given that it holds
// held. need is the part of want that is exempt from the cluster's caps. Both are 0 if k should request
// no credits. Call updateForecast first.
func (e *Edge) leaseSize(k *Key, held escrow.Credits, now clock.Nanos) (need, want escrow.Credits) {
	idle := k.isIdle(now)
	if e.closing || k.limiter.strict.Load() {
		return 0, 0
	}
	if isUnused := idle && !k.prefetchesWhileIdle(); isUnused || k.isBackingOff(now) || k.isContended(now) {
		return 0, 0
	}
	cost, missed := k.typicalCost(), escrow.Credits(k.missed.Load())
	if b := e.batchFor(k, now); b != nil {
		l := k.lease.Load()
		refillsSlowly := k.refills && k.hasLongWindow()
		switch size := max(escrow.Credits(b.Size), missed); {
		case size < cost || int64(held) > max(b.LowWater, int64(max(cost, missed))-1):
			return 0, 0
		case refillsSlowly && l != nil && k.estimateRemaining(l) > int64(held+size+escrow.FloorRequests*cost):
			return held + size, held + size // A batch is exempt from the bound on unreported credits.
		case k.refills && !k.nonBlocking.Load(): // The caps apply, so that a small burst stays strict.
			return 0, held + max(size, escrow.MinLeaseRequests*cost)
		default:
			return held + size, held + size
		}
	}
	earned := k.earned(now)
	if k.nonBlocking.Load() {
		// Callers that cannot wait need at least the expected demand, and at least one request.
		stock := min(max(cost, k.forecast.Stock(max(k.safetyFactor, 0), k.windowLeft(now), e.horizon(k))), earned)
		if idle {
			stock = min(stock, cost)
		}
		wasUsedInEndedWindow := now >= k.windowEndAt && k.activeAt >= k.windowEndAt-k.windowLen
		if missed == 0 && wasUsedInEndedWindow {
			stock = max(stock, cost) // Otherwise a key with one request in each window would never admit any.
		}
		need, want = missed+min(stock, nonBlockingRequests*cost), missed+stock
		if k.hasLongWindow() {
			need = min(need, max(missed, cost))
		}
		if want <= held {
			return 0, 0
		}
		return need, want
	}
	want = min(k.forecast.Stock(k.safetyFactor, k.windowLeft(now), e.horizon(k)), earned)
	mayHaveLease := k.pinned || int64(earned/cost) >= e.requestsToEarnLease() // A pinned key already has its place in the table.
	if want-held < escrow.MinLeaseRequests*cost || !mayHaveLease {
		return 0, 0
	}
	return 0, want
}

// requestsToEarnLease returns how many requests a key must have served before its first lease. A key
// that has had a lease cannot be evicted until its window ends. The number therefore grows as such
// keys fill the table, which leaves room for busier keys.
func (e *Edge) requestsToEarnLease() int64 {
	return minEarnedRequests * int64(e.cfg.MaxKeys) / int64(max(1, e.cfg.MaxKeys-e.pinnedKeys))
}

// hasLongWindow reports whether the cluster bounds the unreported credits of k. It assumes so while the
// length of the window is unknown.
func (k *Key) hasLongWindow() bool {
	if k.lease.Load() == nil {
		return escrow.IsLong(k.limiter.period())
	}
	s := k.status.Load()
	return escrow.IsLong(cmp.Or(s.refillTime, s.windowLen))
}

// period returns the refill time of the limiter's policy, or the length of its fixed windows. It is 0 for calendar
// windows, and before the limiter's first strict check.
func (l *Limiter) period() clock.Millis {
	return clock.Millis(cmp.Or(l.refillMillis.Load(), l.windowMillis.Load()))
}

// backOffLeases makes k request no credits for a while, but for at most longest, and not beyond the end of its window.
func (e *Edge) backOffLeases(k *Key, now, longest clock.Nanos) {
	k.leaseBackoff = min(max(2*k.leaseBackoff, minLeaseBackoff, e.rtt), longest)
	until := now + k.leaseBackoff/2 + clock.Nanos(e.randN(int64(k.leaseBackoff/2)))
	if now < k.earnings.endAt {
		until = min(until, k.earnings.endAt)
	}
	k.leaseAfter.Store(int64(until))
}

// setRefillMarks sets when k requests more credits, given that it holds left. If refill is false, it
// disables the marks.
//
// Without a Batch, the low-water mark covers the demand during two round trips or, in a long window
// with plentiful credits, during a leader election. The piggyback mark is a quarter of left, so that
// keys that will soon need a refill share one exchange.
func (e *Edge) setRefillMarks(k *Key, left escrow.Credits, refill bool) {
	low, piggyback := int64(-1), int64(-1)
	switch b := k.limiter.batch.Load(); {
	case !refill || left <= 0:
	case b != nil:
		low = min(b.LowWater, int64(left)-1)
		piggyback = low
	default:
		mark := min(max(k.forecast.ReorderPoint(2*e.rtt, 3), k.typicalCost()), left/2)
		if k.safetyFactor > 0 && k.windowLen >= longWindow {
			mark = max(mark, min(k.forecast.ReorderPoint(failoverTime, 0), left/4))
		}
		low, piggyback = int64(mark), int64(max(mark, left/4))
	}
	storeIfChanged(&k.lowWater, low)
	storeIfChanged(&k.piggybackMark, piggyback)
}

// lingerFor returns how long the leader may delay k's lease request, in order to put the exchanges
// of several edges into one log entry. See ExchangeRequest.linger_ms.
func (e *Edge) lingerFor(k *Key, now clock.Nanos) clock.Nanos {
	held := k.currentCredits(now)
	if k.urgent || held == 0 || e.closing {
		return 0
	}
	return min(k.forecast.TimeToSpend(held, 4*maxLinger)/4, k.windowLeft(now)/lingerDivisor, k.reportSlack(now))
}
