package strategy

import (
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

// A key keeps one count when its limit changes. Sliding windows store units, so their states mean
// the same under every limit. For the other strategies, see pacedStrategy. The functions in this
// file take strategies without fixed windows.

// Resized returns the parameters of a key that has another limit than p, which must be valid and
// must not have fixed windows. limit replaces Limit and scales Burst with it, rounded down. burst then
// replaces Burst. An argument of 0 keeps the value of p, and Period and MaxDelay never change. The
// result may be invalid; see Params.Validate and Params.Clamped.
func (p Params) Resized(limit, burst int64) Params {
	if n := float64(limit); limit > 0 && n != p.Limit {
		if p.HasBurst() {
			p.Burst = min(max(1, math.Floor(scale(p.Burst, n, p.Limit))), MaxNumber)
		}
		p.Limit = n
	}
	if burst > 0 && p.HasBurst() {
		p.Burst = float64(burst)
	}
	return p
}

// HasBurst reports whether the strategy uses Burst.
func (p Params) HasBurst() bool { return p.Name == GCRA || p.Name == TokenBucket }

// AtOnce returns Strategy.Limit for the valid parameters p: the number of units that an idle key is admitted at once.
func (p Params) AtOnce() float64 {
	switch {
	case p.HasBurst():
		return p.Burst
	case p.Name == Leaky:
		queue := newShaper(p)
		return queue.Limit()
	}
	return p.Limit
}

// scale returns x·to/from. The result is exact if x or to equals from.
func scale(x, to, from float64) float64 {
	switch from {
	case x:
		return to
	case to:
		return x
	}
	return float64(x*to) / from
}

// Clamped returns valid parameters that admit no more than p, which must be a result of Resized,
// except where p is slower than any valid rate. Their burst refills within escrow.MaxPeriod, unless it is
// a single unit. A key's size may be out of range because its policy has changed since the size was
// checked, or because a request has named it.
func (p Params) Clamped() Params {
	switch p.Name {
	case GCRA, TokenBucket:
		if interval := p.Period / p.Limit; float64(interval*p.Burst) > float64(escrow.MaxPeriod) {
			p.Burst = min(p.Burst, max(1, math.Floor(float64(escrow.MaxPeriod)/interval)))
		}
	case Leaky:
		if rate := p.perSecond(); rate < MinLeakRate || rate > MaxLeakRate {
			p.Limit, p.Period = min(max(rate, MinLeakRate), MaxLeakRate), 1000
		}
	case SlidingWindowLog:
		if p.Period > MaxLogEntries {
			p.Limit = min(p.Limit, MaxLogEntries)
		}
	}
	return p
}

// Rate returns how many units per ms the strategy gives back, or 0 if it is a sliding window.
func Rate(by Strategy) float64 {
	if by, ok := by.(pacedStrategy); ok {
		return by.rate()
	}
	return 0
}

// ConsumeUnits is like Strategy.Consume, and returns how many of the units count. That is all of them, unless the strategy
// has capped the key's debt.
func ConsumeUnits(by Strategy, s *State, now, units int64) (counted int64) {
	before := Used(by, s, now)
	by.Consume(s, now, Cost(units))
	return min(units, RoundUp(Used(by, s, now)-before))
}

// Used returns how many units of s count against the key's limit at now. It exceeds the limit if
// the key is in debt, or if its limit was lowered.
func Used(by Strategy, s *State, now int64) float64 {
	now = clampInstant(now)
	switch by := by.(type) {
	case pacedStrategy:
		return by.unitsInUse(s, now)
	case *ring:
		return by.read(s, now).est
	case *windowLog:
		return by.read(s, now).n
	}
	return 0
}

// Convert records that the key's strategy changes at now, so that the units in use were given back
// at the rate of from until then, and are given back at the rate of to afterwards.
func Convert(from, to Strategy, s *State, now int64) {
	if to, ok := to.(pacedStrategy); ok {
		s.setUnits(to, Used(from, s, now), clampInstant(now))
	}
}

// setUnits gives s the units in use at now. Units beyond the limit do not block the key for longer
// than the strategy takes to give back a whole limit, as under a sliding window, unless s already
// expired later.
func (s *State) setUnits(by pacedStrategy, units float64, now int64) {
	latest := max(s.expiresAt, now+max(1, ceil(refillTime(by))))
	*s = State{}
	if units > 0 {
		*s = by.stateWith(units, now)
		s.expiresAt = min(s.expiresAt, latest)
	}
}

// refillTime returns the number of ms in which the strategy gives back a whole limit.
func refillTime(by pacedStrategy) float64 { return by.Limit() / by.rate() }

// CountUnlimited counts a cost that was admitted because the key has no limit, so that the cost
// counts if the key gets a limit. by is the policy's strategy. Under a rate, the key is treated as
// if its limit were as large as its usage, so that the count reflects only recent requests.
func CountUnlimited(by Strategy, s *State, now int64, cost float64) {
	paced, ok := by.(pacedStrategy)
	if !ok {
		by.Consume(s, now, cost)
		return
	}
	now = clampInstant(now)
	units := paced.unitsInUse(s, now)
	if units > 0 {
		elapsed := float64(max(0, now-s.writtenAt()))
		units = min(units, float64(s.unitsWhenWritten()*max(0, 1-elapsed/refillTime(paced))))
	}
	s.setUnits(paced, min(units+cost, maxUnitsInUse), now)
}

// A Scale lets one key share the cells of a sketch with keys of other limits. All cells of a sketch
// give units back at the rate of the policy's strategy, so each unit of a slower key is stored as
// several units. Sliding windows need no Scale.
type Scale struct {
	// Policy is the strategy that interprets the cells.
	Policy Strategy
	// Rate is the lowest Rate that any request of the key may have.
	Rate float64
}

// weight returns the number of units that a cell stores for one unit of the key.
func (x Scale) weight() float64 { return Rate(x.Policy) / x.Rate }

// State is like Summary.State, for a key whose strategy is by.
func (x Scale) State(c Summary, by Strategy, now int64) State {
	paced, ok := by.(pacedStrategy)
	s := c.State(x.Policy, now)
	if !ok || by == x.Policy && x.weight() == 1 {
		return s
	}
	s.setUnits(paced, min(Used(x.Policy, &s, now)/x.weight(), maxUnitsInUse), clampInstant(now))
	return s
}

// Add is like Summary.Add, for a key whose strategy is by.
func (x Scale) Add(c Summary, by Strategy, charged *State, now int64, cost float64) Summary {
	paced, ok := x.Policy.(pacedStrategy)
	if !ok || by == x.Policy && x.weight() == 1 {
		return c.Add(x.Policy, charged, now, cost)
	}
	s := *charged
	s.setUnits(paced, min(float64(Used(by, charged, now)*x.weight()), maxUnitsInUse), clampInstant(now))
	return summaryOf(&s)
}

// RoundUp rounds a result of Used, Refund or RefillTime up to a whole number of at most MaxCost,
// because a unit is in use until all of it has been given back. It ignores the rounding errors of
// arrival times.
func RoundUp(x float64) int64 {
	const roundingError = 1e-3
	return int64(min(math.Ceil(x-roundingError), MaxCost))
}
