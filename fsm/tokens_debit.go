package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Debit is the command that counts tokens that a client has already spent, under a policy of kind
// policy.Meter. It is denied, and counts nothing, if the budget was exhausted before the command or
// the policy is in a recovery hold. The one debit that crosses the budget is allowed in full.
type Debit struct {
	Policy, Key string
	// Tokens is the number of tokens, from 1 to strategy.MaxCost.
	Tokens int64
	// Requested is as Part.Requested.
	Requested policy.Requested
}

func (*Debit) kind() Kind { return KindDebit }

// Validate returns an error for the first field that is out of range.
func (c *Debit) Validate() error {
	return cmp.Or(validateRequest(c.Policy, c.Key, "tokens", c.Tokens), validateRequested(c.Requested))
}

func (c *Debit) append(b []byte) []byte {
	return appendAmount(appendOptionalRequested(b, c.Requested), c.Policy, c.Key, c.Tokens)
}

// debit decodes a Debit.
func (r *reader) debit() amountView {
	requested := r.optionalRequested()
	v := r.amountView()
	v.requested = requested
	return v
}

var debitCommand = allowIdempotent(commandSpec{
	kind: KindDebit,
	read: func(r *reader) Command {
		v := r.debit()
		return &Debit{Policy: string(v.policy), Key: string(v.key), Tokens: v.n, Requested: v.requested}
	},
	skip: func(r *reader) { r.debit() },
	run: func(m *Machine, r *reader, res *Result) error {
		if c := r.debit(); r.err == nil {
			res.Err = m.tokens.debit(&c, res)
		}
		return r.err
	},
	expect: func(m *Machine, r *reader) bool { return m.tokens.expectDebit(r) },
})

// expectDebit implements commandSpec.expect for a Debit: it tells the meters table which record to
// prefetch.
func (e *tokenEngine) expectDebit(r *reader) bool {
	c := r.debit()
	if p := e.m.policies.Edit(c.policy); p != nil && p.Pool == "" {
		e.meters.ExpectKey(e.m.tableKey(p.statesID, c.key))
	}
	return true
}

// debit executes a Debit command, and stores the decision in res. A denial is a decision. An error
// means that the command could not be decided, for example because the policy is unknown.
func (e *tokenEngine) debit(c *amountView, res *Result) error {
	p, err := e.m.policyFor(c.policy, policy.Debit)
	if err != nil {
		return err
	}
	if p.inherited {
		*res = e.m.regions.debit(p, *c)
		return res.Err
	}
	if err := p.checkRequested(c.requested); err != nil {
		return err
	}
	res.Decisions = e.m.allocDecisions(1)
	d := &res.Decisions[0]
	if p.needsStack() {
		*d, res.Wait = decideAsStack(e.m, p, &locatedKey{key: c.key, requested: c.requested}, c.n)
		return nil
	}
	k, tokens := e.resolveKey(p, c.key, c.requested, e.m.now), escrow.Credits(c.n)
	if until := e.m.keys.blockedUntil(p, c.key, k.now); until != 0 {
		*d = e.testTokens(&k, tokens)
		markBlocked(d, until, k.now)
	} else if p.isOnHold(nil, k.now) {
		*d = e.m.denial(strategy.ReasonRecovering, k.limit, p.notBefore)
	} else if err := e.countTokens(&k, tokens, res, d); err != nil {
		*d = e.countOverflow(&k, tokens, false)
	}
	if !d.Allowed && res.Wait == nil {
		p.Counters.refused++
		e.m.reservations.explainDenial(p, c.key, 1, d, k.now)
		e.m.keys.shortenRetry(p, &locatedKey{key: c.key, requested: c.requested}, 1, d, k.now)
	}
	p.applyShadow(d)
	return nil
}

// countTokens decides a debit, and stores the decision in d, which must be zero. If the debit is
// allowed, it adds the tokens to the key's meter, and also to the meter in the policy's previous
// pool if that still applies. If the debit must wait for a recall, it sets res.Wait. It fails, and
// counts nothing, if the key overflows.
func (e *tokenEngine) countTokens(k *meteredKey, tokens escrow.Credits, res *Result, d *strategy.Decision) error {
	p, left := k.policy, escrow.MaxCredits
	past, moved := p.previousPool(k.now)
	if moved {
		x, err := e.editMeter(k, past)
		if err != nil {
			return err
		}
		left = k.left(x)
	}
	x, err := e.editMeter(k, p.Pool)
	if err != nil {
		return err
	}
	left = min(left, k.left(x))
	d.Allowed, d.Limit, d.ResetAt = left > 0, int64(k.limit), int64(x.End)
	if !d.Allowed {
		res.Wait = e.recallTokens(k, 0, d)
		return nil
	}
	x.Count(tokens)
	p.Counters.addWithoutHolder(tokens, 0)
	d.Remaining = int64(max(0, left-tokens))
	hasLeases := x.Leased > 0
	if moved {
		// NB: this comes after the last use of x, because editing another meter on the same page of the
		// table may invalidate x.
		e.mustEditMeter(k, past).Count(tokens)
	}
	if hasLeases {
		e.completeAdmission(k, d)
	}
	return nil
}

// consume executes one part of a Consume command under a token budget. The tokens are counted even
// if the budget was already exhausted, except during a recovery hold. As with Debit, the cost that
// crosses the budget is allowed.
func (e *tokenEngine) consume(p *policyState, located *locatedKey, cost escrow.Credits) (strategy.Decision, Balance) {
	k := e.resolveKey(p, located.key, located.requested, e.m.now)
	switch {
	case p.isOnHold(nil, k.now):
		return e.m.denial(strategy.ReasonRecovering, k.limit, p.notBefore), Balance{}
	case cost > 0 && e.ensureMeters(&k) != nil:
		return e.countOverflow(&k, cost, true), Balance{}
	}
	d, _ := e.testDebit(&k, 1)
	before := e.effectiveMeter(&k)
	balance := Balance{Net: k.left(&before) - cost, Leased: e.leasedTokens(&k, &before).total}
	if cost > 0 {
		e.addTokens(&k, cost)
	}
	if d.Allowed && balance.Leased > 0 {
		e.completeAdmission(&k, &d)
	}
	d.Remaining = int64(max(0, balance.Net+balance.Leased))
	return d, balance
}

// countOverflow decides and counts the tokens of a key that lacks a meter for which there is no room.
// If incurred is true, the tokens count even if the budget was already exhausted.
func (e *tokenEngine) countOverflow(k *meteredKey, tokens escrow.Credits, incurred bool) strategy.Decision {
	d := e.testTokens(k, tokens)
	if sketched := e.m.overflow(k.policy, &d); d.Allowed || sketched && incurred {
		e.addTokens(k, tokens)
	}
	return d
}

// testTokens returns the decision for a key that spends the given number of tokens, as if all of its leased
// tokens were spent. It counts nothing.
func (e *tokenEngine) testTokens(k *meteredKey, tokens escrow.Credits) strategy.Decision {
	x := e.effectiveMeter(k)
	left := k.left(&x)
	if left <= 0 && left+k.withheld(&x) > 0 {
		return e.m.denial(strategy.ReasonLeasedElsewhere, k.limit, x.End)
	}
	if left <= 0 {
		return e.m.denial(strategy.ReasonLimit, k.limit, x.End)
	}
	return strategy.Decision{Allowed: true, Limit: int64(k.limit), Remaining: int64(max(0, left-tokens)), ResetAt: int64(x.End)}
}

// testDebit returns the decision for a debit, with the Remaining from before it. The debit is allowed if at
// least needed tokens are left, which is 1 except for an estimate. recallable is true if the
// debit is denied, and a recall could reverse that. testDebit may run concurrently with itself.
func (e *tokenEngine) testDebit(k *meteredKey, needed escrow.Credits) (d strategy.Decision, recallable bool) {
	d.Limit = int64(k.limit)
	if p := k.policy; p.isOnHold(nil, k.now) {
		d.Reason, d.ResetAt, d.RetryAfter = strategy.ReasonRecovering, int64(p.notBefore), int64(p.notBefore-k.now)
		return d, false
	}
	x := e.effectiveMeter(k)
	left, leased := k.left(&x), e.leasedTokens(k, &x)
	d.Allowed, d.Remaining, d.ResetAt = left >= needed || k.unlimited, int64(max(0, left+leased.total)), int64(x.End)
	if d.Allowed {
		return d, false
	}
	leased.total += k.withheld(&x)
	leased.explainShortfall(&d, needed-left, k.now)
	if needed > k.limit && d.Reason == strategy.ReasonLimit {
		d.MarkTooLarge()
	}
	return d, needed-left <= leased.Recallable
}

// addTokens counts tokens in the key's meter, and in that of the policy's previous pool if it still
// applies. The sketch stands in for a meter for which there is no room.
func (e *tokenEngine) addTokens(k *meteredKey, tokens escrow.Credits) {
	p := k.policy
	for pool := range k.pools {
		if x, err := e.editMeter(k, pool); err == nil {
			x.Count(tokens)
		} else if p.Overflow() == policy.Sketch {
			before := e.meterOfNewKey(k, pool)
			e.m.sketches.record(p, p.meterSketchID(pool), k.key, strategy.WindowSummary(int64(before.Served+tokens), int64(before.End)))
		}
	}
	p.Counters.addWithoutHolder(tokens, 0)
}
