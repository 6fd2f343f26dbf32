package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A region never denies a request under a policy of the root, because it cannot know that the limit is
// used up. It admits the request if its escrows cover all of it, and otherwise leaves it to the root.

// An escrowPart is the cost of a command for one key of an inherited policy.
type escrowPart struct {
	policy *policyState
	key    []byte
	cost   escrow.Credits
}

// decide executes a check, a stack or a debit whose parts all have policies that are served from
// escrows. Parts may repeat a key. The result is one of these, and only the first charges anything:
//
//   - Each part is allowed.
//   - Wait is set, if the command needs credits of the guaranteed minimum, which the root cannot
//     spend, and the region will soon be able to cover it; see mustWait.
//   - ForwardToRoot is set.
//   - Err wraps region.ErrParentUnreachable.
func (e *regionEngine) decide(parts []escrowPart) Result {
	// waiting is the first part that the region can cover later.
	var waiting *escrowPart
	forward, allInShadow := false, areInShadow(parts)
	for _, x := range sumCosts(parts) {
		switch o, err := e.offerOf(x.policy, x.key); {
		case err == nil && x.cost <= o.Available:
		case (allInShadow || !x.policy.Shadow) && e.mustWait(&x, &o, err): // A part in shadow mode must not hold up the others.
			if waiting == nil {
				waiting = &x
			}
		default:
			forward = true
			// A request that the root will deny is no reason to hold credits.
			if err == nil && x.cost <= o.Remaining() || err != nil && x.cost <= x.policy.inheritedLimit(x.key, o.regionEscrow) {
				e.reportDemand(x.policy, x.key, Demand{Cost: x.cost, Forwarded: true})
			}
		}
	}
	switch {
	case forward && e.parent.Unreachable:
		return Result{Err: fmt.Errorf("policy: %q: %w", parts[0].policy.Name, region.ErrParentUnreachable)}
	case forward:
		return Result{ResultDetails: ResultDetails{ForwardToRoot: true}}
	case waiting != nil:
		return e.waitFor(waiting, parts)
	}
	res := Result{Decisions: e.m.allocDecisions(len(parts))}
	for i, x := range parts {
		if o, err := e.offerOf(x.policy, x.key); err == nil { // The loop above has ruled out an error.
			res.Decisions[i] = e.charge(x.policy, x.key, &o, x.cost)
		}
	}
	return res
}

// areInShadow reports whether the policies of all parts are in shadow mode.
func areInShadow(parts []escrowPart) bool {
	return !slices.ContainsFunc(parts, func(x escrowPart) bool { return !x.policy.Shadow })
}

// sumCosts returns one part for each key, with the sum of the key's costs.
func sumCosts(parts []escrowPart) []escrowPart {
	if len(parts) == 1 {
		return parts
	}
	type budgetKey struct {
		policy *policyState
		key    string
	}
	sums, places := make([]escrowPart, 0, len(parts)), make(map[budgetKey]int, len(parts))
	for _, x := range parts {
		k := budgetKey{x.policy, string(x.key)}
		if i, known := places[k]; known {
			sums[i].cost = min(sums[i].cost+x.cost, escrow.MaxCredits+1)
		} else {
			places[k], sums = len(sums), append(sums, x)
		}
	}
	return sums
}

// mustWait reports whether a part that the region does not cover should wait instead of being forwarded.
// o and err are the results of offerOf.
func (e *regionEngine) mustWait(x *escrowPart, o *offer, err error) bool {
	switch {
	case errors.Is(err, region.ErrBetweenWindows):
		return x.cost <= x.policy.minimum.Credits
	case errors.Is(err, region.ErrNoEscrow):
		// After an election or a change of the policies, the minimum needs the parent's next reply.
		return o.regionEscrow != nil && o.Minimum > 0 && x.cost <= o.Minimum-o.Outstanding() && e.parent.Earliest(e.m.now) < o.Window().End
	case err != nil:
		return false
	}
	// The rest of the minimum can pay a part of the cost, if the parent grants the other part.
	needsGrant := o.Outstanding() < o.Minimum && o.TTL > 0 && !e.parent.Unreachable && x.cost-o.Available <= o.ParentLeft
	return needsGrant || e.canRecallFor(o, x.cost)
}

// canRecallFor reports whether a request that the available credits do not cover should wait for the
// region's own holders. The root cannot spend the guaranteed minimum, so the region recalls that
// itself. Granted credits are left to the root's recall, unless the parent is unreachable.
func (e *regionEngine) canRecallFor(o *offer, cost escrow.Credits) bool {
	missing := cost - o.Available
	if missing > o.Unspent() || cost > o.Minimum-o.Used() && (!e.parent.Unreachable || o.TTL == 0) {
		return false
	}
	return missing <= o.Leased(e.m.now, e.m.sessions.isCurrent).Recallable
}

// waitFor returns the result of a command with the given parts that must wait for the part x. It
// starts the recall, or reports the demand, that x needs.
func (e *regionEngine) waitFor(x *escrowPart, parts []escrowPart) Result {
	p, res := x.policy, Result{Decisions: e.m.allocDecisions(len(parts))}
	reason, retry := strategy.ReasonLeasedElsewhere, minLeasedRetry
	o, err := e.offerOf(p, x.key)
	end, limit, remaining := o.Window().End, p.inheritedLimit(x.key, o.regionEscrow), o.Remaining()
	switch {
	case err == nil && e.canRecallFor(&o, x.cost):
		o.StartRecall(escrow.RecallReturns, e.m.now, e.m.sessions.isCurrent, e.m.notifier(p, x.key))
		retry = min(retry, end-o.RootNow)
		res.Wait = p.newWait(x.key, x.cost, min(o.LatestRecall().End, e.m.now+retry), true)
	case errors.Is(err, region.ErrBetweenWindows):
		reason, retry = strategy.ReasonUnavailable, e.parent.Root.Rates.MaxElapsed(end-e.parent.Earliest(e.m.now))+clock.Resolution
		res.Wait = p.newWait(x.key, x.cost, e.m.now+retry, false)
	default: // The leader's next request is delayed by a fraction of a round trip at most.
		e.reportDemand(p, x.key, Demand{Shortfall: x.cost, Need: x.cost})
		reason, retry = strategy.ReasonUnavailable, e.parent.RoundTrip()*5/4+escrow.RecallGrace/2
		res.Wait = p.newWait(x.key, x.cost, e.m.now+retry, false)
	}
	for i := range res.Decisions {
		res.Decisions[i] = strategy.Decision{
			Reason: reason, Limit: int64(limit), Remaining: int64(remaining), ResetAt: int64(end), RetryAfter: int64(retry),
		}
		if areInShadow(parts) {
			res.Decisions[i].AdmitInShadow()
		}
	}
	return res
}

// recallProgress implements Machine.RecallProgress for an inherited policy.
func (e *regionEngine) recallProgress(p *policyState, key []byte) (available escrow.Credits, awaitsAnswers bool) {
	s := e.escrows.Get(escrowKey(nil, p.Name, p.rate != nil, key))
	if s == nil {
		return 0, false
	}
	return s.Free(), s.AwaitsAnswers(e.m.now)
}

// charge spends cost credits that the offer covers, and returns the decision.
func (e *regionEngine) charge(p *policyState, key []byte, o *offer, cost escrow.Credits) strategy.Decision {
	d := strategy.Decision{Limit: int64(p.inheritedLimit(key, o.regionEscrow)), ResetAt: int64(o.Window().End)}
	o.removeFromSums()
	d.Allowed = o.Spend(cost)
	o.addToSums()
	p.Counters.addWithoutHolder(cost, 0)
	e.reportDemand(p, key, Demand{Cost: cost})
	d.Remaining = int64(o.Remaining())
	if o.TenantShare > 0 {
		d.Limit, d.Remaining = int64(o.TenantShare), min(d.Remaining, int64(o.TenantShare))
	}
	p.applyShadow(&d)
	return d
}

// runCheck executes a Check command in a region, under a policy of the root. It fails with ErrForward
// if only the root serves checks of the policy, or the command names a plan or a limit.
func (e *regionEngine) runCheck(p *policyState, c checkView, r *reader) (Result, error) {
	parts := make([]escrowPart, 0, min(c.keys, len(r.buf)))
	for n := c.keys; n > 0 && r.err == nil; n-- {
		parts = append(parts, escrowPart{p, r.key(), escrow.Credits(c.cost)})
	}
	if r.err != nil || !p.ServedFromEscrow(policy.Check) || c.requested != (policy.Requested{}) {
		return Result{Err: p.forwardError()}, r.err
	}
	return e.decide(parts), nil
}

// decideStack executes a Stack whose parts all have inherited policies that are served from
// escrows, and none of which lowers its limit, names a plan or names a second tenant, or a Stack
// that needs all of its parts and mixes inherited policies with the region's own. ok is false for
// any other stack.
func (e *regionEngine) decideStack(stack []stackPart, anyOf bool) (res Result, ok bool) {
	if e.parent.Owner == "" {
		return res, false
	}
	own := slices.DeleteFunc(slices.Clone(stack), e.isInheritedPart)
	if len(own) > 0 && len(own) < len(stack) && !anyOf {
		return e.testOwnParts(stack, own), true
	}
	var parts []escrowPart
	for i := range stack {
		x := &stack[i]
		p, err := e.m.policyFor(x.policyName, policy.Stack)
		if err != nil || !p.inherited || !p.ServedFromEscrow(policy.Stack) || x.limit > 0 || x.requested != (policy.Requested{}) {
			return res, false
		}
		isOtherTenant := func(y escrowPart) bool { return y.policy == p && !bytes.Equal(y.key, x.key) }
		if p.Kind == policy.Fair && slices.ContainsFunc(parts, isOtherTenant) {
			return res, false
		}
		parts = append(parts, escrowPart{p, x.key, escrow.Credits(x.cost)})
	}
	return e.decide(parts), true
}

func (e *regionEngine) isInheritedPart(x stackPart) bool { return e.m.Inherits(string(x.policyName)) }

// testOwnParts tests the parts of a mixed stack that have policies of the region, and charges nothing. If
// they deny the stack, the inherited parts count as allowed. Otherwise the result is ForwardToRoot, and
// the caller must charge both sides.
func (e *regionEngine) testOwnParts(stack, own []stackPart) Result {
	wanted := e.m.wantResults
	e.m.wantResults = true
	res := e.m.decideOwnStack(own, false, false)
	e.m.wantResults = wanted
	if res.Err != nil {
		return res
	}
	tested := res.Decisions
	if !slices.ContainsFunc(tested, func(d strategy.Decision) bool { return !d.Allowed }) {
		return Result{ResultDetails: ResultDetails{ForwardToRoot: true}}
	}
	res.Decisions = e.m.allocDecisions(len(stack))
	for i, x := range stack {
		if e.isInheritedPart(x) {
			p := e.m.policies.Get(x.policyName)
			limit := int64(p.inheritedLimit(x.key, nil))
			res.Decisions[i] = strategy.Decision{Allowed: true, Unenforced: p.Shadow, Limit: limit, Remaining: limit}
		} else {
			res.Decisions[i], tested = tested[0], tested[1:]
		}
	}
	return res
}

// debit executes a Debit command in a region, under a policy of the root. A token budget allows one
// debit to exceed what remains of it, which only the root can pick among all regions.
func (e *regionEngine) debit(p *policyState, c amountView) Result {
	if c.requested != (policy.Requested{}) {
		return Result{Err: p.forwardError()}
	}
	return e.decide([]escrowPart{{p, c.key, escrow.Credits(c.n)}})
}

// forwardToRootReply stores a ForwardToRoot result in an Idempotent or a Sequenced. A retry is then
// forwarded to the root again, which recognizes it, even if the region has got credits in the meantime.
var forwardToRootReply = replyCodec{
	matches: func(r *Result) bool { return r.ForwardToRoot },
	append:  func(b []byte, _ *Result) []byte { return b },
	read:    func(_ *reader, res *Result) { res.ForwardToRoot = true },
}

// consume executes one part of a Consume command in a region, under a policy of the root.
//
// The root cannot spend the region's guaranteed minimum, so a region that spends it first pays from its
// escrow, and allows the part if the escrow covers the cost. If it does not, or if the region
// has no minimum or the part names a plan or a limit, the decision is zero, and the negated Net of
// the returned Balance is the cost that the root must still count.
func (e *regionEngine) consume(p *policyState, k *locatedKey, cost escrow.Credits) (strategy.Decision, Balance) {
	if key := k.key; p.SpendsMinimumFirst() && p.minimum.Credits > 0 && k.requested == (policy.Requested{}) {
		o, err := e.offerOf(p, key)
		if err == nil && o.Available >= max(cost, 1) {
			return e.charge(p, key, &o, cost), Balance{}
		}
		if err == nil && o.Available > 0 {
			cost -= o.Available
			e.charge(p, key, &o, o.Available)
		}
	}
	return strategy.Decision{}, Balance{Net: -cost}
}
