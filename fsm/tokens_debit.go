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
	list := e.m.allocDecisions(1)
	if until := e.m.keys.blockedUntil(p, c.key, e.m.now); until != 0 {
		p.Counters.refused++
		list[0] = e.testTokens(p, c.key, escrow.Credits(c.n))
		markBlocked(&list[0], until, e.m.now)
	} else if p.isOnHold(nil, e.m.now) {
		p.Counters.refused++
		list[0] = e.m.denial(strategy.ReasonRecovering, p.Limit, p.notBefore)
	} else if err := e.countTokens(p, c.key, escrow.Credits(c.n), res, &list[0]); err != nil {
		list[0] = e.countOverflow(p, c.key, escrow.Credits(c.n), false)
		if !list[0].Allowed {
			p.Counters.refused++
		}
	}
	res.Decisions = list
	return nil
}

// countTokens decides a debit, and stores the decision in d, which must be zero. If the debit is
// allowed, it adds the tokens to the key's meter, and also to the meter in the policy's previous
// pool if that still applies. If the debit must wait for a recall, it sets res.Wait. It fails, and
// counts nothing, if the key overflows.
func (e *tokenEngine) countTokens(p *policyState, key []byte, tokens escrow.Credits, res *Result, d *strategy.Decision) error {
	left := p.Limit
	past, moved := p.previousPool(e.m.now)
	if moved {
		x, err := e.editPoolMeter(p, past, key)
		if err != nil {
			return err
		}
		left = p.Limit - x.Served
	}
	x, err := e.editMeter(p, p.Pool, key)
	if err != nil {
		return err
	}
	d.Limit, d.ResetAt = int64(p.Limit), int64(x.End)
	d.Allowed = left > 0 && x.Debit(p.Limit, tokens)
	if !d.Allowed {
		res.Wait = e.recallTokens(p, key, 0, d)
		if res.Wait == nil {
			p.Counters.refused++
		}
		return nil
	}
	p.Counters.addWithoutHolder(tokens, 0)
	d.Remaining = max(0, int64(min(left-tokens, p.Limit-x.Served)))
	hasLeases := x.Leased > 0
	if moved {
		// NB: this comes after the last use of x, because editing another meter on the same page of the
		// table may invalidate x.
		if x, err := e.editPoolMeter(p, past, key); err == nil {
			// editPoolMeter cannot fail here, because the meter was created above.
			x.Debit(p.Limit, tokens)
		}
	}
	if hasLeases {
		e.completeAdmission(p, key, d)
	}
	return nil
}

// consume executes one part of a Consume command under a token budget. The tokens are counted even
// if the budget was already exhausted, except during a recovery hold. As with Debit, the cost that
// crosses the budget is allowed.
func (e *tokenEngine) consume(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, Balance) {
	switch {
	case p.isOnHold(nil, e.m.now):
		return e.m.denial(strategy.ReasonRecovering, p.Limit, p.notBefore), Balance{}
	case cost > 0 && e.ensureMeters(p, key) != nil:
		return e.countOverflow(p, key, cost, true), Balance{}
	}
	d, before := e.testTokens(p, key, cost), e.effectiveMeter(p, key)
	var leased leasedCredits
	e.eachLedger(p, key, &before, func(_ *policyState, b *budget) { leased.add(e.m, &b.Ledger) })
	if !d.Allowed {
		leased.explainShortfall(&d, before.Served+1-p.Limit, e.m.now)
	}
	if cost > 0 {
		e.addTokens(p, key, cost)
	}
	balance := Balance{Net: p.Limit - before.Served - cost, Leased: leased.total}
	if d.Allowed && leased.total > 0 {
		e.completeAdmission(p, key, &d)
	}
	d.Remaining = int64(max(0, balance.Net+balance.Leased))
	return d, balance
}

// countOverflow decides and counts the tokens of a key that lacks a meter for which there is no room.
// If incurred is true, the tokens count even if the budget was already exhausted.
func (e *tokenEngine) countOverflow(p *policyState, key []byte, tokens escrow.Credits, incurred bool) strategy.Decision {
	d := e.testTokens(p, key, tokens)
	if sketched := e.m.overflow(p, &d); d.Allowed || sketched && incurred {
		e.addTokens(p, key, tokens)
	}
	return d
}

// testTokens returns the decision for a key that spends the given number of tokens, and counts nothing.
func (e *tokenEngine) testTokens(p *policyState, key []byte, tokens escrow.Credits) strategy.Decision {
	x := e.effectiveMeter(p, key)
	left := p.Limit - x.Served
	if left <= 0 {
		return e.m.denial(strategy.ReasonLimit, p.Limit, x.End)
	}
	return strategy.Decision{Allowed: true, Limit: int64(p.Limit), Remaining: int64(max(0, left-tokens)), ResetAt: int64(x.End)}
}

// addTokens counts tokens in the key's meter, and in that of the policy's previous pool if it still
// applies. The sketch stands in for a meter for which there is no room.
func (e *tokenEngine) addTokens(p *policyState, key []byte, tokens escrow.Credits) {
	pools := []string{p.Pool}
	if past, moved := p.previousPool(e.m.now); moved {
		pools = append(pools, past)
	}
	for _, pool := range pools {
		if x, err := e.editMeter(p, pool, key); err == nil {
			x.Consume(tokens)
		} else if p.Overflow() == policy.Sketch {
			before := e.meterOfNewKey(p, pool, key)
			e.m.sketches.record(p, p.meterSketchID(pool), key, strategy.WindowSummary(int64(before.Served+tokens), int64(before.End)))
		}
	}
	p.Counters.addWithoutHolder(tokens, 0)
}
