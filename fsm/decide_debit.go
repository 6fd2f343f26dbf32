package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/policy"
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
			*res = m.debit(&c)
		}
		return r.err
	},
	expect: (*Machine).expectDebit,
})

// expectDebit implements commandSpec.expect for a Debit.
func (m *Machine) expectDebit(r *reader) bool {
	c := r.debit()
	if p := m.policies.Edit(c.policy); p != nil {
		m.ledgers.finder().Expect(m.ledgers.finder().Locate(m.tableKey(p.id, c.key)))
	}
	return true
}

// debit executes a Debit command.
func (m *Machine) debit(c *amountView) Result {
	p, err := m.policyFor(c.policy, policy.Debit)
	if err != nil {
		return Result{Err: err}
	}
	if p.inherited {
		return m.regions.debit(p, *c)
	}
	if err := p.checkRequested(c.requested); err != nil {
		return Result{Err: err}
	}
	res := Result{Decisions: m.allocDecisions(1)}
	res.Decisions[0], res.Wait = decideAsStack(m, p, &locatedKey{key: c.key, at: m.locateKey(p, c.key), requested: c.requested}, c.n)
	return res
}
