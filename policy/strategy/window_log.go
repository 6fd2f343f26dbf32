package strategy

import "math"

// windowLog implements SlidingWindowLog. It records when each unit of the last period was admitted,
// so its count is exact. Units admitted at the same instant share one item, and each item stores a
// running total, so every query is a binary search. A fractional cost is rounded up.
//
// If the clock goes backwards, the window stays at the instant of the latest admission, and new
// admissions are recorded at that instant. (ThrottleKit's reference implementation records the
// earlier instant, and its stores differ in whether that goes before or after the later entries.)
type windowLog struct {
	limit, period float64
}

func newWindowLog(p Params) windowLog { return windowLog{limit: p.Limit, period: p.Period} }

func (l *windowLog) Name() Name      { return SlidingWindowLog }
func (l *windowLog) Limit() float64  { return l.limit }
func (l *windowLog) Window() float64 { return l.period }

// A logView is the part of a log that is inside the window at one instant.
type logView struct {
	at      int64 // now, or the last admission if the clock went backwards
	expired int   // the number of items that have left the window
	// expiredTotal is the running total of the units that have left the window.
	expiredTotal uint64
	items        []item
	n            float64 // the number of units in items
}

func (l *windowLog) read(s *State, now int64) logView {
	v := logView{at: now}
	if !s.isLive(kindLog, now) {
		return v
	}
	all := s.history.items()
	v.at = max(now, all[len(all)-1].at)
	cutoff := float64(v.at) - l.period
	v.expired = search(all, func(e item) bool { return float64(e.at) > cutoff })
	v.items, v.expiredTotal = all[v.expired:], s.history.droppedTotal
	if v.expired > 0 {
		v.expiredTotal = all[v.expired-1].n
	}
	if len(v.items) > 0 {
		v.n = float64(v.items[len(v.items)-1].n - v.expiredTotal)
	}
	return v
}

// search returns the index of the first item that satisfies pred, or len(all) if there is none. All
// later items must satisfy pred too. The result is usually 0, so the first item is tried first.
func search(all []item, pred func(item) bool) int {
	if len(all) > 0 && pred(all[0]) {
		return 0
	}
	low, high := 0, len(all)
	for low < high {
		if mid := int(uint(low+high) / 2); pred(all[mid]) {
			high = mid
		} else {
			low = mid + 1
		}
	}
	return low
}

// oldestAt returns the instant of the oldest item in the window, or now if the window is empty.
func (v *logView) oldestAt(now int64) float64 {
	if len(v.items) > 0 {
		return float64(v.items[0].at)
	}
	return float64(now)
}

// unitAt returns when the k-th oldest unit in the window was admitted, for k in [1, v.n].
func (v *logView) unitAt(k float64) float64 {
	i := search(v.items, func(e item) bool { return float64(e.n-v.expiredTotal) >= k })
	return float64(v.items[i].at)
}

func (l *windowLog) Check(s *State, now int64, cost float64) (d Decision) {
	l.decide(&d, s, now, cost, true)
	return d
}

func (l *windowLog) Test(s *State, now int64, cost float64) (d Decision) {
	l.decide(&d, s, now, cost, false)
	return d
}

func (l *windowLog) decide(d *Decision, s *State, now int64, cost float64, take bool) {
	if !validCost(cost) {
		d.Limit = toInt64(l.limit)
		return
	}
	now = clampInstant(now)
	v := l.read(s, now)
	units := math.Ceil(cost)
	*d = l.evaluate(s, &v, now, units)
	if d.Allowed {
		d.Remaining = wholeUnits(l.limit - (v.n + units))
		d.ResetAt = ceil(v.oldestAt(v.at) + l.period)
		if take {
			l.take(s, &v, s.isLive(kindLog, now), uint64(units))
		}
	}
}

// evaluate decides whether the given number of units would be admitted. Remaining in the result
// does not deduct them.
func (l *windowLog) evaluate(s *State, v *logView, now int64, units float64) Decision {
	d := Decision{
		Allowed: v.n+units <= l.limit, Limit: toInt64(l.limit),
		Remaining: wholeUnits(l.limit - v.n), ResetAt: ceil(v.oldestAt(now) + l.period),
	}
	switch {
	case d.Allowed:
		return d
	case v.n == 0:
		d.RetryAfter = toInt64(l.period)
	default:
		k := min(max(math.Ceil(v.n+units-l.limit), 1), v.n)
		d.RetryAfter = max(1, ceil(v.unitAt(k)+l.period-float64(now)))
	}
	d.explainDenial(units > l.limit, s, now)
	return d
}

// take adds the given number of units to the log, and drops the items that have left the window.
func (l *windowLog) take(s *State, v *logView, live bool, units uint64) {
	p := s.historyForUpdate(live)
	p.dropFront(v.expired)
	sum := p.droppedTotal + units
	if kept := p.items(); len(kept) > 0 {
		last := &kept[len(kept)-1]
		sum = last.n + units
		if last.at == v.at {
			last.n = sum
			*s = State{kind: kindLog, history: p, expiresAt: s.expiresAt}
			return
		}
	}
	p.add(item{v.at, sum})
	*s = State{kind: kindLog, history: p, expiresAt: ceil(float64(v.at) + l.period)}
}

func (l *windowLog) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	v := l.read(s, now)
	return l.evaluate(s, &v, now, 1)
}

func (l *windowLog) Forecast(s *State, now int64, cost float64) Forecast {
	now = clampInstant(now)
	v := l.read(s, now)
	f := Forecast{NextReplenishAt: now, FullAt: now}
	if len(v.items) > 0 {
		f.NextReplenishAt = ceil(v.oldestAt(now) + l.period)
		f.FullAt = ceil(float64(v.items[len(v.items)-1].at) + l.period)
	}
	if validCost(cost) {
		f.SpendableNow = wholeUnits(max(0, l.limit-v.n) / cost)
	}
	return f
}
