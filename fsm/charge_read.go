package fsm

import (
	"cmp"
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Test decides a charge in ModeTest, whatever its Mode is, and returns the decision of each part. It evaluates the keys at
// now, in Unix ms, or at the time of the cluster clock if that is later. It makes no reservation, and takes its permits to be free.
// It fails as the command does, and with ErrForward if this region has inherited one of the policies,
// is not the home of its key, and uses no fallback for it.
//
// Test and Forecast may be called concurrently with each other, but not with Apply.
func (m *Machine) Test(c *Charge, now clock.Millis) ([]strategy.Decision, error) {
	return m.TestBehind(c, nil, now)
}

// TestBehind is like Test, as if other requests had just been charged. queued is nil, or has their cost for the key of each part,
// in [0, strategy.MaxCost]. If a part lacks room because of them, its reason and its retry time are only approximate.
func (m *Machine) TestBehind(c *Charge, queued []int64, now clock.Millis) ([]strategy.Decision, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	if c.IsKeyPeek() {
		part := &c.Parts[0]
		if p := m.lookUpPolicy([]byte(part.Policy)); p != nil && p.isListed() && !p.Serves(policy.Charge) {
			s, err := m.Keys().Describe(p.Name, part.Key, part.Requested, now)
			if err != nil {
				return nil, err
			}
			return []strategy.Decision{s.Decision}, nil
		}
	}
	test := charging{m: m, now: max(now, m.now), chargeTerms: chargeTerms{mode: ModeTest, operation: c.Operation, maxDelay: c.MaxDelay}}
	test.atHome, test.lead, test.testsReservation = c.AtHome, c.Lead, c.Reservation != nil
	for i := range c.Parts {
		p := &c.Parts[i]
		test.requested = append(test.requested, requestedPart{policyName: []byte(p.Policy), key: []byte(p.Key), partTerms: p.terms()})
	}
	for i, cost := range queued {
		test.requested[i].queued = cost
	}
	if err := test.validate(len(c.Parts)); err != nil {
		return nil, err
	}
	decide := (*charging).decideAll
	switch inherited, err := test.findPolicies(); {
	case err != nil:
		return nil, err
	case inherited == 0:
	case test.substituteFallbacks():
		decide = (*charging).decideWithFallbacks
	case !test.mayUseHomes() || test.findHeldKeys() < inherited:
		return nil, test.forwardError()
	}
	res := Result{Decisions: make([]strategy.Decision, len(c.Parts))}
	if err := decide(&test, &res); err != nil {
		return nil, err
	}
	test.applyHomeViews(res.Decisions)
	return res.Decisions, nil
}

// FindBlock returns the denial of a part at now, in Unix ms, if its key is blocked and the part is enforced. Otherwise it returns nil.
// reservation has the terms of the part's request, and may be nil. The only error wraps ErrUnknownPlan. FindBlock only reads.
func (m *Machine) FindBlock(p *Part, reservation *ReservationTerms, now clock.Millis) (block *strategy.Decision, _ error) {
	test := Charge{Parts: []Part{{Policy: p.Policy, Key: p.Key, Cost: 1, Requested: p.Requested, Shadow: p.Shadow}}}
	test.Reservation = reservation // Only a reservation may name a concurrency limit.
	tested, err := m.Test(&test, now)
	if errors.Is(err, ErrUnknownPlan) {
		return nil, err
	}
	// Shadow mode admits even a blocked key.
	if err == nil && !tested[0].Allowed && strategy.PropertiesOf(tested[0].Reason).IsBlock {
		block = &tested[0]
	}
	return block, nil
}

// TestBucket returns the decision of only the leaky bucket of a part, for one unit behind requests with the cost queued.
// lead is Charge.Lead. ok is false if this cluster enforces no such bucket. TestBucket only reads.
func (m *Machine) TestBucket(part *Part, queued, lead int64, now clock.Millis) (_ strategy.Decision, ok bool) {
	p := m.lookUpPolicy([]byte(part.Policy))
	if p != nil && p.inherited {
		p = m.lookUpPolicy([]byte(part.Policy + policy.FallbackSuffix))
	}
	isBucket := p.isLive() && p.Strategy == policy.LeakyBucket
	if !isBucket || p.Shadow || part.Shadow {
		return strategy.Decision{}, false
	}
	c := m.newKeyTest(p, []byte(part.Key), part.Requested, max(now, m.now))
	c.parts[0].queued, c.parts[0].maxDelay = queued, lead
	c.testParts()
	return c.parts[0].Decision, true
}

// IsUnlimited reports whether a part's key is unlimited at now, by its record or by the plan that the part names. It only reads.
func (m *Machine) IsUnlimited(part *Part, now clock.Millis) bool {
	p := m.lookUpPolicy([]byte(part.Policy))
	return p.isLive() && m.keys.limitOf(p, []byte(part.Key), part.Requested, max(now, m.now)).Unlimited
}

// IsKeyPeek reports whether c only tests one unit of one key. Machine.Test then has the decision of the key's status, so the
// policy may also be a concurrency limit that counts keys, which otherwise only a reservation can name.
func (c *Charge) IsKeyPeek() bool {
	if c.Mode != ModeTest || c.Operation != policy.Charge || len(c.Parts) != 1 {
		return false
	}
	return c.Parts[0].terms() == partTerms{cost: 1, requested: c.Parts[0].Requested}
}

// Peek is like Test, for the request of ThrottleKit's Peek: one unit of one key, under a policy that serves policy.Peek.
func (m *Machine) Peek(name, key string, requested policy.Requested, now clock.Millis) (strategy.Decision, error) {
	all, err := m.Test(&Charge{Operation: policy.Peek, Parts: []Part{{Policy: name, Key: key, Cost: 1, Requested: requested}}}, now)
	if err != nil {
		return strategy.Decision{}, err
	}
	return all[0], nil
}

// newKeyTest returns a charging that tests one unit of a key at now. The policy must belong to this cluster, or
// the key must be at home here. now is the time of the key; see Machine.timeOfKey.
func (m *Machine) newKeyTest(p *policyState, key []byte, requested policy.Requested, now clock.Millis) *charging {
	c := &charging{m: m, now: now, homeNow: now, chargeTerms: chargeTerms{mode: ModeTest}}
	c.addPart(&requestedPart{policy: p, key: key, partTerms: partTerms{cost: 1, requested: requested}, held: m.homes.findUsable(p, key)})
	return c
}

// peekLimit returns the decision for one unit of a key at now, as if the policy were enforced and had no further windows.
// It may run concurrently with itself.
func (m *Machine) peekLimit(p *policyState, key []byte, requested policy.Requested, now clock.Millis) strategy.Decision {
	c := m.newKeyTest(p, key, requested, now)
	c.testParts()
	c.completeDecisions()
	return c.parts[0].Decision
}

// Forecast returns how many requests of the given cost a key could make now, and when its budget is
// replenished. cost must be in [1, strategy.MaxCost]. Like Test, it evaluates the key at now or at
// the time of the cluster clock, whichever is later, and may fail with ErrUnknownPolicy,
// ErrUnsupported or ErrForward. It returns a FieldError if cost is out of range.
func (m *Machine) Forecast(name, key string, cost int64, requested policy.Requested, now clock.Millis) (strategy.Forecast, error) {
	now = max(now, m.now)
	p := m.lookUpPolicy([]byte(name))
	if err := checkServes(p, []byte(name), policy.Forecast); err != nil {
		return strategy.Forecast{}, err
	}
	now, isDecidedHere := m.timeOfKey(p, []byte(key), now)
	if !isDecidedHere {
		return strategy.Forecast{}, p.forwardError()
	}
	if err := cmp.Or(checkAmount("cost", cost), p.checkRequested(requested)); err != nil {
		return strategy.Forecast{}, err
	}
	k := m.newKeyTest(p, []byte(key), requested, now).parts[0].resolvedKey
	f := m.forecastLimit(p, &k, cost, now)
	for _, w := range p.windowsOf(m.lookUpPolicy) {
		if !p.isTrial(w) {
			f = joinForecasts(f, m.forecastLimit(w, new(m.resolveForWindow(w, &k, now)), cost, now))
		}
	}
	return f, nil
}

// forecastLimit implements Forecast for one policy, without its windows.
func (m *Machine) forecastLimit(p *policyState, k *resolvedKey, cost int64, now clock.Millis) strategy.Forecast {
	d := m.peekLimit(p, k.key, k.requested, now)
	isDeniedWhateverUsage := strategy.PropertiesOf(d.Reason).IsBlock || (d.Overflow && p.Overflow() == policy.Deny)
	if p.rate != nil && !isDeniedWhateverUsage {
		if k.held != nil {
			return m.homes.forecast(p, k, cost, now)
		}
		return m.rates.forecast(p, k, cost, now)
	}
	x := part{partRequest: partRequest{policy: p, cost: cost}}
	x.setNeed()
	// Each request takes its cost, but the last one needs only x.need units.
	return strategy.Forecast{SpendableNow: (d.Remaining + cost - x.need) / cost, NextReplenishAt: d.ResetAt, FullAt: d.ResetAt}
}
