package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Stack decides one request under several policies at one instant. It charges all of its parts, or none. Its Result has a
// decision for each, see strategy.StackDecision. With an error nothing was charged.
//
// The policies must serve policy.Check. Parts with the same policy and key count as one, with the sum of their costs
// and the lowest of their limits.
type Stack struct {
	Parts []Part // 1 to MaxParts
	// Any admits the request if at least one part has enough, and charges those that have.
	Any bool
}

// A Part is what a request costs under one policy.
type Part struct {
	Policy, Key string
	Cost        int64 // in [1, strategy.MaxCost]
	// Limit lowers that of the policy for this request alone, in [0, strategy.MaxCost]; 0 leaves it. It is for Plain
	// policies that count on a ledger.
	Limit int64
}

// MaxParts bounds the parts of a Stack.
const MaxParts = strategy.MaxDimensions

func (*Stack) kind() Kind { return KindStack }

// Validate reports the first field that is out of range.
func (c *Stack) Validate() error {
	if n := len(c.Parts); n < 1 || n > MaxParts {
		return fieldError("parts", fmt.Sprintf("%d of them", n), "1 to %d", MaxParts)
	}
	for _, p := range c.Parts {
		if err := validateRequest(p.Policy, p.Key, "cost", p.Cost); err != nil {
			return err
		}
		if p.Limit < 0 || p.Limit > strategy.MaxCost {
			return fieldError("limit", p.Limit, "0 to %d", int64(strategy.MaxCost))
		}
	}
	return nil
}

func (c *Stack) append(b []byte) []byte {
	b = binary.AppendUvarint(appendBool(b, c.Any), uint64(len(c.Parts)))
	for _, p := range c.Parts {
		b = binary.AppendUvarint(appendAmount(b, p.Policy, p.Key, p.Cost), uint64(p.Limit))
	}
	return b
}

var stackCommand = allowIdempotent(commandSpec{
	kind: KindStack,
	read: func(r *reader) Command {
		c := new(Stack)
		c.Any = r.stack(func(v amountView, limit int64) {
			c.Parts = append(c.Parts, Part{string(v.policy), string(v.key), v.n, limit})
		})
		return c
	},
	skip: func(r *reader) { r.stack(func(amountView, int64) {}) },
	run: func(m *Machine, r *reader, res *Result) error {
		m.scratch.parts = m.scratch.parts[:0]
		anyOf := r.stack(func(v amountView, limit int64) {
			m.scratch.parts = append(m.scratch.parts, stackPart{policyName: v.policy, locatedKey: locatedKey{key: v.key}, cost: v.n, limit: limit})
		})
		if r.err != nil {
			return r.err
		}
		*res = m.decideStack(m.scratch.parts, anyOf)
		return nil
	},
})

// stack reads a Stack, and calls each for its parts.
func (r *reader) stack(each func(v amountView, limit int64)) (anyOf bool) {
	anyOf = r.bool()
	n := r.count(MaxParts)
	if n == 0 {
		r.fail("a stack has no parts")
	}
	for ; n > 0 && r.err == nil; n-- {
		each(r.amountView(), int64(r.count(strategy.MaxCost)))
	}
	return anyOf
}

// A stackPart is a part that is being decided.
type stackPart struct {
	policyName []byte // in the entry
	locatedKey
	cost        int64
	limit       int64 // see Part
	policy      *policyState
	first       int  // the first part with this policy and key, which has the cost of all
	needsRecord bool // to charge it makes a record
	strategy.Decision
}

// decideStack tests all parts, and then charges them. No two of them draw from the same credits, so each charge
// does what its test said.
func (m *Machine) decideStack(parts []stackPart, anyOf bool) Result {
	if err := m.resolveParts(parts); err != nil {
		return Result{Err: err}
	}
	some, all := false, true
	for i := range parts {
		if x := &parts[i]; x.first == i {
			if err := m.testPart(x); err != nil {
				return Result{Err: err}
			}
			some, all = some || x.Allowed, all && x.Allowed
		}
	}
	if all || some && anyOf {
		if err := m.checkPartsCapacity(parts); err != nil {
			return Result{Err: err}
		}
		m.chargeParts(parts, true)
	}
	m.chargeParts(parts, false) // takes nothing: it counts the refusals, and says when to ask again
	if !m.wantResults {
		return Result{}
	}
	res := Result{Decisions: m.allocDecisions(len(parts))}
	for i := range parts {
		res.Decisions[i] = parts[parts[i].first].Decision
	}
	return res
}

// resolveParts looks up the policies, and adds up the costs of parts that are the same.
func (m *Machine) resolveParts(parts []stackPart) (err error) {
	for i := range parts {
		x := &parts[i]
		x.policy, err = m.localPolicy(x.policyName, policy.Check)
		if err != nil {
			return err
		}
		if err := x.policy.checkPartLimit(x.limit); err != nil {
			return err
		}
		x.at = m.locateKey(x.policy, x.key)
		x.first = slices.IndexFunc(parts, func(y stackPart) bool {
			return y.policy == x.policy && (x.policy.Kind == policy.Fair || bytes.Equal(y.key, x.key))
		})
		if x.first == i {
			continue
		}
		first := &parts[x.first]
		if !bytes.Equal(first.key, x.key) { // what one may have depends on what the other took
			return fieldError("parts", fmt.Sprintf("two tenants of policy %q", x.policyName), "one for a request")
		}
		first.limit = min(cmp.Or(first.limit, x.limit), cmp.Or(x.limit, first.limit))
		first.cost += x.cost
		if err := checkAmount("sum of the costs of one key", first.cost); err != nil {
			return err
		}
	}
	return nil
}

// checkPartLimit returns an error if a Part under this policy cannot have this Limit.
func (p *policyState) checkPartLimit(limit int64) error {
	if limit > 0 && (!p.hasLedgers || p.Kind != policy.Plain) {
		return fieldError("limit", limit, "none: policy %q is no plain fixedWindow or quota with windows", p.Name)
	}
	return nil
}

// testPart finds out whether a part has enough, and what it has left. It charges nothing. But a tenant
// has asked, as after a denial, and an error says that there is no room for it.
func (m *Machine) testPart(x *stackPart) (err error) {
	switch p := x.policy; {
	case p.hasLedgers:
		m.ledgers.testPart(x)
	case p.Kind == policy.Fair:
		x.Decision, err = m.fair.charge(p, &x.locatedKey, escrow.Credits(x.cost), true)
	default:
		m.rates.testPart(x)
	}
	return err
}

// checkPartsCapacity returns an error unless there is room for all new keys together.
func (m *Machine) checkPartsCapacity(parts []stackPart) error {
	all := 0
	for i := range parts {
		x := &parts[i]
		x.needsRecord = x.needsRecord && x.Allowed
		if !x.needsRecord {
			continue
		}
		own := 0
		for j := range i {
			if parts[j].needsRecord && parts[j].policy == x.policy {
				own++
			}
		}
		if err := m.checkKeyCapacityAfter(x.policy, own, all); err != nil {
			m.newKeys++ // so that the sweep makes room
			return err
		}
		all++
	}
	return nil
}

// chargeParts charges the parts whose test had this outcome.
func (m *Machine) chargeParts(parts []stackPart, allowed bool) {
	for i := range parts {
		switch x := &parts[i]; {
		case x.first != i || x.Allowed != allowed:
		case x.limit == 0:
			_ = m.charge(x.policy, &x.locatedKey, x.cost, &x.Decision) // there is room for the key, or it needs none
		case allowed: // charge does not know the limit, so the decision is that of the test
			_ = m.charge(x.policy, &x.locatedKey, x.cost, new(strategy.Decision))
			x.Remaining -= x.cost
		default:
			x.policy.Counters.refused++
			x.RetryAfter = x.ResetAt - int64(m.now)
		}
	}
}
