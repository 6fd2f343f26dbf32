package edge

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
)

// The size of lease requests affects only efficiency, never the limit. Large leases save exchanges,
// and small leases leave fewer credits unused. A key's target is computed from a forecast of its
// own demand, and from the demand of all edges that the cluster reports. See package forecast.
const (
	// A new key, which may never be used again, prefetches initialPrefetch credits beyond its need.
	// If 1/initialPrefetchDivisor of the limit is more, it prefetches that many, up to
	// maxInitialPrefetch. It prefetches nothing while the limit is unknown.
	initialPrefetch        = 4
	initialPrefetchDivisor = 1024
	maxInitialPrefetch     = 32
	// With a limit below smallLimit, each credit that is unused at one edge causes a visible denial
	// at another. A key then prefetches at most 1/smallLimitDivisor of the limit.
	smallLimit        = 64
	smallLimitDivisor = 8
	// Unless credits are scarce, the idle keys of all edges together may keep 1/negligibleDivisor
	// of the remaining budget, for 1/negligibleTimeDivisor of the rest of the window.
	negligibleDivisor     = 128
	negligibleTimeDivisor = 8
	// A window counts as long if it lasts at least longWindowFactor times Config.UnavailableAfter.
	// In a long window a key refills while it still has enough credits to outlast a leader
	// election, unless credits are scarce.
	longWindowFactor = 8
	// maxLinger is the longest time for which the leader may delay an exchange in order to commit
	// it together with others. The edge has only one exchange in flight, so requests that need
	// credits in the meantime are delayed too.
	maxLinger = 20 * clock.NanosPerMilli
	// If an exchange has at least minNewKeysToLinger keys without a lease, and starts less than
	// newKeysLinger after the previous response, the leader may delay it by newKeysLinger even
	// though callers are waiting. Otherwise a steady stream of new keys would make the cluster
	// write log entries as fast as it can.
	minNewKeysToLinger = 2
	newKeysLinger      = 2 * clock.NanosPerMilli
)

// horizon returns how far the forecast of k looks back and ahead: Config.Horizon, or the window
// length if that is shorter.
func (e *Edge) horizon(k *Key) clock.Nanos { return min(k.windowLen, clock.Nanos(e.cfg.Horizon)) }

// updateForecast feeds the credits that requests for k have spent or were denied so far into k's
// forecast. It skips the forecast before the first response, when the window length and thus the
// horizon are unknown.
func (e *Edge) updateForecast(k *Key, now clock.Nanos) {
	e.tally(k)
	if k.windowLen > 0 {
		k.forecast.Observe(now, k.totalAdmitted+k.deniedCredits.Load(), e.horizon(k))
	}
}

// targetStock returns the stock that k should have: the credits that it holds for future requests,
// in addition to those that waiting callers need.
func (e *Edge) targetStock(k *Key, now clock.Nanos) escrow.Credits {
	limit := escrow.Credits(k.limiter.limit.Load())
	if k.windowLen == 0 {
		return min(max(initialPrefetch, min(limit/initialPrefetchDivisor, maxInitialPrefetch)), limit/smallLimitDivisor)
	}
	n := k.forecast.Stock(k.stockFactor(), k.windowLeft(now), e.horizon(k))
	if limit < smallLimit {
		n = min(n, limit/smallLimitDivisor)
	}
	// A negligible number of credits does not affect other edges, so up to that number the key may
	// hold enough for a whole lease TTL.
	n = max(n, min(escrow.Credits(k.forecast.ExpectedIn(k.ttl)), k.negligible/2))
	return max(n, e.idleMinimum(k, now))
}

// stockFactor returns the safety factor for sizing k's stock. For a key that serves TryAllow it is
// at least 0, because callers that cannot wait need at least the expected demand in stock.
func (k *Key) stockFactor() float64 {
	if k.nonBlocking.Load() {
		return max(k.safetyFactor, 0)
	}
	return k.safetyFactor
}

// idleMinimum returns how many credits k keeps while it is idle. A key that serves TryAllow keeps
// one, unless credits are scarce and the key is unlikely to need it. Other keys keep none.
func (e *Edge) idleMinimum(k *Key, now clock.Nanos) escrow.Credits {
	if !k.nonBlocking.Load() {
		return 0
	}
	if k.safetyFactor > forecast.Scarce {
		return 1
	}
	if mean, _ := k.forecast.Forecast(k.windowLeft(now), e.horizon(k)); mean < 0.5 {
		return 0
	}
	return 1
}

// piggybackMark returns the number of remaining credits at which k joins an exchange that is sent
// for other keys, or -1 for never. The mark is a quarter of left, the credits that k holds now, so
// that keys that will soon need a refill share one exchange. grantable is the number of credits
// that the cluster can still grant.
func (e *Edge) piggybackMark(k *Key, left, grantable escrow.Credits) int64 {
	if left <= 0 || grantable <= 0 || k.limiter.batch.Load() != nil {
		return -1
	}
	return int64(left / 4)
}

// setRefillMarks sets Key.lowWater and Key.piggybackMark. A value of -1 disables a mark.
func (k *Key) setRefillMarks(low, piggyback int64) {
	storeIfChanged(&k.lowWater, low)
	storeIfChanged(&k.piggybackMark, piggyback)
}

// lingerFor returns how long the leader may delay k's lease request, in order to put the exchanges
// of several edges into one log entry. See ExchangeRequest.linger_ms. It returns 0 if the lease
// request is urgent, k holds no credits, or the edge is closing.
func (e *Edge) lingerFor(k *Key, held escrow.Credits, now clock.Nanos) clock.Nanos {
	if k.urgent || held == 0 || e.closing {
		return 0
	}
	return min(k.forecast.TimeToSpend(held, 2*maxLinger)/2, k.windowLeft(now)/denyCacheDivisor)
}

// hasLongWindow reports whether k's window is long enough for k to hold spare credits that outlast
// a leader election.
func (e *Edge) hasLongWindow(k *Key) bool {
	return k.windowLen >= longWindowFactor*clock.Nanos(e.cfg.UnavailableAfter)
}

// lowWater returns the number of remaining credits at which k requests more. The mark covers the
// expected demand during one round trip or, in a long window with plentiful credits, during a
// leader election. It is at most half of left, the credits that k holds now. The result is -1,
// which disables refills, if k holds no credits, the cluster has none to grant (grantable), or the
// mark would be 0 for a key that does not serve TryAllow.
func (e *Edge) lowWater(k *Key, left, grantable escrow.Credits) int64 {
	if left <= 0 || grantable <= 0 {
		return -1
	}
	deviations := 1.0
	if k.nonBlocking.Load() {
		deviations = 2
	}
	low := min(k.forecast.ReorderPoint(e.rtt, deviations), left/2)
	if k.safetyFactor > 0 && e.hasLongWindow(k) {
		low = max(low, min(k.forecast.ReorderPoint(clock.Nanos(e.cfg.UnavailableAfter), 0), left/4))
	}
	if low == 0 && !k.nonBlocking.Load() {
		return -1 // Demand is too low to prefetch. A request that finds no credits waits for an exchange.
	}
	return int64(low)
}
