package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A charging decides one Charge. Every request that the state machine decides directly passes through its stages, in
// this order, and each rule is applied in one of them:
//
//  1. findPolicies looks up the policies. If they belong to the root, decideInRegion finds out which parts the region can decide.
//     checkCountable fails the charge if a cost that was already spent cannot be counted.
//  2. mergeParts merges the parts that have the same count, and resolves the limit of each key.
//  3. addWindows adds a part for each further window of a policy.
//  4. Machine.testPart applies recovery holds, asks the counter whether the part has room, and applies blocks.
//     If the key is delegated, applyHalf then tests the part against the half that this cluster may admit.
//     awaitCredits holds back a part that may have to draw on a balance, until its key's count is exact.
//     testBalances lets a balance cover what the limit of a part does not.
//  5. Machine.applyMaxKeys finds the keys for which there is no room.
//  6. recallLeases recalls leased credits if they could change the outcome. The charge may then have to wait.
//  7. explainDenials finds the denials that a settlement could reverse, and those that may begin a block.
//  8. countCosts counts the costs. At a home that is cut off, countRefusals counts the refused ones towards a block.
//  9. completeDecisions and joinWindows make one decision for each part.
//  10. beginBlocks applies blockFor.
//  11. markCharges notes when the costs were counted, and markDraws what balances have paid. markFallbacks marks the decisions of a
//     cut-off region's fallbacks.
//  12. report applies shadow mode.
//
// All parts are tested before any is counted. Parts that draw on the same balance are merged or tested on top of each
// other, so the counting has the outcome that the tests have predicted. The exception are crossing parts under the
// policies of a pool, which cross the limit together, as one part.
type charging struct {
	m *Machine
	// now is the cluster clock, or a later time in Machine.Test.
	now clock.Millis
	// homeNow is the same instant for the keys that are at home in this region; see Machine.HomeTime.
	homeNow clock.Millis
	chargeTerms
	requested []requestedPart

	// parts holds the merged parts of the request that is being decided, followed by their windows.
	parts []part
	// canWait is false if the charge must not have a Wait, because it charges something in any case.
	canWait bool
	// needsRoot is true if the request has further parts, which only the root can decide. If the parts here admit the
	// request, they are then not charged yet.
	needsRoot bool
	// usesHomes is true if keys that are delegated to this region may pay for the charge.
	usesHomes bool
	// exceedsHalf is true if the request needs more of a key than its home may admit. Nothing is decided or charged then.
	exceedsHalf bool
	// testsReservation is true if the charging is in ModeTest, and tests a charge that would make a reservation.
	testsReservation bool
	// grantsLease is true if the charging only tests the key of a Fleet lease.
	grantsLease bool
	// isWhollyInShadow is true if all requested parts are in shadow mode.
	isWhollyInShadow bool
	// isAdmitted is true if the parts admit the request.
	isAdmitted bool
}

// newCharging returns the machine's charging, which it reuses for each command.
func (m *Machine) newCharging() *charging {
	c := &m.scratch.charging
	clear(c.requested) // Its elements would keep the entry of the previous charge alive.
	c.dropParts()
	*c = charging{m: m, now: m.now, requested: c.requested[:0], parts: c.parts}
	return c
}

// dropParts empties c.parts.
func (c *charging) dropParts() {
	clear(c.parts)
	c.parts = c.parts[:0]
}

// execute decides the charge, and fills in res, which must be zero.
func (c *charging) execute(res *Result) {
	inherited, err := c.findPolicies()
	if err == nil {
		c.canWait, c.isWhollyInShadow = !c.hasIncurredCost, areInShadow(c.requested)
		if c.m.wantResults {
			c.allocResult(res)
		}
		switch {
		case inherited > 0:
			err = c.decideInRegion(inherited, res)
		case c.awaitReturns(res):
		case c.mode == ModeEach:
			err = c.decideEach(res)
		default:
			err = c.decideAll(res)
		}
	}
	if err != nil {
		*res = Result{Err: err}
	}
	c.applyHomeViews(res.Decisions)
}

// allocResult gives res a zero decision for each part, and a zero balance if it needs them.
func (c *charging) allocResult(res *Result) {
	res.Decisions = c.m.allocDecisions(len(c.requested))
	if c.hasIncurred {
		res.Consumed = &Consumed{Balances: make([]Balance, len(c.requested))}
	}
}

// findPolicies sets the policy of each requested part, and returns the number of parts whose policies this cluster has
// inherited from the root.
func (c *charging) findPolicies() (inherited int, _ error) {
	var p *policyState
	for i := range c.requested {
		q := &c.requested[i]
		if p == nil || p.Name != string(q.policyName) {
			p = c.lookUpPolicy(q.policyName)
			if err := c.checkServes(p, q.policyName); err != nil {
				return 0, err
			}
		}
		if p.takesPermits() {
			if err := q.preparePermits(p); err != nil {
				return 0, err
			}
		}
		if q.isAlternative && p.Then != "" {
			const want = "false, because policy %q has then, and would draw on its balance although another part fits"
			return 0, fieldError("any_of", true, want, p.Name)
		}
		q.policy, q.isShadow = p, q.isShadow || p.Shadow
		if p.inherited {
			inherited++
		} else if err := cmp.Or(p.checkPartLimit(q.ownLimit), p.checkRequested(q.requested)); err != nil {
			return 0, err
		}
	}
	if c.isReservation() {
		return inherited, CheckReservedPolicies(c.policyOwners)
	}
	return inherited, nil
}

// policyOwners yields the policy of each requested part, and whether it belongs to the root of this region.
func (c *charging) policyOwners(yield func(name string, isInherited bool) bool) {
	for i := range c.requested {
		if p := c.requested[i].policy; !yield(p.Name, p.inherited) {
			return
		}
	}
}

// checkServes returns an error unless a part of the charge may name p, the policy with the given name, which may be nil.
func (c *charging) checkServes(p *policyState, name []byte) error {
	switch {
	case p == nil || !p.isListed():
		return unknownPolicy(name)
	case p.ServesPart(c.operation, c.isReservation() || c.testsReservation):
		return nil
	case p.Serves(c.operation):
		return p.unsupportedError(policy.Charge)
	}
	return p.unsupportedError(c.operation)
}

// lookUpPolicy returns the named policy or nil. Unless the charge is a test, the caller may modify it.
func (c *charging) lookUpPolicy(name []byte) *policyState {
	if c.mode == ModeTest {
		return c.m.lookUpPolicy(name)
	}
	return c.m.editPolicy(name)
}

// checkPartLimit returns an error if limit, a Part.Limit, is set although the policy does not
// support it.
func (p *policyState) checkPartLimit(limit int64) error {
	supportsLimit := p.hasLedgers && p.Kind == policy.Limit
	if limit > 0 && !supportsLimit {
		return fieldError("limit", limit, "none: policy %q is not a limit with fixed windows", p.Name)
	}
	if limit > 0 {
		return p.checkTakesLimit("limit", limit)
	}
	return nil
}

// decideAll decides the requested parts together, in ModeAll or ModeTest. It skips those that are remote.
func (c *charging) decideAll(res *Result) error {
	if err := c.checkCountable(); err != nil {
		return err
	}
	if err := c.mergeParts(); err != nil {
		return err
	}
	if c.isReservation() {
		if err := c.m.reservations.checkParts(&c.reservation, c.requested, c.parts); err != nil {
			return err
		}
	}
	res.Wait = c.decideParts()
	for i := range c.requested {
		if q := &c.requested[i]; !q.isRemote() {
			c.report(res, i, c.decisionOf(i), c.parts[q.merged].balance)
		}
	}
	isCharged := c.isChargeable() && res.Wait == nil
	if c.isReservation() && isCharged {
		res.Reservation = c.m.reservations.store(&c.reservation, c.requested, c.parts)
	}
	return nil
}

// isChargeable reports whether the request is admitted, and needs no decision of the root before its parts are charged.
func (c *charging) isChargeable() bool { return c.isAdmitted && !c.needsRoot }

// fitsWithWindows reports whether x fits, and so do the part that owns x and all enforced windows of that part.
func (c *charging) fitsWithWindows(x *part) bool { return x.fits() && c.parts[x.owner].passes() }

// addPart appends a part for q to c.parts, and returns it.
func (c *charging) addPart(q *requestedPart) *part {
	c.parts = append(c.parts, part{})
	x := &c.parts[len(c.parts)-1]
	x.policy, x.owner = q.policy, len(c.parts)-1
	if q.held != nil {
		x.resolvedKey = resolveHeldKey(q.held, q.policy, q.key, q.requested, c.homeNow)
	} else {
		x.resolvedKey = c.m.resolveKey(q.policy, q.key, q.requested, c.now)
	}
	x.cost, x.estimated, x.ownLimit, x.maxDelay = q.cost, q.estimatedCost(), q.ownLimit, c.maxDelay
	x.isAlternative, x.isIncurred, x.isCrossing, x.isShadow = q.isAlternative, q.isIncurred, q.isCrossing, q.isShadow
	x.purpose, x.mustBeCounted, x.queued = c.purpose(), q.mustBeCounted, q.queued
	if mayWait := !q.isShadow && !q.isIncurred; mayWait && c.lead > 0 {
		x.maxDelay = c.lead
	}
	return x
}

// purpose returns the purpose of the charge's parts. chargeTerms.validate allows a reservation only in ModeAll.
func (c *charging) purpose() partPurpose {
	switch {
	case c.mode == ModeTest && c.operation == policy.Peek:
		return forContractPeek
	case c.mode == ModeTest:
		return forTest
	case c.isReservation():
		return forReservation
	}
	return forCharge
}

// timeOf returns the time at which a part is decided.
func (c *charging) timeOf(x *part) clock.Millis {
	if x.held != nil {
		return c.homeNow
	}
	return c.now
}

// estimatedCost returns how much of the part's cost awaits a settlement.
func (t *partTerms) estimatedCost() int64 {
	if t.isEstimate {
		return t.cost
	}
	return 0
}

// decideParts runs the stages from addWindows to markFallbacks on c.parts. It returns the wait of the request, if any.
func (c *charging) decideParts() *Wait {
	c.addWindows()
	c.testParts()
	isTest := c.mode == ModeTest
	c.exceedsHalf = !isTest && !c.useHeldKeys()
	if c.exceedsHalf {
		return nil
	}
	var wait *Wait
	if !isTest {
		wait = c.recallLeases()
	}
	if wait == nil {
		c.explainDenials()
	}
	if wait == nil && !isTest {
		c.countCosts()
		c.countRefusals()
	}
	c.completeDecisions()
	c.joinWindows(wait == nil && !isTest)
	if wait == nil && !isTest {
		c.beginBlocks()
	}
	c.markCharges()
	c.markDraws()
	c.markFallbacks()
	return wait
}

// testParts finds out which parts fit, and whether they admit the request.
func (c *charging) testParts() {
	for i := range c.parts {
		x := &c.parts[i]
		if x.queued > 0 && x.policy.Strategy != policy.LeakyBucket {
			x.ahead = min(x.ahead+x.queued, strategy.MaxCost)
		}
		c.testPart(x)
	}
	c.testBalances()
	c.m.applyMaxKeys(c.parts)
	for i := range c.parts {
		x := &c.parts[i]
		switch {
		case x.fits() || !c.mayRecall(x):
		case x.isTest():
			x.overruleDenial()
		default:
			x.fit = mayFitAfterRecall
		}
		x.overallFit = x.fit
		if owner := &c.parts[x.owner]; !owner.policy.isTrial(x.policy) {
			owner.overallFit = min(owner.overallFit, x.fit)
		}
	}
	c.isAdmitted = c.admits(func(x *part) bool { return x.passes() || x.isShadow })
}

// testPart tests a part against its limit and, if its key is delegated, against this cluster's half.
func (c *charging) testPart(x *part) {
	c.m.testPart(x, c.timeOf(x))
	switch {
	case x.held != nil:
		fitsLimit := x.fits()
		c.m.homes.applyHalf(x, c.homeNow)
		if fitsLimit {
			c.testAttempts(x)
		}
	case x.isTest():
		c.m.delegations.testHalf(x, c.now)
	default:
		if c.asksToWait {
			c.m.delegations.keepAtRoot(x)
		}
		c.m.delegations.applyHalf(x, c.isReservation() || c.grantsLease, c.hasNothingLeftAtHome(x))
	}
	c.awaitCredits(x)
}

// admits reports whether the request is admitted if the parts for which passes is true allow it.
func (c *charging) admits(passes func(*part) bool) bool {
	hasAlternatives, hasPassingAlternative := false, false
	for i := range c.parts {
		switch x := &c.parts[i]; {
		case x.owner != i:
		case x.isAlternative:
			hasAlternatives, hasPassingAlternative = true, hasPassingAlternative || passes(x)
		case !passes(x):
			return false
		}
	}
	return !hasAlternatives || hasPassingAlternative
}

// explainDenials refines the reasons of the parts that do not fit, before anything is counted.
func (c *charging) explainDenials() {
	for i := range c.parts {
		x := &c.parts[i]
		if x.Allowed || x.isOnHold {
			continue
		}
		fitsLimitWithoutIncurred := x.incurredAhead > 0 && x.need-x.incurredAhead <= x.Limit
		if x.Reason == strategy.ReasonTooLarge && fitsLimitWithoutIncurred {
			// A retry will not repeat the incurred cost.
			x.Reason, x.RetryAfter, x.Contract.RetryAfter = strategy.ReasonLimit, max(1, x.ResetAt-int64(c.timeOf(x))), 0
		}
		c.m.reservations.markReserved(x, c.now)
		if x.Reason == strategy.ReasonTooLarge {
			x.cause = costTooLarge
		} else if c.hasExceededLimit(x) {
			x.cause = limitUsedUp
		}
	}
}

// countCosts counts the incurred costs and, if the request is admitted, those of the parts that fit. It also keeps the
// policies' statistics.
func (c *charging) countCosts() {
	for i := range c.parts {
		x := &c.parts[i]
		isCharged := x.isIncurred || (c.isChargeable() && c.fitsWithWindows(x))
		switch {
		case x.cost == 0:
			continue
		case isCharged:
			c.countInJournal(x)
		case x.isDeniedByCounter() && x.held == nil:
			c.m.counterOf(x.policy).noteDenial(x)
		}
		if x.isShadow && c.isChargeable() && !isCharged {
			c.m.noteGap(x.policy, GapShadow, c.m.now)
		}
		if !x.fits() {
			x.policy.Counters.refused++
		}
		hasEffect := x.isCounted || !x.fits() // Otherwise the part fits, but is not charged.
		if x.room == overflows && hasEffect {
			x.policy.Counters.countOverflow(x.fits())
		}
	}
}

// completeDecisions adds to the decision of each counter what the counter does not know: a recovery hold, onMaxKeys, the key's
// balance, the end of a temporary limit, that a window has no end, and the key's block.
func (c *charging) completeDecisions() {
	for i := range c.parts {
		x := &c.parts[i]
		x.RemainingIsEstimate = x.hasLeases || x.room == overflows
		if x.isOnHold {
			x.denyOnHold(c.now)
		} else if x.room == overflows {
			x.markOverflow(c.now)
		}
		if x.isRefusedByMaxKeys() {
			x.balance = Balance{}
		}
		c.addBalance(x)
		x.balance.IsDropped = x.owesCost() && x.room == overflows && !x.policy.sketchesOverflow()
		if x.isOverCountedLimit() && x.limit.expiresAt != 0 {
			c.shortenRetry(x)
		}
		if x.policy.NeverResets() || x.policy.notBefore >= escrow.NoEnd { // Only an operator ends that hold.
			completeBalanceDecision(&x.Decision, c.now)
		}
		if x.isBlocked() {
			markBlocked(&x.Decision, x.limit.blockReason, x.limit.blockedUntil, c.timeOf(x))
		}
	}
}

// shortenRetry corrects the retry time of a denied part, if the key's plan or exception expires earlier and the limit after
// it admits the part.
func (c *charging) shortenRetry(x *part) {
	if x.ownLimit > 0 || x.policy.Kind == policy.FairShare {
		return
	}
	for end, now := x.limit.expiresAt, c.timeOf(x); end != 0 && int64(end-now) < x.RetryAfter; {
		if then := c.m.peekLimit(x.policy, x.key, x.requested, end); then.Allowed && then.Remaining >= x.need-x.ahead {
			x.RetryAfter, x.Contract.RetryAfter = int64(end-now), 0
		} else if x.held != nil {
			end = x.held.resolveLimit(x.policy, x.key, x.requested, end).expiresAt
		} else {
			end = c.m.resolveKey(x.policy, x.key, x.requested, end).limit.expiresAt
		}
	}
}

// report stores d and balance in res, as the outcome of the requested part with index i, and applies shadow mode. It does
// nothing if the caller of Apply needs no results.
func (c *charging) report(res *Result, i int, d strategy.Decision, balance Balance) {
	if res.Decisions == nil {
		return
	}
	q := &c.requested[i]
	if d != (strategy.Decision{}) { // A region leaves a part with the zero decision to the root.
		d.RemainingIsEstimate = d.RemainingIsEstimate || q.policy.inherited
		if q.isShadow {
			d.AdmitInShadow()
		}
	}
	res.Decisions[i] = d
	if q.isIncurred && res.Consumed != nil {
		res.Consumed.Balances[i] = balance
	}
}

// isUnchargedDenial implements commandSpec.isUnchargedDenial for the charge that has reported the given decisions. Beginning
// a block is no charge, and a request that shadow mode admits is not denied.
func (c *charging) isUnchargedDenial(decisions []strategy.Decision) bool {
	switch {
	case c.hasIncurredCost || len(decisions) == 0:
		return false
	case slices.Contains(decisions, strategy.Decision{}): // The root may yet charge that part.
		return false
	case c.mode == ModeEach:
		return !slices.ContainsFunc(decisions, func(d strategy.Decision) bool { return d.Allowed })
	}
	return !strategy.CombineMixed(decisions, func(i int) bool { return c.requested[i].isAlternative }).Decision().Allowed
}

// decideKey decides a cost of 1 for one key of a policy of this cluster, and returns the decision as if the policy were
// enforced. It does not wait for a recall.
func (m *Machine) decideKey(p *policyState, key []byte) strategy.Decision {
	c := m.newCharging()
	c.addPart(&requestedPart{policy: p, key: key, partTerms: partTerms{cost: 1}})
	c.decideParts()
	return c.parts[0].Decision
}

// The counters know nothing of shadow mode (policy.Policy.Shadow and Part.Shadow). They count and deny as usual, and
// charging.report then turns the denial into an admission, which has charged nothing. So no limit is overshot,
// and enforcement can begin at any time with the right counts.
//
// A part in shadow mode is charged if the request is admitted and the part itself fits. It has no effect on the parts of
// any other count, whether or not they are in shadow mode too.

// areInShadow reports whether all parts are in shadow mode.
func areInShadow(parts []requestedPart) bool {
	return !slices.ContainsFunc(parts, func(q requestedPart) bool { return !q.isShadow })
}

// applyShadow makes d an admission if the policy is in shadow mode. It serves the decisions that are not part of a charge.
func (p *policyState) applyShadow(d *strategy.Decision) {
	if p.Shadow {
		d.AdmitInShadow()
	}
}

// isTrial reports whether the window w is in shadow mode although its policy p is enforced.
func (p *policyState) isTrial(w *policyState) bool { return w.Shadow && !p.Shadow }

// joinTrialWindow returns the decision under a policy, given its decision d so far and the decision of a trial window.
// Such a window adds nothing but the reason with which it would have denied the request.
func joinTrialWindow(d, window strategy.Decision) strategy.Decision {
	window.AdmitInShadow()
	return strategy.Combine(strategy.All, []strategy.Decision{d, window}).Decision()
}
