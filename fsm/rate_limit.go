package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A keyRate is the strategy that decides one request of a key, with the parameters of the key's
// limit.
type keyRate struct {
	// counter reads and writes the key's state. For an unlimited key it is the policy's strategy.
	counter   strategy.Strategy
	unlimited bool
	// admitsNothing is true if the key's limit is 0. Its incurred costs are counted by the policy's strategy.
	admitsNothing bool
	// ignoresPlans is true if the key's record sets the limit, so that no request can choose
	// another one.
	ignoresPlans bool
	// pending holds the key's pending units. rateOf leaves it zero.
	pending strategy.Pending
}

// rateOf returns the keyRate for a limit. It is valid until b is used again. If b is nil, rateOf
// allocates when the limit is not the policy's, and may run concurrently with itself.
func (p *policyState) rateOf(l *keyLimit, b *strategy.Builder) keyRate {
	return keyRate{
		counter: p.resizedRate(l.Size, b), unlimited: l.Unlimited, admitsNothing: l.ZeroLimit, ignoresPlans: l.ignoresPlans,
	}
}

// resizedRate returns the policy's strategy with another size. b may be nil; see rateOf.
func (p *policyState) resizedRate(size policy.Size, b *strategy.Builder) strategy.Strategy {
	if size.Limit == 0 && size.Burst == 0 {
		return p.rate
	}
	if b == nil {
		b = new(strategy.Builder)
	}
	return b.Build(p.Rate.Resized(size.Limit, size.Burst).Clamped())
}

// rateFor returns the keyRate of a request that Apply executes. It is valid until the next call.
func (e *rateEngine) rateFor(p *policyState, k *resolvedKey) keyRate {
	r := p.rateOf(&k.limit, &e.builder)
	r.pending = e.pendingOf(p, k.key).units()
	return r
}

// rateForRead is like rateFor, but may run concurrently with itself.
func (e *rateEngine) rateForRead(p *policyState, k *resolvedKey) keyRate {
	r := p.rateOf(&k.limit, nil)
	r.pending = e.pendingOf(p, k.key).units()
	return r
}

// rateOfPart is like rateForRead in ModeTest, and otherwise like rateFor.
func (e *rateEngine) rateOfPart(x *part) keyRate {
	if x.isTest() {
		return e.rateForRead(x.policy, &x.resolvedKey)
	}
	return e.rateFor(x.policy, &x.resolvedKey)
}

// unlimitedDecision is the decision for every request of an unlimited key at now.
func unlimitedDecision(now int64) strategy.Decision {
	return strategy.Decision{Allowed: true, Limit: int64(escrow.MaxCredits), Remaining: int64(escrow.MaxCredits), ResetAt: now}
}

// check is like Strategy.Check. maxDelay is Charge.MaxDelay.
func (r keyRate) check(s *strategy.State, now, cost, maxDelay int64) strategy.Decision {
	if r.unlimited {
		strategy.CountUnlimited(r.counter, s, now, strategy.Cost(cost))
		return unlimitedDecision(now)
	}
	return r.pending.Check(strategy.WithMaxDelay(r.counter, maxDelay), s, now, cost)
}

// test is like Strategy.Test for a key with a limit, except that an admission describes the state before the charge, which may
// never follow. maxDelay is Charge.MaxDelay.
func (r keyRate) test(s *strategy.State, now, cost, maxDelay int64) strategy.Decision {
	d := r.pending.Test(strategy.WithMaxDelay(r.counter, maxDelay), s, now, cost)
	if d.Allowed {
		before := r.peek(s, now)
		d.Remaining, d.Contract.Remaining, d.ResetAt, d.Delay = before.Remaining, before.Contract.Remaining, before.ResetAt, 0
	}
	return d
}

// peek is like Strategy.Peek.
func (r keyRate) peek(s *strategy.State, now int64) strategy.Decision {
	if r.unlimited {
		return unlimitedDecision(now)
	}
	if r.admitsNothing {
		d := strategy.Decision{ResetAt: now + blockedRetry, RetryAfter: blockedRetry}
		d.MarkTooLarge()
		return d
	}
	return r.pending.Peek(r.counter, s, now)
}

// planRates holds the extremes among the plans of a policy with a rate strategy. Any request may
// name a plan, so they bound what a key may have done whose exact usage is unknown. Both are nil
// without plans.
type planRates struct {
	// largest admits the most units at once, and slowest gives units back at the lowest rate.
	largest, slowest strategy.Strategy
	// haveBursts is true if a plan sets a burst.
	haveBursts bool
}

// findPlanRates returns the planRates of a policy whose rate is set.
func (p *policyState) findPlanRates() (r planRates) {
	for _, size := range p.Plans.All() {
		plan := p.resizedRate(size, nil)
		r.haveBursts = r.haveBursts || size.Burst != 0
		if r.largest == nil || plan.Limit() > r.largest.Limit() {
			r.largest = plan
		}
		if r.slowest == nil || strategy.Rate(plan) < strategy.Rate(r.slowest) {
			r.slowest = plan
		}
	}
	return r
}

// defaultRate returns the strategy of a key for requests that name no plan, if the key has no
// record.
func (p *policyState) defaultRate(key []byte) strategy.Strategy {
	if pattern := p.patterns.Match(key); pattern != nil {
		return p.resizedRate(pattern.Size, nil)
	}
	return p.rate
}

// sketchScale returns how the policy's sketch stores the units of a key. The sketch does not know
// under which plan they were charged, so it gives them back at the lowest rate that the key can
// have.
func (p *policyState) sketchScale(key []byte, r keyRate) strategy.Scale {
	rate := min(strategy.Rate(r.counter), strategy.Rate(p.defaultRate(key)))
	if p.planRates.slowest != nil {
		rate = min(rate, strategy.Rate(p.planRates.slowest))
	}
	return strategy.Scale{Policy: p.rate, Rate: rate}
}

// lostUsage returns the most that a key may have used in the lost cluster, if this one was
// recovered: the whole of the largest limit that the key's requests can have. It may run
// concurrently with itself.
func (e *rateEngine) lostUsage(p *policyState, key []byte, r keyRate, now clock.Millis) (usage strategy.Summary) {
	if p.exhaustedAtFor(key) == 0 {
		return usage
	}
	rates := [...]strategy.Strategy{r.counter, nil, nil}
	if !r.ignoresPlans {
		rates[1], rates[2] = p.defaultRate(key), p.planRates.largest
	}
	for _, rate := range rates {
		switch rate {
		case nil:
		case p.rate:
			usage = usage.Join(p.usageAfterRecovery, r.counter, int64(now))
		default:
			usage = usage.Join(strategy.Exhausted(rate, int64(p.exhaustedAt)), r.counter, int64(now))
		}
	}
	return usage
}

// stateOfNewKey returns a state that covers the usage of a key that has no rate state, and the
// Summary to which the sketch adds a charge. It may run concurrently with itself.
func (e *rateEngine) stateOfNewKey(p *policyState, k *resolvedKey, r keyRate, now clock.Millis) (strategy.State, strategy.Summary) {
	at := int64(now)
	sketched, lost := e.m.estimateOf(p, k, now), e.lostUsage(p, k.key, r, now)
	if sketched.Expires() <= at || strategy.Rate(p.rate) == 0 {
		usage := sketched.Join(lost, r.counter, at)
		// Summary.State treats the units of a sliding window as admitted no later than the given
		// instant. After a recovery they must count as admitted at exhaustedAt, even if a reported
		// cost stores them in a record before then.
		return usage.State(r.counter, max(at, int64(p.exhaustedAtFor(k.key)))), usage
	}
	// Under a rate, the sketch and the recovery count in different units, so their states are
	// compared.
	s, afterRecovery := p.sketchScale(k.key, r).State(sketched, r.counter, at), lost.State(r.counter, at)
	if strategy.Used(r.counter, &afterRecovery, at) > strategy.Used(r.counter, &s, at) {
		s = afterRecovery
	}
	return s, sketched
}
