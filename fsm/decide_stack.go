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

// Stack is the command that decides one request under several policies at the same instant. Unless
// Any is set, it charges either all of its parts or none. Its Result has one decision for each
// part; see strategy.StackDecision. If the Result has an error, nothing was charged.
//
// Every policy must serve policy.Stack. A region refuses a Stack that names an inherited policy
// with ErrForward, unless regionEngine.decideStack serves it. A Stack may name only one tenant of each Fair policy. Parts with the same
// policy and key are merged into one part, which has the sum of their costs and the lowest of their
// limits.
//
// A part in shadow mode counts as allowed; see decide_shadow.go.
type Stack struct {
	Parts []Part // 1 to MaxParts
	// Any admits the request if at least one part can pay its cost, and charges only the parts that
	// can.
	Any      bool
	MaxDelay int64 // as Check.MaxDelay, for each part
}

// A Part is the cost of a request for one key of one policy.
type Part struct {
	Policy, Key string
	Cost        int64 // in [1, strategy.MaxCost]; in a Consume it may also be 0
	// Limit lowers the policy's limit for this request only. It is in [0, strategy.MaxCost], where
	// 0 means the policy's limit. Only a policy of the kind policy.Plain whose strategy is
	// fixedWindow or a non-rolling quota accepts a Limit. Any other policy refuses the whole
	// command with a FieldError.
	Limit int64
	// Requested is the plan or the limit that the request names. Unlike Limit, it replaces the limit of the
	// policy, and sets the capacity of the key's ledger. A plan that the policy does not have refuses the
	// whole command with ErrUnknownPlan.
	Requested policy.Requested
}

// MaxParts is the maximum number of parts in a Stack or a Consume.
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
		if err := validateRequested(p.Requested); err != nil {
			return err
		}
	}
	return checkMaxDelay(c.MaxDelay)
}

func (c *Stack) append(b []byte) []byte {
	b = binary.AppendUvarint(appendMaxDelay(appendBool(b, c.Any), c.MaxDelay), uint64(len(c.Parts)))
	for _, p := range c.Parts {
		b = appendRequested(appendNumbers(appendAmount(b, p.Policy, p.Key, p.Cost), p.Limit), p.Requested)
	}
	return b
}

var stackCommand = allowIdempotent(commandSpec{
	kind: KindStack,
	read: func(r *reader) Command {
		c := new(Stack)
		c.Any, c.MaxDelay = r.stack(func(v amountView, limit int64, requested policy.Requested) {
			c.Parts = append(c.Parts, Part{string(v.policy), string(v.key), v.n, limit, requested})
		})
		return c
	},
	skip: func(r *reader) { r.stack(func(amountView, int64, policy.Requested) {}) },
	run: func(m *Machine, r *reader, res *Result) error {
		m.scratch.parts = m.scratch.parts[:0]
		anyOf, maxDelay := r.stack(func(v amountView, limit int64, requested policy.Requested) {
			m.scratch.parts = append(m.scratch.parts, stackPart{
				policyName: v.policy,
				locatedKey: locatedKey{key: v.key, requested: requested},
				cost:       v.n,
				limit:      limit,
			})
		})
		if r.err != nil {
			return r.err
		}
		for i := range m.scratch.parts {
			m.scratch.parts[i].maxDelay = maxDelay
		}
		*res = m.decideStack(m.scratch.parts, anyOf)
		return nil
	},
})

// stack decodes a Stack. It calls each for every part, and returns Stack.Any and Stack.MaxDelay.
func (r *reader) stack(each func(v amountView, limit int64, requested policy.Requested)) (anyOf bool, maxDelay int64) {
	anyOf, maxDelay = r.bool(), r.maxDelay()
	n := r.count(MaxParts)
	if n == 0 {
		r.fail("a stack has no parts")
	}
	for ; n > 0 && r.err == nil; n-- {
		each(r.amountView(), int64(r.count(strategy.MaxCost)), r.requested())
	}
	return anyOf, maxDelay
}

// A stackPart is the working state of one part while a Stack is decided.
type stackPart struct {
	policyName []byte // points into the entry
	locatedKey
	cost   int64
	limit  int64 // Part.Limit: a lower limit for this request, or 0 for none
	policy *policyState
	// first is the index of the first part with the same policy and key. That part carries the
	// summed cost of all of them.
	first int
	// owner is the index of the part whose policy has this part as a window, and otherwise the part's own
	// index. hasDenial is true for a part that is denied, and for its owner unless the part is a trial window.
	owner     int
	hasDenial bool
	// exceeded is true if the part is denied because the key has used up its limit.
	exceeded bool
	// needsRecord is true if the key has no record yet, so that charging the part creates one.
	// markOverflowingParts clears it for a part that will get no record. It is never set under a Fair
	// policy, where testPart itself creates the record.
	needsRecord bool
	// neverOverflows is true if the part is admitted even if there is no room for its record.
	neverOverflows bool
	// estimated is how much of cost is the estimate of a reservation. isPending is set if the
	// estimate is charged as pending units.
	estimated int64
	isPending bool
	// tested is the sketch's estimate of the key when the part was tested.
	tested strategy.Summary
	strategy.Decision
}

// neededUnits returns how many units must be left for the part to be allowed. A debit may cross a token
// budget, but an estimate may not.
func (x *stackPart) neededUnits() int64 {
	if x.policy.Kind == policy.Meter && x.estimated == 0 {
		return 1
	}
	return x.cost
}

// isChargeable reports whether a part of an admitted stack is charged. parts is that stack.
func (x *stackPart) isChargeable(parts []stackPart) bool {
	return !x.hasDenial && !parts[x.owner].hasDenial
}

// decideStack first tests all parts and then charges them. Once resolveParts has merged duplicates,
// no two parts draw on the same credits, so each charge has the outcome that its test predicted. The
// exception are parts under the policies of a pool. They are all tested before any of them is counted, so they
// cross the budget together, as one debit.
func (m *Machine) decideStack(parts []stackPart, anyOf bool) Result {
	if res, ok := m.regions.decideStack(parts, anyOf); ok {
		return res
	}
	return m.decideOwnStack(parts, anyOf, true)
}

// decideOwnStack decides a stack whose policies belong to this cluster. If charges is false, it spends
// nothing even if the stack is allowed.
func (m *Machine) decideOwnStack(parts []stackPart, anyOf, charges bool) Result {
	if err := m.resolveParts(parts); err != nil {
		return Result{Err: err}
	}
	withWindows := appendWindowParts(m, parts)
	wait := decideParts(m, withWindows, anyOf, charges)
	if !m.wantResults {
		return Result{}
	}
	res := Result{Decisions: m.allocDecisions(len(parts)), Wait: wait}
	for i := range parts {
		res.Decisions[i] = withWindows[parts[i].first].Decision
	}
	return res
}

// decideParts sets the decisions of the results of appendWindowParts. Its arguments are those of
// decideOwnStack.
func decideParts(m *Machine, parts []stackPart, anyOf, charges bool) (wait *Wait) {
	for i := range parts {
		if x := &parts[i]; x.first == i {
			m.testPart(x)
		}
	}
	m.markOverflowingParts(parts)
	for i := range parts {
		if x := &parts[i]; x.first == i && !x.Allowed {
			owner := &parts[x.owner]
			x.hasDenial, x.exceeded = true, hasExceededLimit(m, x)
			owner.hasDenial = owner.hasDenial || !owner.policy.isTrial(x.policy)
		}
	}
	admitted, admittedIfEnforced := isAdmitted(parts, anyOf, true), isAdmitted(parts, anyOf, false)
	if admitted {
		wait = recallForShadowParts(m, parts)
	} else {
		wait = m.recallForParts(parts, anyOf)
	}
	if admitted && charges && wait == nil {
		m.chargeParts(parts, true)
	}
	if wait == nil {
		// Charging the denied parts spends nothing. It only adds them to their policies' counters of
		// refusals and sets their retry times.
		m.chargeParts(parts, false)
		for i := range parts {
			if x := &parts[i]; x.first == i && !x.Allowed {
				m.reservations.explainDenial(x.policy, x.key, x.neededUnits(), &x.Decision, m.now)
				x.exceeded = x.exceeded && x.Reason != strategy.ReasonReserved
			}
		}
	}
	joinWindowParts(parts, wait == nil)
	for i := range parts {
		x := &parts[i]
		if x.exceeded && wait == nil && (!admitted || x.isInShadow() && !admittedIfEnforced) {
			m.penalties.blockKey(x.policy, x.key, &x.Decision)
		}
		x.policy.applyShadow(&x.Decision)
	}
	return wait
}

// isAdmitted reports whether the tested parts admit their request. If appliesShadow is false, it treats
// the policies that are in shadow mode as enforced.
func isAdmitted(parts []stackPart, anyOf, appliesShadow bool) bool {
	some, all := false, true
	for i := range parts {
		if x := &parts[i]; x.first == i && x.owner == i {
			passes := !x.hasDenial || appliesShadow && x.isInShadow()
			some, all = some || passes, all && passes
		}
	}
	return all || some && anyOf
}

// recallForParts recalls the leased credits that the denied parts of a denied stack need, and returns
// the first wait. If the stack would be denied anyway, it starts no recall, and reports a part that
// lacks only recallable credits as allowed, so that the other parts determine the reason and the retry time.
func (m *Machine) recallForParts(parts []stackPart, anyOf bool) (wait *Wait) {
	isDenied := func(x *stackPart, i int) bool { return x.first == i && !x.Allowed && !x.isInShadow() }
	hopeless := false
	for i := range parts {
		hopeless = hopeless || !anyOf && isDenied(&parts[i], i) && !mayNeedRecall(m, &parts[i])
	}
	for i := range parts {
		switch x := &parts[i]; {
		case !isDenied(x, i) || !mayNeedRecall(m, x):
		case !hopeless:
			wait = cmp.Or(wait, recallForPart(m, x))
		case x.Reason == strategy.ReasonLeasedElsewhere && x.Remaining >= x.neededUnits():
			x.Allowed, x.Reason, x.RetryAfter = true, strategy.ReasonNone, 0
		}
	}
	return wait
}

// mayNeedRecall reports whether a recall could reverse the denial of a part.
func mayNeedRecall(m *Machine, x *stackPart) bool {
	isLeased := x.Reason == strategy.ReasonLeasedElsewhere
	switch {
	case x.policy.Kind == policy.Fair:
		return isLeased || x.Reason == strategy.ReasonFairShare && m.fair.hasLeases(x.policy, x.key)
	case x.policy.rate != nil:
		return isLeased && m.rates.recallableNeed(x.policy, &x.locatedKey, escrow.Credits(x.cost)) > 0
	}
	return isLeased && m.ledgers.recallableNeed(x.policy, &x.locatedKey, escrow.Credits(x.neededUnits()), escrow.Credits(x.limit)) > 0
}

// recallForPart recalls the leased credits that a denied part needs, and returns the wait for them.
func recallForPart(m *Machine, x *stackPart) *Wait {
	return m.recallCredits(x.policy, &x.locatedKey, escrow.Credits(x.neededUnits()), escrow.Credits(x.limit), &x.Decision)
}

// resolveParts looks up the policy and the record location of each part, and merges parts that have
// the same policy and key.
func (m *Machine) resolveParts(parts []stackPart) (err error) {
	for i := range parts {
		x := &parts[i]
		x.policy, err = m.localPolicy(x.policyName, policy.Stack)
		if err != nil {
			return err
		}
		if err := cmp.Or(x.policy.checkPartLimit(x.limit), x.policy.checkRequested(x.requested)); err != nil {
			return err
		}
		x.at = m.locateKey(x.policy, x.key)
		// All parts of a Fair policy match each other, whatever their keys, because they share one
		// budget.
		x.first = slices.IndexFunc(parts, func(y stackPart) bool {
			return y.policy == x.policy && (x.policy.Kind == policy.Fair || bytes.Equal(y.key, x.key))
		})
		if x.first == i {
			continue
		}
		first := &parts[x.first]
		if !bytes.Equal(first.key, x.key) {
			// Two tenants of one Fair policy cannot be tested independently, because what one
			// tenant may use depends on what the other was charged.
			return fieldError("parts", fmt.Sprintf("two tenants of policy %q", x.policyName), "one for a request")
		}
		if first.requested.Plan != x.requested.Plan || (first.requested.Limit == 0) != (x.requested.Limit == 0) {
			return fieldError("parts", fmt.Sprintf("two plans for one key of policy %q", x.policyName), "the same plan in both parts")
		}
		first.requested.Limit = min(first.requested.Limit, x.requested.Limit)
		// Keep the lower limit, where 0 means none.
		first.limit = min(cmp.Or(first.limit, x.limit), cmp.Or(x.limit, first.limit))
		first.cost, first.estimated = first.cost+x.cost, first.estimated+x.estimated
		if err := checkAmount("sum of the costs of one key", first.cost); err != nil {
			return err
		}
	}
	return nil
}

// checkPartLimit returns an error if limit, a Part.Limit, is set although the policy does not
// support it.
func (p *policyState) checkPartLimit(limit int64) error {
	if limit > 0 && (!p.hasLedgers || p.Kind != policy.Plain) {
		return fieldError("limit", limit, "none: policy %q is not a plain fixedWindow or quota with windows", p.Name)
	}
	return nil
}

// testPart sets the decision that a part would get, without charging it. For a Fair policy, the
// test still creates the tenant's account and makes the tenant active in the window, unless the tenant
// is blocked.
func (m *Machine) testPart(x *stackPart) {
	p := x.policy
	blockedUntil := m.keys.blockedUntil(p, x.key, m.now)
	if p.Kind != policy.Fair {
		// NB: The charge must start from the same estimate as the test. Charging an earlier part may raise
		// cells that this key shares, which adds nothing to this key's own usage.
		x.tested = m.estimateOf(p, &x.locatedKey, m.now)
		x.estimate = &x.tested
	}
	switch {
	case p.hasLedgers:
		m.ledgers.testPart(x)
	case p.Kind != policy.Fair:
		m.rates.testPart(x)
	default:
		x.Decision = m.fair.charge(p, &x.locatedKey, escrow.Credits(x.cost), true)
	}
	if blockedUntil != 0 {
		markBlocked(&x.Decision, blockedUntil, m.now)
		x.needsRecord = false
	}
}

// markOverflowingParts applies onMaxKeys to the parts whose keys will find no room when the allowed
// parts are charged in order.
func (m *Machine) markOverflowingParts(parts []stackPart) {
	addedInTotal := 0
	for i := range parts {
		x := &parts[i]
		if !x.needsRecord {
			continue
		}
		addedToPolicy := 0
		for j := range i {
			// Two policies of a pool add only one record for a key.
			if parts[j].needsRecord && parts[j].policy.id == x.policy.id && !bytes.Equal(parts[j].key, x.key) {
				addedToPolicy++
			}
		}
		if m.checkKeyCapacityAfter(x.policy, x.key, addedToPolicy, addedInTotal) != nil && !x.neverOverflows {
			m.newKeys++ // makes the sweep free more records
			x.policy.markOverflow(&x.Decision, m.now)
		}
		x.needsRecord = x.Allowed && !x.Overflow
		if x.needsRecord {
			addedInTotal++
		}
	}
}

// chargeParts processes the parts whose decision from testPart equals allowed. If allowed is true,
// it spends their costs. If allowed is false, it spends nothing, and only records their refusals
// and sets their retry times.
func (m *Machine) chargeParts(parts []stackPart, allowed bool) {
	for i := range parts {
		switch x := &parts[i]; {
		case x.first != i || x.Allowed != allowed || allowed && !x.isChargeable(parts):
		case allowed && x.policy.Kind == policy.Meter:
			if len(x.policy.members) > 1 { // An earlier part may have counted the key in the pool's sketch.
				x.estimate = nil
			}
			m.ledgers.charge(x.policy, &x.locatedKey, 0, escrow.Credits(x.cost), &x.Decision)
		case allowed && x.estimated > 0 && x.policy.rate != nil && m.rates.canReserve(x):
			m.rates.reservePart(x)
		case !allowed && x.Overflow && x.policy.Overflow() == policy.Deny:
			// NB: Machine.charge could admit this part, in the room that was meant for an earlier one.
			x.policy.Counters.refused++
			x.policy.Counters.countOverflow(false)
		case x.limit == 0:
			m.charge(x.policy, &x.locatedKey, x.neededUnits(), &x.Decision)
		case allowed: // charge ignores Part.Limit, so keep the decision from testPart.
			m.charge(x.policy, &x.locatedKey, x.cost, new(strategy.Decision))
			x.Remaining -= x.cost
		default:
			x.policy.Counters.refused++
			if x.Overflow {
				x.policy.Counters.countOverflow(false)
			}
		}
	}
}
