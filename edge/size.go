package edge

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
)

// How much an edge asks for has no effect on the limit. Large asks save exchanges, and small ones
// leave fewer credits unused. What a key should hold is forecast from the demand of its requests
// and, by its owner's answers, of all edges: see package forecast.
const (
	// initialPrefetch is what a new key asks for beyond its need, or one part in initialPrefetchDivisor of the limit if that is
	// more, up to maxInitialPrefetch. It is not known then whether the key will be used again.
	initialPrefetch        = 4
	initialPrefetchDivisor = 1024
	maxInitialPrefetch     = 32
	// With a limit below smallLimit each credit that lies unused at one edge is seen as a denial at
	// another. So Check holds at most one part in smallLimitDivisor of it.
	smallLimit        = 64
	smallLimitDivisor = 8
	// Unless credits are scarce, the idle keys of all edges together may keep one part in negligibleDivisor of what is
	// left of a budget, for one part in negligibleTimeDivisor of what is left of the window.
	negligibleDivisor     = 128
	negligibleTimeDivisor = 8
	// In windows that are so many times as long as Patience, a key asks again while it has credits for
	// an election, unless they are scarce.
	longWindowFactor = 8
	// maxLinger is the most that an exchange may wait for others. Requests that come meanwhile
	// wait for it, too, since there is one at a time.
	maxLinger = 20 * clock.NanosPerMilli
	// If so many new keys came during one exchange, the next one may wait for floodLinger, although
	// requests wait for it. Otherwise a flood of new keys makes the cluster write entries as fast as it can.
	floodKeys   = 2
	floodLinger = 2 * clock.NanosPerMilli
)

// horizon returns how far the forecast of a key looks back and ahead.
func (e *Edge) horizon(k *Key) clock.Nanos { return min(k.windowLen, clock.Nanos(e.cfg.Horizon)) }

// updateForecast tells the forecast of a key how many credits were spent or refused until now. Before the first
// answer it is not known how far to look back.
func (e *Edge) updateForecast(k *Key, now clock.Nanos) {
	e.tally(k)
	if k.windowLen > 0 {
		k.forecast.Observe(now, k.totalAdmitted+k.deniedCredits.Load(), e.horizon(k))
	}
}

// targetStock returns how many credits a key should hold beyond those that requests wait for.
func (e *Edge) targetStock(k *Key, now clock.Nanos) escrow.Credits {
	limit := escrow.Credits(k.limiter.limit.Load())
	if k.windowLen == 0 {
		return min(max(initialPrefetch, min(limit/initialPrefetchDivisor, maxInitialPrefetch)), limit/smallLimitDivisor)
	}
	n := k.forecast.Stock(k.stockFactor(), k.windowLeft(now), e.horizon(k))
	if limit < smallLimit {
		n = min(n, limit/smallLimitDivisor)
	}
	// Nobody misses so few, so they may be for a whole lease.
	n = max(n, min(escrow.Credits(k.forecast.ExpectedIn(k.ttl)), k.negligible/2))
	return max(n, e.idleMinimum(k, now))
}

// stockFactor returns the safety factor at which a key holds credits. Requests that never wait need at least
// what is expected.
func (k *Key) stockFactor() float64 {
	if k.nonBlocking.Load() {
		return max(k.safetyFactor, 0)
	}
	return k.safetyFactor
}

// idleMinimum returns how many credits an unused key holds on: one if its requests never wait, unless
// credits are scarce and it will hardly need it.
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

// piggybackMark returns with how many credits left a key asks for more if an exchange is made anyway: a
// quarter. So keys that are due soon are asked about together.
func (e *Edge) piggybackMark(k *Key, left, grantable escrow.Credits) int64 {
	if left <= 0 || grantable <= 0 || k.limiter.batch.Load() != nil {
		return -1
	}
	return int64(left / 4)
}

// setRefillMarks sets with how many credits left more is asked for, see Key.lowWater and Key.piggybackMark.
func (k *Key) setRefillMarks(low, piggyback int64) {
	storeIfChanged(&k.lowWater, low)
	storeIfChanged(&k.piggybackMark, piggyback)
}

// lingerFor returns how long the answer to an ask may take longer than it must, so that the cluster can put
// exchanges of several edges into one entry: see ExchangeRequest.linger_ms. It is 0 if a request waits.
func (e *Edge) lingerFor(k *Key, held escrow.Credits, now clock.Nanos) clock.Nanos {
	if k.urgent || held == 0 || e.closing {
		return 0
	}
	return min(k.forecast.TimeToSpend(held, 2*maxLinger)/2, k.windowLeft(now)/denyCacheDivisor)
}

// hasLongWindow reports whether windows of a key are long enough to hold credits for an election.
func (e *Edge) hasLongWindow(k *Key) bool {
	return k.windowLen >= longWindowFactor*clock.Nanos(e.cfg.UnavailableAfter)
}

// lowWater returns with how many credits left a key asks for more: so many that they last until the
// answer, or longer if there are plenty. It is -1 for never, if nothing is held, or if elsewhere is 0:
// then nothing more can be granted.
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
		return -1 // a request that finds nothing waits
	}
	return int64(low)
}
