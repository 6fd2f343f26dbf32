package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Peek says whether a cost of 1 would be allowed for a key at now, or at the
// time of the machine if that is later. It changes nothing. It fails with
// ErrUnknownPolicy, and with ErrUnsupported if the policy does not serve
// policy.Peek.
//
// Several goroutines may call Peek and Forecast at once, but not while Apply
// runs.
func (m *Machine) Peek(name, key string, now clock.Millis) (strategy.Decision, error) {
	now = max(now, m.now)
	p, err := m.localPolicyForRead(name, policy.Peek)
	if err != nil {
		return strategy.Decision{}, err
	}
	if !p.hasLedgers {
		return p.rate.Peek(m.rates.stateOf(p, key), int64(now)), nil
	}
	left, w := m.ledgers.creditsLeft(p, key, now)
	d := strategy.Decision{Allowed: left >= 1, Limit: int64(p.Limit), Remaining: int64(left), ResetAt: int64(w.End)}
	if !d.Allowed {
		d.RetryAfter = int64(w.End - now)
	}
	return d, nil
}

// Forecast says how many requests of a cost, in [1, strategy.MaxCost], a key
// could make now, and when more. The time and the errors are as in Peek.
func (m *Machine) Forecast(name, key string, cost int64, now clock.Millis) (strategy.Forecast, error) {
	now = max(now, m.now)
	p, err := m.localPolicyForRead(name, policy.Forecast)
	if err != nil {
		return strategy.Forecast{}, err
	}
	if err := checkAmount("cost", cost); err != nil {
		return strategy.Forecast{}, err
	}
	if !p.hasLedgers {
		return p.rate.Forecast(m.rates.stateOf(p, key), int64(now), strategy.Cost(cost)), nil
	}
	left, w := m.ledgers.creditsLeft(p, key, now)
	return strategy.Forecast{SpendableNow: int64(left) / cost, NextReplenishAt: int64(w.End), FullAt: int64(w.End)}, nil
}
