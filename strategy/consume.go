package strategy

import "math"

// A Consumption is the result of counting a cost that may already be spent, or of a
// check without a cost.
type Consumption struct {
	// Decision.Allowed reports whether the cost was within the limit. With a cost of 0
	// it reports whether at least one unit is left.
	Decision
	// Balance is the limit of the window minus everything that was charged or leased. It
	// is negative if the key is in debt. Leased is the number of leased credits that may
	// be unspent, and so the most by which Balance can still rise. Both are 0 for a policy
	// that does not count on a ledger.
	Balance, Leased int64
	// Err is not nil if there is no decision for this key.
	Err error
}

// longestDebt returns the longest time, in ms, for which a debt blocks a key under a
// strategy with this Window. Without a bound, one absurd cost would block the key, and
// keep its state in memory, forever.
func longestDebt(window float64) float64 {
	const hour = 3_600_000
	return max(window, hour)
}

func (g *gcra) Consume(s *State, now int64, cost float64) {
	now = instant(now)
	t, tat := float64(now), g.arrival(s, now)
	next := max(tat+float64(g.t*cost), math.Nextafter(tat, math.Inf(1)))
	next = max(tat, min(next, t+g.tau+longestDebt(g.period)))
	*s = State{kind: kindGCRA, a: next, exp: now + max(1, ceil(next-t))}
}

func (b *tokenBucket) Consume(s *State, now int64, cost float64) {
	tokens, at := b.tokens(s, instant(now))
	deepest := min(float64(b.r*longestDebt(b.Window())), MaxNumber)
	tokens = max(tokens-cost, -deepest)
	*s = State{kind: kindBucket, a: tokens, b: at, exp: int64(at) + max(b.ttl, ceil((b.capacity-tokens)/b.r))}
}

func (l *shaper) Consume(s *State, now int64, cost float64) {
	now = instant(now)
	t := float64(now)
	empty := t + l.queue(s, now)
	next := max(empty+float64(l.bucket.t*cost), math.Nextafter(empty, math.Inf(1)))
	next = max(empty, min(next, t+l.bucket.maxQueue+longestDebt(l.Window())))
	*s = State{kind: kindLeaky, a: next, exp: max(now+1, ceil(next))}
}

func (w *window) Consume(s *State, now int64, cost float64) {
	now = instant(now)
	start, end, count := w.read(s, now)
	*s = State{kind: kindWindow, a: start, b: min(count+cost, MaxNumber), exp: max(now+1, ceil(end))}
}

func (r *ring) Consume(s *State, now int64, cost float64) {
	now = instant(now)
	v := r.read(s, now)
	if counted := min(cost, MaxNumber-v.full-v.old); counted > 0 {
		r.take(s, &v, s.live(kindRing, now), counted)
	}
}

func (l *stamps) Consume(s *State, now int64, cost float64) {
	now = instant(now)
	v := l.read(s, now)
	if float64(len(v.kept)) > l.limit {
		v.gone++ // The newer items alone fill the limit, so the oldest one decides nothing.
	}
	if counted := min(math.Ceil(cost), MaxNumber-v.n); counted > 0 {
		l.take(s, &v, s.live(kindLog, now), uint64(counted))
	}
}
