package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Peek returns a decision that says whether a request of cost 1 would be allowed for a key, without
// changing any state. The decision's Remaining is the number of units that the key has available
// before that request. Peek evaluates the key at now, in Unix ms, or at the time of the cluster
// clock if that is later. It returns ErrUnknownPolicy if the policy does not exist, ErrUnsupported
// if the policy does not serve policy.Peek, and ErrForward if this region inherited the policy from
// the root. requested is the plan that the key's requests name; see Part.Requested.
//
// Peek and Forecast may be called concurrently with each other, but not with Apply.
func (m *Machine) Peek(name, key string, requested policy.Requested, now clock.Millis) (strategy.Decision, error) {
	now = max(now, m.now)
	p, err := m.localPolicyForRead(name, policy.Peek)
	if err == nil {
		err = p.checkRequested(requested)
	}
	if err != nil {
		return strategy.Decision{}, err
	}
	return peekAllWindows(m, p, &locatedKey{key: []byte(key), requested: requested}, now), nil
}

// peek implements Peek for a policy of this cluster that is a token budget, or has a strategy and is not Fair.
func (m *Machine) peek(p *policyState, k *locatedKey, now clock.Millis) (d strategy.Decision) {
	var recorded bool
	if p.hasLedgers {
		d, recorded = m.ledgers.peek(p, k, now)
	} else {
		d, recorded = m.rates.peek(p, k, now)
	}
	m.reservations.explainDenial(p, k.key, 1, &d, now)
	m.keys.shortenRetry(p, k, 1, &d, now)
	if !recorded && !m.hasRoom(p, k.key) {
		p.markOverflow(&d, now)
	}
	if until := m.keys.blockedUntil(p, k.key, now); until != 0 {
		markBlocked(&d, until, now)
	}
	return d
}

// Forecast returns how many requests of the given cost a key could make now, and when its budget is
// replenished. cost must be in [1, strategy.MaxCost]. Like Peek, it evaluates the key at now or at
// the time of the cluster clock, whichever is later, and may fail with ErrUnknownPolicy,
// ErrUnsupported or ErrForward. It returns a FieldError if cost is out of range.
func (m *Machine) Forecast(name, key string, cost int64, requested policy.Requested, now clock.Millis) (strategy.Forecast, error) {
	now = max(now, m.now)
	p, err := m.localPolicyForRead(name, policy.Forecast)
	if err != nil {
		return strategy.Forecast{}, err
	}
	if err := cmp.Or(checkAmount("cost", cost), p.checkRequested(requested)); err != nil {
		return strategy.Forecast{}, err
	}
	k := &locatedKey{key: []byte(key), requested: requested}
	f := forecastOne(m, p, k, cost, now)
	for _, w := range p.windowsOf(m.policies.Get) {
		if !p.isTrial(w) {
			f = joinForecasts(f, forecastOne(m, w, k.forWindow(), cost, now))
		}
	}
	return f, nil
}

// forecastOne implements Forecast for one policy, without its windows.
func forecastOne(m *Machine, p *policyState, k *locatedKey, cost int64, now clock.Millis) strategy.Forecast {
	d := m.peek(p, k, now)
	if p.Kind == policy.Meter { // The debit that crosses the budget is allowed.
		return strategy.Forecast{SpendableNow: (d.Remaining + cost - 1) / cost, NextReplenishAt: d.ResetAt, FullAt: d.ResetAt}
	}
	if p.hasLedgers || d.Reason == strategy.ReasonBlocked || d.Overflow && p.Overflow() == policy.Deny {
		return strategy.Forecast{SpendableNow: d.Remaining / cost, NextReplenishAt: d.ResetAt, FullAt: d.ResetAt}
	}
	return m.rates.forecast(p, k, cost, now)
}
