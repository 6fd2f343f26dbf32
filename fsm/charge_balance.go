package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A prepaid balance or a lifetime allowance is a ledger whose window ends at escrow.NoEnd. The sweep therefore never removes it, its
// debt lasts, and so does its recovery hold, until a Reopen. The engines compute with that end like with any other, and it is
// removed from a decision only when the decision is complete.

// completeBalanceDecision removes the times that refer to escrow.NoEnd from d, a decision at now whose window or
// recovery hold has no end. A denial that ends sooner, such as one that a settlement may reverse, keeps its reason and its
// retry time.
func completeBalanceDecision(d *strategy.Decision, now clock.Millis) {
	d.ResetAt = int64(hideNoEnd(clock.Millis(d.ResetAt)))
	if d.Allowed || d.ContractRetryAfter() < int64(escrow.NoEnd-now) {
		return
	}
	if d.Reason == strategy.ReasonLimit {
		d.Reason = strategy.ReasonInsufficientBalance
	}
	d.RetryAfter, d.Contract.RetryAfter = 0, blockedRetry
}

// hideNoEnd returns the end of a window, or 0 if the window never ends.
func hideNoEnd(end clock.Millis) clock.Millis {
	if end == escrow.NoEnd {
		return 0
	}
	return end
}

// checkBalanceAdjustment returns an error that wraps ErrUnsupported if p never resets, and must not get the adjustment at
// now. end is the end of the key's window.
func (p *policyState) checkBalanceAdjustment(kind AdjustKind, end, now clock.Millis) error {
	switch {
	case kind == TopUp && p.NeverResets() && !p.IsBalance():
		return fmt.Errorf("policy: %q is a lifetime allowance, so a top-up is %w: raise the key's limit, or top up a prepaid balance, "+
			"which has `limit: 0` and neither plans nor patterns", p.Name, ErrUnsupported)
	case !p.IsBalance():
	case kind == Reset:
		return fmt.Errorf("policy: %q is a prepaid balance, so a reset is %w: it would give back all that the key has ever spent; "+
			"refund an amount, or top the key up", p.Name, ErrUnsupported)
	case kind == TopUp && end < escrow.NoEnd:
		return fmt.Errorf("policy: %q has become a prepaid balance, and a top-up is %w for another %d s: it would end with the key's "+
			"last window, which still has leases", p.Name, ErrUnsupported, (end-now+999)/1000)
	}
	return nil
}

// checkTakesLimit returns a FieldError if p is a prepaid balance, which must not get the limit in the named field.
func (p *policyState) checkTakesLimit(field string, limit any) error {
	if !p.IsBalance() {
		return nil
	}
	return fieldError(field, limit, "none, because %q is a prepaid balance: top the key up, or give it a limit under a policy "+
		"whose `then` names this one", p.Name)
}

// A part under a policy with policy.Policy.Then fits if its limit and its key's balance cover it together. The stages below
// test for that, and describe the result. The cost is divided only when it is counted, by
// ledgerEngine.splitCost, so the same rule serves checks, estimates, excesses and incurred costs.

// balanceToDrawOn returns, for reading, the balance that pays at now for what the limit of a key under p does not cover, or nil.
// It may run concurrently with itself.
func (m *Machine) balanceToDrawOn(p *policyState, key []byte, now clock.Millis) *policyState {
	drawsHere := p.Then != "" && !p.Shadow && !p.inherited
	if !drawsHere || m.hasCreditsElsewhere(p, key, now) {
		return nil
	}
	// In a region, a policy of the root may have replaced the balance of a local policy.
	if balance := m.lookUpPolicy([]byte(p.Then)); balance.isLive() && !balance.inherited && p.CheckBalance(&balance.Policy) == nil {
		return balance
	}
	return nil
}

// findPayer sets x.payer.
func (m *Machine) findPayer(x *part, now clock.Millis) {
	if !x.isShadow && !x.limit.Unlimited {
		x.payer = m.balanceToDrawOn(x.policy, x.key, now)
	}
}

// funds describes the balance of one key.
type funds struct {
	// left is negative if the key is in debt, and 0 if it has no balance.
	left escrow.Credits
	// isOnHold and blockedUntil describe the key under the balance's own policy.
	isOnHold     bool
	blockedUntil clock.Millis
}

// fundsOf returns the funds of a key under the balance p at now. It may run concurrently with itself.
func (m *Machine) fundsOf(p *policyState, key []byte, now clock.Millis) funds {
	b := m.ledgers.balanceOf(p, key)
	if b == nil {
		return funds{}
	}
	return funds{b.balanceLeft(), p.isOnHold(b, now), m.keys.limitOf(p, key, policy.Requested{}, now).blockedUntil}
}

// spendable returns how many units may admit requests. A debt counts as 0, so that it takes nothing from the next allowance.
func (f funds) spendable() escrow.Credits {
	if f.isOnHold || f.blockedUntil != 0 {
		return 0
	}
	return max(0, f.left)
}

// mayUseBalance reports whether the decision of a tested part depends on its balance. Only a used-up limit draws, so it does not if
// the part is on hold, or has asked for a lower limit. Under a block, the balance decides whether a retry must also wait for the limit.
func (x *part) mayUseBalance() bool {
	hasLowerLimit := x.ownLimit > 0 && x.ownLimit < int64(x.limit.credits(x.policy))
	return x.payer != nil && !hasLowerLimit && !x.isOnHold
}

// A balanceClaim is what the parts that were tested so far take from the balance of one key.
type balanceClaim struct {
	count uint32 // policyState.id
	key   []byte
	// drawn is what allowances draw, and charged is the cost of the parts that name the balance itself.
	drawn, charged int64
}

// testBalances tests the parts that take from one balance on top of each other, in the order of their precedence. A part that its
// limit does not cover fits if the balance covers the rest. Crossing parts cross the balance together, as one part.
func (c *charging) testBalances() {
	hasPayer := false
	for i := range c.parts {
		hasPayer = hasPayer || c.parts[i].payer != nil
	}
	if !hasPayer {
		return
	}
	var claims []balanceClaim
	for _, x := range c.partsOfBalances() {
		id := cmp.Or(x.payer, x.policy).id
		i := slices.IndexFunc(claims, func(y balanceClaim) bool { return y.count == id && bytes.Equal(y.key, x.key) })
		if i < 0 {
			i, claims = len(claims), append(claims, balanceClaim{count: id, key: x.key})
		}
		claim, total, amount := &claims[i], &claims[i].charged, x.cost
		switch {
		case x.payer != nil:
			total, amount = &claim.drawn, c.testDraw(x, claim.drawn+claim.charged)
		case claim.drawn > 0:
			x.ahead = min(x.ahead+claim.drawn, strategy.MaxCost)
			c.testPart(x)
		}
		if x.isIncurred || (x.fits() && !x.crosses()) {
			*total = min(*total+amount, strategy.MaxCost)
		}
	}
}

// partsOfBalances returns the parts that draw on a balance or name one, in the order in which they get its units.
func (c *charging) partsOfBalances() (all []*part) {
	for i := range c.parts {
		if x := &c.parts[i]; x.payer != nil || x.policy.IsBalance() {
			all = append(all, x)
		}
	}
	rank := func(x *part) int {
		if x.crosses() {
			return 2 * x.precedence()
		}
		return 2*x.precedence() + 1
	}
	slices.SortStableFunc(all, func(x, y *part) int { return cmp.Compare(rank(y), rank(x)) })
	return all
}

// testDraw tests a part that has a payer against its limit and its balance together, and returns how much it would draw. Other
// parts take the given number of units first.
func (c *charging) testDraw(x *part, taken int64) (drawn int64) {
	if x.Allowed {
		return 0
	}
	wholeRoom := max(0, int64(c.m.ledgers.roomOf(x.policy, &x.resolvedKey, c.now)))
	room := max(0, wholeRoom-x.ahead)
	taken += max(0, x.queued-wholeRoom)
	drawn = max(0, x.cost-room)
	if !x.mayUseBalance() {
		return drawn
	}
	f, need := c.m.fundsOf(x.payer, x.key, c.now), x.ownNeed()
	spendable := max(0, int64(f.spendable())-taken)
	if need <= room+spendable {
		x.overruleDenial()
		x.fit = fitIf(!x.isBlocked())
		return drawn
	}
	if x.Reason == strategy.ReasonTooLarge && need <= x.Limit+spendable { // The next window and the balance cover the cost.
		x.Reason, x.RetryAfter, x.Contract = strategy.ReasonLimit, x.ResetAt-int64(c.now), strategy.Deviation{}
	}
	switch untilUnblocked := int64(f.blockedUntil - c.now); {
	case need > room+int64(f.left)-taken: // The balance is too small, so the end of its hold or its block does not help.
	case f.isOnHold:
		x.Reason = strategy.ReasonRecovering
		return drawn
	case f.blockedUntil != Forever && untilUnblocked < x.Wait():
		x.Reason, x.RetryAfter, x.Contract = strategy.ReasonLimit, untilUnblocked, strategy.Deviation{}
	}
	if c.maySettlementsCover(x, f, need+x.ahead, taken) {
		x.denyAsReserved()
	}
	return drawn
}

// maySettlementsCover reports whether the limit and the balance of a part would have need units left, beyond the units that other
// parts take, if all open reservations were settled for nothing.
func (c *charging) maySettlementsCover(x *part, f funds, need, taken int64) bool {
	reserved := c.m.reservations.reservedUnits(x.policy, x.key, c.now)
	f.left += c.m.reservations.reservedUnits(x.payer, x.key, c.now)
	u := c.m.ledgers.usageOf(x.policy, &x.resolvedKey, c.now)
	_, reservedInLimit := u.draws.splitReserved(reserved)
	room := u.Limit + u.ToppedUp - u.Used - u.Leased + reservedInLimit
	return need <= int64(max(0, room))+max(0, int64(f.spendable())-taken)
}

// drawOnBalance counts what the balance pays for a part that has just been counted.
func (m *Machine) drawOnBalance(x *part) {
	if x.paysAfterDraw {
		b := m.ledgers.editBudget(x.policy, x.key)
		d := b.draws()
		d.notePaymentByLimit(x.drawn, m.reservations.unsettledIn(m.reservations.countOf(x.policy, x.key, m.now)))
		b.setDraws(d)
	}
	m.countDraw(x.policy, x.key, x.drawn)
}

// countDraw counts n units, which a key under p has drawn, under its balance.
func (m *Machine) countDraw(p *policyState, key []byte, n escrow.Credits) {
	if n > 0 {
		balance := m.editPolicy([]byte(p.Then))
		m.countIncurred(balance, m.plainKey(balance, key), n)
	}
}

// addBalance completes the decision of a part with what its balance has left after the request.
func (c *charging) addBalance(x *part) {
	switch {
	case x.mayUseBalance() && x.room != overflows:
		x.Remaining = min(x.Remaining+int64(c.m.fundsOf(x.payer, x.key, c.now).spendable()), strategy.MaxCost)
		if x.Reason == strategy.ReasonTooLarge { // No cost is too large for a balance, which can be topped up.
			x.Reason = strategy.ReasonInsufficientBalance
		}
	case x.policy.IsBalance() && slices.ContainsFunc(c.parts, func(y part) bool { return y.drawn > 0 }):
		x.Remaining = int64(c.m.fundsOf(x.policy, x.key, c.now).spendable())
	}
}

// markDraws makes each decision say how much the balance has paid.
func (c *charging) markDraws() {
	for i := range c.parts {
		c.parts[i].FromBalance = int64(c.parts[i].drawn)
	}
}

// decisionOf returns the decision of the requested part with the index i. If parts were merged, the limit has paid for the first of
// them and the balance for the last, so that their values of FromBalance add up.
func (c *charging) decisionOf(i int) strategy.Decision {
	q := &c.requested[i]
	d := c.parts[q.merged].Decision
	if d.FromBalance == 0 {
		return d
	}
	for _, later := range c.requested[i+1:] {
		if !later.isRemote() && later.merged == q.merged {
			d.FromBalance -= later.cost
		}
	}
	d.FromBalance = min(max(0, d.FromBalance), q.cost)
	return d
}

// describeBalance adds the balance of a tested part to s, the status of its key at now. It also takes the open estimates out of what
// the window has drawn, and returns how many of them the limit has paid.
func (ops Keys) describeBalance(x *part, now clock.Millis, s *KeyStatus) escrow.Credits {
	reservedInBalance, reservedInLimit := s.draws.splitReserved(s.Reserved)
	s.Drawn, s.Forgiven = s.draws.drawn-reservedInBalance, s.Forgiven+s.draws.refunded
	s.Then = x.policy.Then
	if s.Then != "" {
		f := ops.m.fundsOf(ops.m.lookUpPolicy([]byte(s.Then)), x.key, now)
		s.Balance = f.left
		if x.mayUseBalance() {
			s.Remaining = min(s.Remaining+f.spendable(), escrow.MaxCredits)
		}
	}
	return reservedInLimit
}
