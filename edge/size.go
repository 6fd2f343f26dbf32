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
	// firstStock is what a new key asks for beyond its need, or one part in firstShare of the limit if that is
	// more, up to firstMost. It is not known then whether the key will be used again.
	firstStock = 4
	firstShare = 1024
	firstMost  = 32
	// With a limit below fewCredits each credit that lies unused at one edge is seen as a denial at
	// another. So Check holds at most one part in limitShare of it.
	fewCredits = 64
	limitShare = 8
	// Unless credits are scarce, the idle keys of all edges together may keep one part in trifleShare of what is
	// left of a budget, for one part in trifleTime of what is left of the window.
	trifleShare = 128
	trifleTime  = 8
	// In windows that are so many times as long as Patience, a key asks again while it has credits for
	// an election, unless they are scarce.
	electionShare = 8
	// longestPatience is the most that an exchange may wait for others. Requests that come meanwhile
	// wait for it, too, since there is one at a time.
	longestPatience = 20 * clock.NanosPerMilli
	// If so many new keys came during one exchange, the next one may wait for floodPatience, although
	// requests wait for it. Otherwise a flood of new keys makes the cluster write entries as fast as it can.
	floodKeys     = 2
	floodPatience = 2 * clock.NanosPerMilli
)

// memory returns how far the forecast of a key looks back and ahead.
func (e *Edge) memory(k *Key) clock.Nanos { return min(k.length, clock.Nanos(e.cfg.Horizon)) }

// learn tells the forecast of a key how many credits were spent or refused until now. Before the first
// answer it is not known how far to look back.
func (e *Edge) learn(k *Key, now clock.Nanos) {
	e.tally(k)
	if k.length > 0 {
		k.forecast.Observe(now, k.taken+k.refused.Load(), e.memory(k))
	}
}

// stock returns how many credits a key should hold beyond those that requests wait for.
func (e *Edge) stock(k *Key, now clock.Nanos) escrow.Credits {
	limit := escrow.Credits(k.limiter.limit.Load())
	if k.length == 0 {
		return min(max(firstStock, min(limit/firstShare, firstMost)), limit/limitShare)
	}
	n := k.forecast.Stock(k.caution(), k.rest(now), e.memory(k))
	if limit < fewCredits {
		n = min(n, limit/limitShare)
	}
	// Nobody misses so few, so they may be for a whole lease.
	n = max(n, min(escrow.Credits(k.forecast.ExpectedIn(k.ttl)), k.trifle/2))
	return max(n, e.reserve(k, now))
}

// caution returns the safety factor at which a key holds credits. Requests that never wait need at least
// what is expected.
func (k *Key) caution() float64 {
	if k.local.Load() {
		return max(k.factor, 0)
	}
	return k.factor
}

// reserve returns how many credits an unused key holds on: one if its requests never wait, unless
// credits are scarce and it will hardly need it.
func (e *Edge) reserve(k *Key, now clock.Nanos) escrow.Credits {
	if !k.local.Load() {
		return 0
	}
	if k.factor > forecast.Scarce {
		return 1
	}
	if mean, _ := k.forecast.Forecast(k.rest(now), e.memory(k)); mean < 0.5 {
		return 0
	}
	return 1
}

// rideMark returns with how many credits left a key asks for more if an exchange is made anyway: a
// quarter. So keys that are due soon are asked about together.
func (e *Edge) rideMark(k *Key, left, elsewhere escrow.Credits) int64 {
	if left <= 0 || elsewhere <= 0 || k.limiter.batch.Load() != nil {
		return -1
	}
	return int64(left / 4)
}

// refillAt sets with how many credits left more is asked for, see Key.low and Key.rides.
func (k *Key) refillAt(low, rides int64) {
	update(&k.low, low)
	update(&k.rides, rides)
}

// patience returns how long the answer to an ask may take longer than it must, so that the cluster can put
// exchanges of several edges into one entry: see ExchangeRequest.patience_ms. It is 0 if a request waits.
func (e *Edge) patience(k *Key, held escrow.Credits, now clock.Nanos) clock.Nanos {
	if k.urgent || held == 0 || e.retiring {
		return 0
	}
	return min(k.forecast.TimeToSpend(held, 2*longestPatience)/2, k.rest(now)/quietShare)
}

// outlasts reports whether windows of a key are long enough to hold credits for an election.
func (e *Edge) outlasts(k *Key) bool { return k.length >= electionShare*clock.Nanos(e.cfg.Patience) }

// lowWater returns with how many credits left a key asks for more: so many that they last until the
// answer, or longer if there are plenty. It is -1 for never, if nothing is held, or if elsewhere is 0:
// then nothing more can be granted.
func (e *Edge) lowWater(k *Key, left, elsewhere escrow.Credits) int64 {
	if left <= 0 || elsewhere <= 0 {
		return -1
	}
	deviations := 1.0
	if k.local.Load() {
		deviations = 2
	}
	low := min(k.forecast.ReorderPoint(e.rtt, deviations), left/2)
	if k.factor > 0 && e.outlasts(k) {
		low = max(low, min(k.forecast.ReorderPoint(clock.Nanos(e.cfg.Patience), 0), left/4))
	}
	if low == 0 && !k.local.Load() {
		return -1 // a request that finds nothing waits
	}
	return int64(low)
}
