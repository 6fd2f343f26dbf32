package strategy

import "math"

// maxDebtTime returns the longest time, in ms, for which a debt blocks a key under a strategy with
// the given Window. Without a bound, one absurdly large cost would block the key, and keep its
// state in memory, forever.
func maxDebtTime(window float64) float64 {
	const hour = 3_600_000
	return max(window, hour)
}

// capDebt makes s, which was just charged, expire no later than the latest arrival time that a debt
// may cause, or than its expiry before the charge. The arrival time of s is later than both if s
// was converted from a much larger limit.
func (s *State) capDebt(latestArrival float64, expiryBefore int64) {
	s.expiresAt = min(s.expiresAt, max(expiryBefore, ceil(latestArrival)))
}

func (g *gcra) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	t, tat, before := float64(now), g.arrival(s, now), s.expiresAt
	next, deepest := max(tat+float64(g.t*cost), math.Nextafter(tat, math.Inf(1))), t+g.tau+maxDebtTime(g.period)
	next = max(tat, min(next, deepest))
	s.setPaced(kindGCRA, next, g.t, now, now+max(1, ceil(next-t)))
	s.capDebt(deepest, before)
}

func (b *tokenBucket) Consume(s *State, now int64, cost float64) {
	tokens, at := b.tokens(s, clampInstant(now))
	deepest, before := min(float64(b.r*maxDebtTime(b.Window())), MaxNumber), s.expiresAt
	tokens = max(min(tokens, max(tokens-cost, -deepest)), -MaxNumber)
	ttl := max(b.ttl, ceil((b.capacity-max(tokens, -deepest))/b.r))
	s.setPaced(kindBucket, tokens, b.capacity, int64(at), int64(at)+ttl)
	if tokens < -deepest {
		s.expiresAt = max(s.expiresAt, before)
	}
}

func (l *shaper) Consume(s *State, now int64, cost float64) {
	now = clampInstant(now)
	empty, before := s.arrival(kindLeaky, l.bucket.t, now), s.expiresAt
	next := max(empty+float64(l.bucket.t*cost), math.Nextafter(empty, math.Inf(1)))
	deepest := float64(now) + l.bucket.maxQueue + maxDebtTime(l.Window())
	next = max(empty, min(next, deepest))
	s.setPaced(kindLeaky, next, l.bucket.t, now, max(now+1, ceil(next)))
	s.capDebt(deepest, before)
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
	counted := min(math.Ceil(cost), MaxNumber-v.n)
	if counted <= 0 {
		return
	}
	l.take(s, &v, s.isLive(kindLog, now), uint64(counted))
	// The newest entries alone fill the limit, so the older ones matter only if the key gets a
	// larger limit. They are merged into one entry for each of the period's logSlots slots.
	items, slot := s.history.items(), l.period/logSlots
	i := len(items) - 1 - int(min(math.Ceil(l.limit), MaxLogEntries))
	if i > 0 && math.Floor(float64(items[i-1].at)/slot) == math.Floor(float64(items[i].at)/slot) {
		copy(items[1:i], items[:i-1])
		s.history.head++
	}
}

// logSlots bounds the entries that a windowLog has beyond its limit, apart from one slot that is
// leaving the window.
const logSlots = 64
