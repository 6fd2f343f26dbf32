package strategy

import "math"

// gcra implements the generic cell rate algorithm: units are due T ms apart, and may arrive up to τ
// = T·burst early. A key's state is the theoretical arrival time (TAT) of its next unit.
//
// If the clock goes backwards, the TAT stays where it was, so fewer requests are admitted.
//
// Present-day instants have a float64 resolution of 2^-12 ms. A request whose T·cost would be lost
// to rounding is charged one such step. (ThrottleKit's reference implementation admits any number
// of such requests.)
type gcra struct {
	burst, period float64
	t, tau        float64 // T and τ in ms
}

func newGCRA(p Params) gcra {
	t := p.Period / p.Limit
	return gcra{burst: p.Burst, period: p.Period, t: t, tau: float64(t * p.Burst)}
}

func (g *gcra) Name() Name      { return GCRA }
func (g *gcra) Limit() float64  { return g.burst }
func (g *gcra) Window() float64 { return g.period }

// arrival returns the key's theoretical arrival time, which is at least now.
func (g *gcra) arrival(s *State, now int64) float64 { return s.arrival(kindGCRA, g.t, now) }

// remainingUnits returns how many units of the burst remain when the theoretical arrival time
// exceeds now by ahead, in ms.
func (g *gcra) remainingUnits(ahead float64) float64 { return (g.tau - ahead) / g.t }

func (g *gcra) Check(s *State, now int64, cost float64) (d Decision) {
	g.decide(&d, s, now, cost, true)
	return d
}

func (g *gcra) Test(s *State, now int64, cost float64) (d Decision) {
	g.decide(&d, s, now, cost, false)
	return d
}

// decide implements Check (take is true) and Test. It fills in d, which must be zero, because that
// is faster than returning a Decision.
func (g *gcra) decide(d *Decision, s *State, now int64, cost float64, take bool) {
	d.Limit = toInt64(g.burst)
	if !validCost(cost) {
		return
	}
	now = clampInstant(now)
	t, tat := float64(now), g.arrival(s, now)
	next := tat + float64(g.t*cost)
	if next == tat {
		next = math.Nextafter(tat, math.Inf(1))
	}
	at := next - g.tau
	if t < at {
		d.Remaining, d.ResetAt, d.RetryAfter = wholeUnits(g.remainingUnits(tat-t)), s.fullAt(ceil(tat), now), ceil(at-t)
		g.correctRemaining(d, tat, t, ceil(cost)-1)
		d.explainDenial(cost > g.burst, s, now)
		return
	}
	if take {
		s.setPaced(kindGCRA, next, g.t, now, now+max(1, ceil(next-t)))
	}
	d.Allowed, d.Remaining, d.ResetAt = true, wholeUnits(g.remainingUnits(next-t)), ceil(next)
	g.correctRemaining(d, next, t, d.Limit)
}

// correctRemaining removes the rounding error of the arrival time tat from d.Remaining at the instant
// t. The result is at most highest.
func (g *gcra) correctRemaining(d *Decision, tat, t float64, highest int64) {
	if slack := roundingSlack(t, g.t, g.burst); slack > 0 || d.Remaining > highest {
		d.CorrectRemaining(min(wholeUnits(g.remainingUnits(tat-t-slack)), highest, d.Limit))
	}
}

func (g *gcra) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	t, tat := float64(now), g.arrival(s, now)
	d := Decision{Limit: toInt64(g.burst), Remaining: wholeUnits(g.remainingUnits(tat - t)), ResetAt: s.fullAt(ceil(tat), now)}
	d.Allowed = d.Remaining >= 1
	// The contract's Peek rounds differently from its Check, so it may deny what Check would admit.
	if t >= tat+g.t-g.tau {
		g.correctRemaining(&d, tat, t, d.Limit)
	} else {
		d.CorrectRemaining(0)
	}
	if !d.Allowed {
		d.RetryAfter = ceil(tat + g.t - g.tau - t)
		d.explainDenial(false, s, now)
	}
	return d
}

func (g *gcra) Forecast(s *State, now int64, cost float64) Forecast {
	now = clampInstant(now)
	t, tat := float64(now), g.arrival(s, now)
	k := max(0, math.Floor(g.remainingUnits(tat-t)))
	f := Forecast{NextReplenishAt: now, FullAt: now}
	if tat > t {
		f.NextReplenishAt, f.FullAt = ceil(tat-g.tau+float64((k+1)*g.t)), ceil(tat)
		// NB: The contract's NextReplenishAt can be later than its FullAt, for example under a fractional
		// burst. Only a state that expires early, which the contract does not have, may shorten it.
		if expiry := s.fullAt(f.FullAt, now); expiry < f.FullAt {
			f.NextReplenishAt, f.FullAt = min(f.NextReplenishAt, expiry), expiry
		}
	}
	if validCost(cost) {
		f.SpendableNow = wholeUnits(k / cost)
	}
	return f
}
