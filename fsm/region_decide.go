package fsm

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Under a policy of the root, a region decides the keys that are at home there. All other keys are remote. A region cannot know that
// the limit of a remote key is used up, so it admits a request if its escrows cover it, and otherwise leaves it to the root or, while
// the region is cut off, to the policy's fallback; see region_fallback.go.

// decideInRegion decides a charge of which the given number of parts have inherited policies.
func (c *charging) decideInRegion(inherited int, res *Result) error {
	if c.substituteFallbacks() {
		return c.decideWithFallbacks(res)
	}
	isAllIncurred, isMixed := c.isAllIncurred(), inherited < len(c.requested)
	mayBeChargedInPart := c.mode == ModeEach || c.hasAlternative
	// Package decide divides such a request into groups of parts, and submits each group by itself.
	needsSplit := c.hasIncurred || (isMixed && mayBeChargedInPart)
	if c.mode == ModeTest || (needsSplit && !isAllIncurred) {
		return c.forwardError()
	}
	held := 0
	c.usesHomes = c.mayUseHomes()
	if c.usesHomes {
		held = c.findHeldKeys()
		if c.awaitRenewal(res) {
			return nil
		}
	}
	hasSeparateParts := c.mode == ModeEach && len(c.requested) > 1
	switch {
	case isAllIncurred, held > 0 && hasSeparateParts:
		return c.decideEach(res)
	case held > 0 && (held == inherited || c.areRemotePartsCovered()):
		return c.decideAtHome(res)
	case held > 0 && c.mustTestAtHome():
		c.needsRoot = true
		return c.decideAtHome(res)
	}
	for i := range c.requested { // The root must see all of its parts together.
		c.requested[i].held = nil
	}
	switch {
	case isMixed:
		return c.decideOwnParts(res)
	case held == 0 && c.isServedFromEscrows():
		return c.payFromEscrows(res)
	case !c.usesHomes:
		return c.forwardError()
	case held == 0 && c.mode == ModeAll:
		c.reportEscrowDemand()
	}
	return c.leaveToRoot(res)
}

// mustTestAtHome reports whether the home must test its keys although the request also needs the root. Neither the root nor a fail
// mode knows what the home does. In the other cases the root's denial is better, because it covers all parts.
func (c *charging) mustTestAtHome() bool {
	if c.hasAlternative { // An alternative at the root may admit what the home would deny.
		return false
	}
	return c.m.Parent().Unreachable || c.hasBlockedHeldKey()
}

// isAllIncurred reports whether the costs of all parts were already spent.
func (c *charging) isAllIncurred() bool {
	return !slices.ContainsFunc(c.requested, func(q requestedPart) bool { return !q.isIncurred })
}

// leaveToRoot makes res say that the root must decide the charge, and counts the charge towards a home for its keys. Unlike
// ErrForward, that result is stored, so a retry goes to the root too, even if the region could decide it by then.
func (c *charging) leaveToRoot(res *Result) error {
	if c.m.Parent().Unreachable {
		return fmt.Errorf("policy: %q: %w", c.requested[0].policy.Name, region.ErrParentUnreachable)
	}
	switch {
	case !c.usesHomes:
	case c.mode == ModeEach:
		for i := range c.requested {
			c.reportAsk(c.requested[i : i+1])
		}
	default:
		c.reportAsk(c.requested)
	}
	*res = Result{ResultDetails: ResultDetails{ForwardToRoot: true}}
	return nil
}

// escrowParts returns the remote parts of the charge for which an escrow may pay.
func (c *charging) escrowParts() (parts []escrowPart) {
	for i := range c.requested {
		if q := &c.requested[i]; q.isRemote() && q.isServedFromEscrow() {
			parts = append(parts, q.inEscrow())
		}
	}
	return parts
}

// areRemotePartsCovered reports whether the escrows can pay for all remote parts now.
func (c *charging) areRemotePartsCovered() bool {
	if c.hasAlternative { // decideAll skips the remote parts, so it cannot choose among alternatives.
		return false
	}
	return c.isServedFromEscrows() && c.m.regions.covers(c.escrowParts())
}

// covers reports whether the escrows can pay for all of the parts now.
func (e *regionEngine) covers(parts []escrowPart) bool {
	waiting, forward, err := e.test(parts, false)
	return waiting == nil && !forward && err == nil
}

// reportEscrowDemand lets the shared limits of a stack earn their escrows, without which its other keys get no home.
func (c *charging) reportEscrowDemand() {
	if parts := c.escrowParts(); len(parts) > 0 && !c.hasAlternative {
		_, _, _ = c.m.regions.test(parts, false) // The root decides the stack in any case.
	}
}

// decideAtHome decides a charge in which each part is at home here, has a policy of the region, or is covered by an escrow. If
// c.needsRoot is true, the charge has other parts too, and can only be denied here.
func (c *charging) decideAtHome(res *Result) error {
	if err := c.decideAll(res); err != nil {
		return err
	}
	switch {
	case c.exceedsHalf, c.needsRoot && c.isAdmitted:
		return c.leaveToRoot(res)
	case c.isAdmitted && res.Wait == nil:
		c.chargeEscrows(res)
	default:
		c.reportNotAsked(res)
	}
	return nil
}

// decideRemotePart decides the remote part with the index i by itself, or leaves it to the root.
func (c *charging) decideRemotePart(res *Result, i int) {
	e, q := &c.m.regions, &c.requested[i]
	var d strategy.Decision
	if c.isCoveredAlone(q) {
		d = e.chargeCovered(q)
	}
	if c.usesHomes && !d.Allowed {
		c.reportAsk(c.requested[i : i+1])
	}
	c.report(res, i, d, Balance{})
}

// isCoveredAlone reports whether the escrow of the remote part q can pay for q now, if q is decided by itself.
func (c *charging) isCoveredAlone(q *requestedPart) bool {
	return !q.isIncurred && q.isServedFromEscrow() && c.m.regions.covers([]escrowPart{q.inEscrow()})
}

// chargeEscrows pays for the remote parts, which the escrows must cover unless they are left out.
func (c *charging) chargeEscrows(res *Result) {
	for i := range c.requested {
		switch q := &c.requested[i]; {
		case q.isLeftOut:
			limit := int64(q.policy.inheritedLimit(q.key, nil))
			c.report(res, i, strategy.Decision{Reason: strategy.ReasonUnavailable, Limit: limit, Remaining: limit}, Balance{})
		case q.isRemote():
			c.report(res, i, c.m.regions.chargeCovered(q), Balance{})
		}
	}
}

// chargeCovered pays for a part that regionEngine.test has found to be covered.
func (e *regionEngine) chargeCovered(q *requestedPart) strategy.Decision {
	o, err := e.offerOf(q.policy, q.key)
	if err != nil { // The test has ruled that out.
		return strategy.Decision{}
	}
	return e.charge(q.policy, q.key, &o, escrow.Credits(q.cost))
}

// forwardError returns the error for a charge that only the root can decide. A part must have an inherited policy.
func (c *charging) forwardError() error {
	i := slices.IndexFunc(c.requested, func(q requestedPart) bool { return q.policy.inherited })
	return c.requested[i].policy.forwardError()
}

// decideOwnParts tests those parts of a charge that have policies of the region, and charges nothing. If they deny the
// request, the inherited parts count as allowed. Otherwise the result is ForwardToRoot, and the caller must charge both sides.
func (c *charging) decideOwnParts(res *Result) error {
	c.needsRoot = true
	if err := c.decideAll(res); err != nil {
		return err
	}
	if c.isAdmitted {
		*res = Result{ResultDetails: ResultDetails{ForwardToRoot: true}}
		return nil
	}
	c.reportNotAsked(res)
	return nil
}

// reportNotAsked lets the remote parts of a denied charge count as allowed.
func (c *charging) reportNotAsked(res *Result) {
	for i := range c.requested {
		if q := &c.requested[i]; q.isRemote() {
			limit := int64(q.policy.inheritedLimit(q.key, nil))
			c.report(res, i, strategy.Decision{Allowed: true, Limit: limit, Remaining: limit}, Balance{})
		}
	}
}

// isServedFromEscrow reports whether an escrow may pay for the part. It cannot if the part changes its limit.
func (q *requestedPart) isServedFromEscrow() bool {
	return q.policy.ServedFromEscrow(policy.Charge) && q.ownLimit == 0 && q.requested == (policy.Requested{})
}

// isServedFromEscrows reports whether the region's escrows may pay for all remote parts of a charge. They
// cannot if it makes a reservation, is undoable, or needs two tenants of one fair share together.
func (c *charging) isServedFromEscrows() bool {
	for i := range c.requested {
		q := &c.requested[i]
		if !q.isRemote() {
			continue
		}
		if !q.isServedFromEscrow() {
			return false
		}
		isOtherTenant := func(y requestedPart) bool { return y.policy == q.policy && !bytes.Equal(y.key, q.key) }
		if q.policy.Kind == policy.FairShare && c.mode == ModeAll && slices.ContainsFunc(c.requested[:i], isOtherTenant) {
			return false
		}
	}
	return !c.needsOwner()
}

// payFromEscrows decides a charge whose parts are all remote and served from escrows, in any mode. The result is one of these, and only
// the first charges anything:
//
//   - Each part is allowed. A crossing part must be covered in full too, because only the root can pick the one that
//     crosses the limit among all regions.
//   - Wait is set, if the region's own holders can return what the charge lacks; see regionEngine.canRecallFor.
//   - ForwardToRoot is set.
//   - The error wraps region.ErrParentUnreachable.
func (c *charging) payFromEscrows(res *Result) error {
	e, parts := &c.m.regions, c.escrowParts()
	waiting, forward, err := e.test(parts, areInShadow(c.requested))
	switch {
	case err != nil:
		return err
	case forward:
		return c.leaveToRoot(res)
	case waiting != nil:
		var denial strategy.Decision
		denial, res.Wait = e.waitFor(waiting)
		for i := range parts {
			c.report(res, i, denial, Balance{})
		}
	default:
		c.chargeEscrows(res)
	}
	return nil
}

// An escrowPart is the cost of a command for one key of an inherited policy.
type escrowPart struct {
	policy   *policyState
	key      []byte
	cost     escrow.Credits
	isShadow bool
}

// inEscrow returns the cost of q under its policy.
func (q *requestedPart) inEscrow() escrowPart {
	return escrowPart{q.policy, q.key, escrow.Credits(q.cost), q.isShadow}
}

// test finds out whether the escrows cover all parts, which may repeat a key, and reports the demand for those that they do
// not cover. forward is true if the root must decide. Otherwise waiting is the first part that the region can cover only
// later, or nil. test fails if the root must decide and is unreachable.
func (e *regionEngine) test(parts []escrowPart, allInShadow bool) (waiting *escrowPart, forward bool, _ error) {
	for _, x := range sumCosts(parts) {
		x.cost = max(1, x.cost)
		mayWait := allInShadow || !x.isShadow // A part in shadow mode must not hold up the others.
		switch o, err := e.offerOf(x.policy, x.key); {
		case err == nil && x.cost <= o.Available:
		case err == nil && mayWait && e.canRecallFor(x.policy, &o, x.cost):
			if waiting == nil {
				waiting = &x
			}
		default:
			forward = true
			var obtainable escrow.Credits
			if err == nil {
				obtainable = o.Remaining()
			} else {
				obtainable = x.policy.inheritedLimit(x.key, o.regionEscrow)
			}
			if x.cost <= obtainable { // A request that the root will deny is no reason to hold credits.
				e.reportDemand(x.policy, x.key, Demand{Cost: x.cost, Forwarded: true})
			}
		}
	}
	if forward && e.parent.Unreachable {
		return nil, false, fmt.Errorf("policy: %q: %w", parts[0].policy.Name, region.ErrParentUnreachable)
	}
	return waiting, forward, nil
}

// sumCosts returns one part for each key, with the sum of the key's costs.
func sumCosts(parts []escrowPart) []escrowPart {
	if len(parts) == 1 {
		return parts
	}
	sums, places := make([]escrowPart, 0, len(parts)), make(map[keyOfPolicy]int, len(parts))
	for _, x := range parts {
		k := keyOfPolicy{x.policy, string(x.key)}
		if i, known := places[k]; known {
			sums[i].cost = min(sums[i].cost+x.cost, escrow.MaxCredits+1)
			sums[i].isShadow = sums[i].isShadow && x.isShadow
		} else {
			places[k], sums = len(sums), append(sums, x)
		}
	}
	return sums
}

// canRecallFor reports whether a request that the available credits do not cover should wait for the
// region's own holders. A recall is left to the root, unless the parent is unreachable.
func (e *regionEngine) canRecallFor(p *policyState, o *offer, cost escrow.Credits) bool {
	missing := cost - o.Available
	if missing > o.Unspent() || !e.parent.Unreachable || o.TTL == 0 {
		return false
	}
	return missing <= e.m.leased(p, &o.Ledger, e.m.now).Recallable
}

// waitFor starts the recall for a part that canRecallFor has accepted. It returns the wait, and the denial for a request
// that cannot wait.
func (e *regionEngine) waitFor(x *escrowPart) (denial strategy.Decision, wait *Wait) {
	p := x.policy
	o, _ := e.offerOf(p, x.key) // The test has ruled out an error.
	end := o.Window().End
	recallEnd, retry := e.m.startRecall(p, x.key, &o.Ledger, escrow.RecallReturns), min(minLeasedRetry, end-o.RootNow)
	return strategy.Decision{
		Reason: strategy.ReasonLeasedElsewhere, Limit: int64(p.inheritedLimit(x.key, o.regionEscrow)), Remaining: int64(o.Remaining()),
		ResetAt: int64(end), RetryAfter: int64(retry),
	}, p.newWait(x.key, x.cost, min(recallEnd, e.m.now+retry), true)
}

// recallProgress implements Machine.RecallProgress for an inherited policy.
func (e *regionEngine) recallProgress(p *policyState, key []byte) (available escrow.Credits, awaitsAnswers bool) {
	s := e.findEscrow(escrowKey(nil, p.Name, p.rate != nil, key))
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
	if cost > 0 {
		d.ChargedAt = int64(min(max(o.Window().Start, o.RootNow), o.Window().End-1))
	}
	p.Counters.addWithoutHolder(cost, 0)
	e.reportDemand(p, key, Demand{Cost: cost})
	d.Remaining = int64(o.Remaining())
	if o.TenantFairShare > 0 {
		d.Limit, d.Remaining = int64(o.TenantFairShare), min(d.Remaining, int64(o.TenantFairShare))
	}
	return d
}

// forwardToRootReply stores a ForwardToRoot result in an Idempotent or a Sequenced. A retry is then
// forwarded to the root again, which recognizes it, even if the region has got credits in the meantime.
var forwardToRootReply = replyCodec{
	matches: func(r *Result) bool { return r.ForwardToRoot },
	append:  func(b []byte, _ *Result) []byte { return b },
	read:    func(_ *reader, res *Result) { res.ForwardToRoot = true },
}
