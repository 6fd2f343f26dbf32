package strategy

// Pending holds the units of one key that were handed out and are not settled yet. A pending unit counts
// against the limit as if it had been spent at this very instant, until it is settled. It is then charged
// with Strategy.Consume. In particular, a bucket does not refill beyond its burst minus the pending units.
//
// If all units are handed out under this rule, a central limiter that is charged at the real
// instant of each admission admits all of them; see docs/proofs/requests.md.
//
// The methods of Pending are those of Strategy, for a strategy without fixed windows other than Leaky. With
// no pending units they are exactly the same. Decision.Remaining does not include reserved units, but does
// include leased ones, which a request can still get by a recall.
type Pending struct {
	// Leased units are held by edges and regions, which may have spent them. Reserved units are the
	// estimated costs of open reservations. Their sum is at most MaxCost.
	Leased, Reserved int64
}

// MaxPendingRetry is the longest retry time of a denial that pending units cause, in ms. They may be given
// back at any time.
const MaxPendingRetry = 1000

// Total returns the number of pending units.
func (p Pending) Total() int64 { return p.Leased + p.Reserved }

// Check is like Strategy.Check.
func (p Pending) Check(by Strategy, s *State, now, cost int64) Decision {
	if p == (Pending{}) {
		return by.Check(s, now, Cost(cost))
	}
	d := p.Test(by, s, now, cost)
	if d.Allowed {
		by.Check(s, now, Cost(cost))
	}
	return d
}

// Test is like Strategy.Test.
func (p Pending) Test(by Strategy, s *State, now, cost int64) Decision {
	return p.correct(by.Test(s, now, Cost(cost)), by, s, now, cost)
}

// Peek is like Strategy.Peek, except that it ignores leased units, because a recall would probably
// make room for the request.
func (p Pending) Peek(by Strategy, s *State, now int64) Decision {
	return Pending{Reserved: p.Reserved}.correct(by.Peek(s, now), by, s, now, 1)
}

// correct applies the pending units to d, the decision for a cost without them.
func (p Pending) correct(d Decision, by Strategy, s *State, now, cost int64) Decision {
	if p == (Pending{}) {
		return d
	}
	if d.Allowed && !fits(by, s, now, cost+p.Total()) {
		d = by.Peek(s, now)
		d.Allowed, d.Reason, d.RetryAfter, d.Contract.RetryAfter = false, ReasonLeasedElsewhere, MaxPendingRetry, 0
		if !fits(by, s, now, cost+p.Reserved) {
			d.Reason = ReasonReserved
		}
		if later := by.Test(s, now, Cost(min(cost+p.Total(), MaxCost))); later.Reason == ReasonLimit {
			d.RetryAfter = min(d.RetryAfter, later.RetryAfter)
		}
	}
	d.Remaining = max(0, d.Remaining-p.Reserved)
	return d
}

// Free returns how many more units can be handed out at now. It is negative if more units are pending than
// the strategy would admit, as after a lowered limit or a debt.
func (p Pending) Free(by Strategy, s *State, now int64) int64 {
	units := by.Peek(s, now).Remaining
	if units > 0 && !fits(by, s, now, units) { // A rounding error holds back the last unit.
		units--
	}
	return units - p.Total()
}

// fits reports whether the strategy would admit a positive number of units at once.
func fits(by Strategy, s *State, now, units int64) bool {
	return units <= MaxCost && by.Test(s, now, Cost(units)).Allowed
}

// RefillTime returns the number of ms in which a strategy without fixed windows gives back a whole limit.
func RefillTime(by Strategy) float64 {
	if paced, ok := by.(pacedStrategy); ok {
		return refillTime(paced)
	}
	return by.Window()
}
