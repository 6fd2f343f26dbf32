package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Under a policy with windows, an estimate is charged like any other cost. A settlement gives back the
// difference or charges the excess, but only in the same window, which may have become an ended period of the key. Under a strategy
// without fixed windows, the estimate is pending, and the real cost is charged at the settlement; see rate_pending.go.

// A countID identifies the count of one key in one window.
type countID struct {
	// table is policyState.sketchID, which changes whenever a policy begins to count anew, and which the
	// policies of a pool share.
	table string
	key   string
	// window is the result of windowCounter.windowOf, or 0 under a strategy without fixed windows.
	window clock.Millis
	// allKeys is true for the sum over all keys, whose key is "". It is never true in a claim.
	allKeys bool
}

func (id countID) ofAllKeys() countID {
	return countID{table: id.table, window: id.window, allKeys: true}
}

// A windowCounter is a keyCounter that counts in windows.
type windowCounter interface {
	// windowOf returns a positive number that identifies the window in which the key's record
	// counts at now, or 0 if the key has no record for that time. It may run concurrently with
	// itself.
	windowOf(p *policyState, key []byte, now clock.Millis) clock.Millis
	// giveBack removes n units, which a reservation was charged in the current window, from the
	// key's count.
	giveBack(p *policyState, k *resolvedKey, n escrow.Credits)
}

// countOf returns the count in which a key's units count at now. It may run concurrently with itself.
func (e *reservationEngine) countOf(p *policyState, key []byte, now clock.Millis) countID {
	id := countID{table: string(p.sketchID()), key: string(key)}
	if counter, ok := e.m.keyCounterOf(p).(windowCounter); ok {
		id.window = counter.windowOf(p, key, now)
	}
	return id
}

// reservedUnits returns how many units of a key's count at now belong to open reservations. Under a balance, that includes
// what other policies have drawn for their estimates. reservedUnits may run concurrently with itself.
func (e *reservationEngine) reservedUnits(p *policyState, key []byte, now clock.Millis) escrow.Credits {
	if len(e.reserved) == 0 {
		return 0
	}
	return e.reserved[e.countOf(p, key, now)] + e.reservedOfBalance(p, key, now)
}

// reservedOfBalance returns how many units of a key under the balance p were drawn for open estimates, so that settlements may
// give them back. It may run concurrently with itself.
func (e *reservationEngine) reservedOfBalance(p *policyState, key []byte, now clock.Millis) (n escrow.Credits) {
	add := func(d draws, reserved escrow.Credits) {
		if d.from.count == p.id {
			inBalance, _ := d.splitReserved(reserved)
			n = min(n+inBalance, escrow.MaxCredits)
		}
	}
	for _, name := range p.drawers {
		drawer := e.m.lookUpPolicy([]byte(name))
		add(e.m.ledgers.drawsOf(drawer, key, now), e.reserved[e.countOf(drawer, key, now)])
		for _, x := range e.m.ledgers.periodsOf(drawer, key, now).ended {
			if x != nil {
				add(x.draws(), e.reservedIn(drawer, key, x))
			}
		}
	}
	return n
}

// countOpen returns the number of open reservations that have an estimate under a policy.
func (e *reservationEngine) countOpen(p *policyState) int { return e.open[p.Name] }

// markReserved gives the reason RESERVED and a short retry time to a denied part that a settlement
// could allow. Nodes and edges cache denials with other reasons. Under a strategy without fixed
// windows, strategy.Pending sets the reason, so only LEASED_ELSEWHERE is reconsidered here.
// markReserved may run concurrently with itself.
func (e *reservationEngine) markReserved(x *part, now clock.Millis) {
	p, key, needed, d := x.policy, x.key, x.need, &x.Decision
	if len(e.reserved) == 0 || p.takesPermits() || x.room == overflows || x.mayUseBalance() { // charging.testDraw covers the last case.
		return
	}
	isWindowUsedUp := p.rate == nil && (x.isOverCountedLimit() || d.Reason == strategy.ReasonFairShare)
	if !isWindowUsedUp && d.Reason != strategy.ReasonLeasedElsewhere {
		return
	}
	_, inLimit := e.m.ledgers.drawsOf(p, key, now).splitReserved(e.reservedUnits(p, key, now))
	reserved := int64(inLimit)
	if p.Kind == policy.FairShare { // What a tenant may use depends on all other tenants.
		reserved = int64(e.reserved[countID{table: string(p.sketchID()), window: e.m.fair.currentWindow(p, now), allKeys: true}])
	}
	if reserved == 0 || needed > d.Remaining+reserved {
		return
	}
	if d.Remaining == 0 && d.Reason == strategy.ReasonLimit && p.Kind != policy.FairShare {
		// The key's debt may be larger than all that its reservations can give back.
		if s := e.m.keyCounterOf(p).usageOf(p, &x.resolvedKey, now); int64(s.Used-s.ToppedUp)-reserved+needed > d.Limit {
			return
		}
	}
	x.denyAsReserved()
}

// denyAsReserved changes the denial of a part to one that a settlement may reverse.
func (x *part) denyAsReserved() {
	x.Reason, x.RetryAfter, x.Contract.RetryAfter = strategy.ReasonReserved, min(x.Wait(), strategy.MaxPendingRetry), 0
}

// mayCorrect reports whether a settlement may still change the count of a key. Only the root could apply it, so such a key
// is not delegated.
func (e *reservationEngine) mayCorrect(p *policyState, key []byte) bool {
	isHeld := func(id countID) bool { return e.unsettledIn(id) != 0 }
	cl := e.m.ledgers.periodsOf(p, key, e.m.now)
	return isHeld(e.countOf(p, key, e.m.now)) || cl.index(func(x *endedPeriod) bool { return isHeld(countOfPeriod(p, key, x)) }) >= 0
}

// unsettledIn returns the sum of the estimates in a count that settlements can still correct, including those that have expired.
func (e *reservationEngine) unsettledIn(id countID) escrow.Credits {
	return e.reserved[id] + e.correctable[id]
}

// countOfPeriod returns the count that has become x, an ended period of a key.
func countOfPeriod(p *policyState, key []byte, x *endedPeriod) countID {
	return countID{table: string(p.sketchID()), key: string(key), window: x.windowID()}
}

// reservedIn is like reservedUnits for x, an ended period of the key.
func (e *reservationEngine) reservedIn(p *policyState, key []byte, x *endedPeriod) escrow.Credits {
	return e.reserved[countOfPeriod(p, key, x)]
}

// endedPeriodOf returns the ended period in which the estimate of a claim counts, for reading, or nil. p is the policy of the claim, or
// nil. endedPeriodOf may run on a View.
func (e *reservationEngine) endedPeriodOf(p *policyState, cl *claim) *endedPeriod {
	if !p.isLive() || !cl.refundable {
		return nil
	}
	key := []byte(cl.count.key)
	periods := e.m.ledgers.periodsOf(p, key, e.m.now)
	if i := periods.index(func(x *endedPeriod) bool { return countOfPeriod(p, key, x) == cl.count }); i >= 0 {
		return periods.ended[i]
	}
	return nil
}

// hasCount reports whether the count of a claim still exists. It is gone once its window has ended or its policy has begun to count
// anew. p is the policy of the claim, or nil. hasCount may run on a View.
func (e *reservationEngine) hasCount(p *policyState, cl *claim) bool {
	return p.isLive() && e.countOf(p, []byte(cl.count.key), e.m.now) == cl.count
}

// outlastsExpiry reports whether a late settlement could correct a claim now. Without windows it cannot, because the strategy may
// already have replenished the estimate, and would give it back twice.
func (e *reservationEngine) outlastsExpiry(p *policyState, cl *claim) bool {
	if !cl.refundable || cl.count.window == 0 {
		return false
	}
	return e.hasCount(p, cl) || e.endedPeriodOf(p, cl) != nil
}

// keyOf returns the key of a claim under its policy p.
func (e *reservationEngine) keyOf(p *policyState, cl *claim) *resolvedKey {
	return new(e.m.resolveKey(p, []byte(cl.count.key), cl.requested, e.m.now))
}

// usageOf returns the usage that the counter has for a key, also during a recovery hold.
func (e *reservationEngine) usageOf(p *policyState, k *resolvedKey) KeyUsage {
	if p.isOnHold(nil, e.m.now) {
		p = p.withoutHold(e.m.now)
	}
	return e.m.counterOf(p).usageOf(p, k, e.m.now)
}

// markExpired prepares the claim of a reservation that has just expired for a late settlement.
func (e *reservationEngine) markExpired(p *policyState, cl *claim) {
	cl.refundable = e.outlastsExpiry(p, cl)
	if cl.refundable {
		a := e.adjustmentsOf(p, cl)
		cl.forgiven, cl.rebases = min(a.Forgiven, escrow.MaxCredits), a.Rebases
	}
}

// adjustmentsOf returns the adjustments of the current window or the ended period in which the estimate of a claim counts. They include
// the refunds that went to a balance.
func (e *reservationEngine) adjustmentsOf(p *policyState, cl *claim) escrow.Adjustments {
	if x := e.endedPeriodOf(p, cl); x != nil {
		return x.describe(0).Adjustments
	}
	u := e.usageOf(p, e.keyOf(p, cl))
	u.Forgiven += u.draws.refunded
	return u.Adjustments
}

// forgivenSinceExpiry returns the most that resets and refunds have given back of an expired claim, whose count has the adjustments a.
func (cl *claim) forgivenSinceExpiry(a escrow.Adjustments) escrow.Credits {
	if a.Rebases != cl.rebases || a.Forgiven < cl.forgiven || a.Forgiven >= escrow.MaxCredits {
		return escrow.MaxCredits
	}
	return a.Forgiven - cl.forgiven
}

// checkCosts returns an error that wraps ErrNotCounted if a count of r has no room for the excess of a real cost, or if a real cost
// would change a window that customers pay for, and that is gone.
func (e *reservationEngine) checkCosts(r *reservation, costs []int64) error {
	for i := range r.claims {
		cl := &r.claims[i]
		if err := e.checkDifference(cl, r.estimates[cl.part], costs[cl.part]); err != nil {
			return err
		}
	}
	return nil
}

// checkDifference is like checkCosts for one claim.
func (e *reservationEngine) checkDifference(cl *claim, estimate, cost int64) error {
	p, excess := e.m.lookUpPolicy([]byte(cl.policy)), escrow.Credits(cost-estimate)
	switch isOpen := e.hasCount(p, cl); {
	case excess == 0, isOpen && excess < 0:
		return nil
	case isOpen:
		return e.m.checkSaturation(p, e.keyOf(p, cl), excess)
	}
	switch x := e.endedPeriodOf(p, cl); {
	case x == nil && cl.isPaid && !cl.isShadow:
		return fmt.Errorf("%w: a change of policy %q or of the key's period has removed the window of the reservation: settle that "+
			"part with its estimate, %d, and correct the difference with a debit or a top-up", ErrNotCounted, cl.policy, estimate)
	case x != nil && excess > 0:
		return e.m.checkSaturationAbove(x.Used, p, []byte(cl.count.key), excess)
	}
	return nil
}

// settleClaims replaces the estimates in the claims of r by the real costs of their parts, at the instant at, and updates r.charged
// and r.correctedEnd.
func (e *reservationEngine) settleClaims(r *reservation, costs []int64, at clock.Millis) {
	r.charged = slices.Clone(r.charged)
	var isCorrected [MaxParts]bool
	for i := range r.claims {
		cl := &r.claims[i]
		estimate, cost := escrow.Credits(r.estimates[cl.part]), escrow.Credits(costs[cl.part])
		p := e.m.editPolicy([]byte(cl.policy))
		e.beginClaimInJournal(p, cl)
		if p.isLive() {
			p.Counters.countSettlement(estimate, cost, r.hasExpired)
		}
		if r.hasExpired && !e.outlastsExpiry(p, cl) {
			continue
		}
		if r.hasExpired && cost < estimate {
			// The expiry has made the estimate ordinary usage. A reset or a refund does not say whose units it gives back, so all that was
			// forgiven since is taken to have been a part of this estimate.
			cost = min(estimate, cost+cl.forgivenSinceExpiry(e.adjustmentsOf(p, cl)))
		}
		charged := cost
		if e.hasCount(p, cl) {
			if r.hasExpired && cost < estimate { // Denials since the expiry have had the reason LIMIT, which nodes and edges repeat.
				e.m.reportKeyChange(p, cl.count.key)
				e.m.ledgers.reportReturn(new(e.m.ledgers.drawsOf(p, []byte(cl.count.key), e.m.now)), []byte(cl.count.key))
			}
			charged = e.settleClaim(p, cl, estimate, cost, at)
		} else if x := e.endedPeriodOf(p, cl); x != nil {
			e.settleInEndedPeriod(p, cl, x, cost-estimate)
			r.correctedEnd = max(r.correctedEnd, x.End)
		} else {
			continue
		}
		if !isCorrected[cl.part] || int64(charged) > r.charged[cl.part] {
			r.charged[cl.part], isCorrected[cl.part] = int64(charged), true
		}
	}
}

// settleInEndedPeriod adds units, which may be negative, to x, the ended period of a claim. As before the end, the key's balance pays
// for what the period's limit does not cover.
func (e *reservationEngine) settleInEndedPeriod(p *policyState, cl *claim, x *endedPeriod, units escrow.Credits) {
	key, c := []byte(cl.count.key), periodCorrection{end: x.End, units: units, unsettled: e.unsettledIn(cl.count)}
	if !cl.isShadow {
		c.payer = e.m.balanceToDrawOn(p, key, e.m.now)
	}
	drawn, _ := e.m.ledgers.correctEndedPeriod(p, key, c)
	e.m.countDraw(p, key, drawn)
}

// settleClaim replaces the estimate of a claim, whose count must exist, by the real cost at the instant at. It returns how many
// units the claim has been charged in the end.
func (e *reservationEngine) settleClaim(
	p *policyState, cl *claim, estimate, cost escrow.Credits, at clock.Millis,
) (charged escrow.Credits) {
	k := e.keyOf(p, cl)
	switch {
	case cl.refundable && cl.count.window == 0:
		return e.m.rates.settleReserved(p, k, estimate, cost, at)
	case cl.refundable && cost < estimate:
		e.m.keyCounterOf(p).(windowCounter).giveBack(p, k, estimate-cost)
		return cost
	case cost > estimate && !p.inherited && p.Serves(policy.Charge):
		before := e.usageOf(p, k) // The counter may cap the debt.
		e.m.countIncurredPart(partRequest{policy: p, resolvedKey: *k, cost: int64(cost - estimate), isShadow: cl.isShadow})
		after := e.usageOf(p, k)
		return min(cost, estimate+max(0, after.Used-before.Used)+after.draws.drawn-before.draws.drawn)
	}
	return estimate
}

// settleInJournal calls settleClaims for r, which has the given number, and adds their lines to the journal.
func (e *reservationEngine) settleInJournal(kind JournalKind, number uint64, r *reservation, costs []int64, at clock.Millis) {
	j := &e.m.journal
	if !j.isEnabled() {
		e.settleClaims(r, costs, at)
		return
	}
	cause := JournalCause{Kind: kind, Caller: e.m.bounds.currentCaller(), Reservation: e.idOf(number, r.nonce)}
	if kind == JournalExpire {
		cause.Caller = r.caller
	}
	j.begin(cause)
	e.settleClaims(r, costs, at)
	j.flush()
}

// beginClaimInJournal is called before a claim is settled. p is its policy, or nil. The claim gets a line even if its estimate was right,
// and so does a balance that has paid for its window. A reader therefore sees how each reservation has ended.
func (e *reservationEngine) beginClaimInJournal(p *policyState, cl *claim) {
	j := &e.m.journal
	if !j.isEnabled() || j.cause.Reservation == "" || !p.isLive() {
		return
	}
	cause, key := j.cause, []byte(cl.count.key)
	cause.DrawnBy = p.Name
	j.begin(cause)
	j.watchWindow(p, key, cl.count.window)
	d := e.m.ledgers.drawsOf(p, key, e.m.now)
	if x := e.endedPeriodOf(p, cl); x != nil {
		d = x.draws()
	}
	if payer := e.m.ledgers.payerOf(&d, key); payer != nil {
		j.watchWindow(payer, key, e.m.ledgers.windowOf(payer, key, e.m.now))
	}
}
