package strategy

import "math"

// A Consumption is the result of counting a cost that may already be spent, or of a
// check without a cost.
type Consumption struct {
	// Decision.Allowed reports whether the cost was within the limit. With a cost of 0
	// it reports whether at least one unit is left.
	Decision
	// Balance is the limit of the window minus everything that was charged or leased. It is
	// negative if the key is in debt. Leased is the number of leased credits that may be unspent,
	// which bounds how far Balance can still rise. Both are 0 for a policy that does not use a
	// ledger.
	Balance, Leased int64
	// Err is not nil if there is no decision for this key.
	Err error
}

// maxDebtTime returns the longest time, in ms, for which a debt blocks a key under a strategy with
// the given Window. Without a bound, one absurdly large cost would block the key, and keep its
// state in memory, forever.
func maxDebtTime(window float64) float64 {
	const hour = 3_600_000
	return max(window, hour)
}

func (g *gcra) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	t, tat := float64(now), g.arrival(s, now)
	next := max(tat+float64(g.t*cost), math.Nextafter(tat, math.Inf(1)))
	next = max(tat, min(next, t+g.tau+maxDebtTime(g.period)))
	*s = State{kind: kindGCRA, a: next, expiresAt: now + max(1, ceil(next-t))}
}

func (b *tokenBucket) Consume(s *State, now int64, cost float64) {
	tokens, at := b.tokens(s, clampInstant(now))
	deepest := min(float64(b.r*maxDebtTime(b.Window())), MaxNumber)
	tokens = max(tokens-cost, -deepest)
	*s = State{kind: kindBucket, a: tokens, b: at, expiresAt: int64(at) + max(b.ttl, ceil((b.capacity-tokens)/b.r))}
}

func (l *shaper) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	t := float64(now)
	empty := t + l.queueDelay(s, now)
	next := max(empty+float64(l.bucket.t*cost), math.Nextafter(empty, math.Inf(1)))
	next = max(empty, min(next, t+l.bucket.maxQueue+maxDebtTime(l.Window())))
	*s = State{kind: kindLeaky, a: next, expiresAt: max(now+1, ceil(next))}
}

func (w *window) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	start, end, count := w.read(s, now)
	*s = State{kind: kindWindow, a: start, b: min(count+cost, MaxNumber), expiresAt: max(now+1, ceil(end))}
}

func (r *ring) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	v := r.read(s, now)
	if counted := min(cost, MaxNumber-v.full-v.old); counted > 0 {
		r.take(s, &v, s.isLive(kindRing, now), counted)
	}
}

func (l *windowLog) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	v := l.read(s, now)
	if float64(len(v.items)) > l.limit {
		// The newer entries alone fill the limit, so the oldest entry no longer affects any
		// decision.
		v.expired++
	}
	if counted := min(math.Ceil(cost), MaxNumber-v.n); counted > 0 {
		l.take(s, &v, s.isLive(kindLog, now), uint64(counted))
	}
}
