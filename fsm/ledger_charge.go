package fsm

import (
	"cmp"
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// FleetLease is the command that grants a Fleet lease, which is a grant to a client that never reports
// its usage. It grants Wants credits of a key, or as many as the window still has, which may be
// none. The credits are valid for the rest of the window and cannot be returned. The policy must
// allow Fleet leases. A region refuses an inherited policy with ErrForward.
type FleetLease struct {
	Policy, Key string
	Wants       int64 // in [1, strategy.MaxCost]
}

func (*FleetLease) kind() Kind { return KindFleetLease }

// Validate reports the first field that is out of range.
func (c *FleetLease) Validate() error { return validateRequest(c.Policy, c.Key, "wants", c.Wants) }

func (c *FleetLease) append(b []byte) []byte { return appendAmount(b, c.Policy, c.Key, c.Wants) }

var fleetLeaseCommand = allowIdempotent(newCommandSpec(KindFleetLease, (*reader).amountView, func(v amountView) Command {
	return &FleetLease{Policy: string(v.policy), Key: string(v.key), Wants: v.n}
}, (*Machine).grantFleetLease)).withDenials(func(_ *Machine, res *Result) bool { return res.FleetGrant.Granted == 0 })

// FleetGrant is the response to a FleetLease.
type FleetGrant struct {
	Granted escrow.Credits // in [0, FleetLease.Wants]
	Left    escrow.Credits // credits of the window that can still be granted after this grant
	Limit   escrow.Credits // the key's limit
	Window  escrow.Window  // on the cluster clock: the credits' window, or the period of a recovery hold
}

var fleetGrantReply = replyCodec{
	matches: func(r *Result) bool { return r.FleetGrant != nil },
	append: func(b []byte, r *Result) []byte {
		x := r.FleetGrant
		for _, n := range [...]int64{int64(x.Granted), int64(x.Left), int64(x.Limit), int64(x.Window.Start), int64(x.Window.End)} {
			b = binary.AppendVarint(b, n)
		}
		return b
	},
	read: func(r *reader, res *Result) {
		res.FleetGrant = &FleetGrant{
			Granted: escrow.Credits(r.varint()), Left: escrow.Credits(r.varint()), Limit: escrow.Credits(r.varint()),
			Window: escrow.Window{Start: clock.Millis(r.varint()), End: clock.Millis(r.varint())},
		}
	},
}

// grantFleetLease executes a FleetLease. The key gets credits if a charge of one unit would fit.
func (m *Machine) grantFleetLease(v amountView) Result {
	p, err := m.localPolicy(v.policy, policy.FleetLease)
	if err == nil {
		err = p.checkShortenedKey(v.key)
	}
	if err != nil {
		return Result{Err: err}
	}
	c := m.newCharging()
	x := c.addPart(&requestedPart{policy: p, key: v.key, partTerms: partTerms{cost: 1}})
	c.grantsLease = true
	c.testParts()
	c.recallLeases() // A Fleet client does not wait for holders, but its next request may find the recalled credits.
	if !x.fits() && x.returnWait == nil {
		p.Counters.refused++
	}
	if x.room == overflows {
		p.Counters.countOverflow(x.fits())
	}
	if x.room == overflows && x.fits() {
		m.noteGap(p, GapTooManyKeys, m.now)
	}
	return Result{Wait: x.returnWait, ResultDetails: ResultDetails{FleetGrant: m.ledgers.grantUntracked(x, escrow.Credits(v.n))}}
}

// grantUntracked grants up to wants credits of a tested part's key as a Fleet lease, or none if the part does not fit.
func (e *ledgerEngine) grantUntracked(x *part, wants escrow.Credits) *FleetGrant {
	p := x.policy
	if !x.fits() {
		from := e.supplyOf(p, &x.resolvedKey, e.budgetOf(p, x.key), e.m.now)
		return &FleetGrant{Limit: from.limit, Window: from.Window}
	}
	b, from := e.openBudget(x)
	granted := min(wants, from.left(b))
	res := &FleetGrant{Limit: from.limit, Window: from.Window, Granted: granted, Left: from.left(b) - granted}
	p.Counters.addWithoutHolder(0, granted)
	switch {
	case b != nil:
		e.sumsOf(p).outstanding.add(b.GrantUntracked(granted))
		e.assume(p, b, granted, 0)
	case p.sketchesOverflow():
		e.addToSketch(p, x.key, &from, granted).leased = true
	}
	return res
}

// test implements counter. Charges draw on the same ledger that grants leases. Without leases and debt,
// the decisions equal those of the strategy fixedWindow.
func (e *ledgerEngine) test(x *part, now clock.Millis) {
	b := e.budgetOf(x.policy, x.key)
	from := e.supplyOf(x.policy, &x.resolvedKey, b, now)
	e.testSupply(x, b, from, now)
	hasEstimate := int64(now) < x.sketched.Expires()
	if x.Reason == strategy.ReasonLimit && hasEstimate {
		// A budget that has started from the sketch's estimate has it among its assumed units.
		if countsEstimate := !from.live || b.assumedUnits() > 0; countsEstimate {
			x.Reason = strategy.ReasonTooManyKeys
		}
	}
	if b == nil {
		x.record = needsRecord
	}
}

// hasRecord implements counter.
func (e *ledgerEngine) hasRecord(p *policyState, key []byte) bool { return e.budgetOf(p, key) != nil }

// testSupply tests a part against the supply of its key. b is the key's budget, or nil.
func (e *ledgerEngine) testSupply(x *part, b *budget, from supply, now clock.Millis) {
	x.hasLeases = from.unspent(b) > 0
	if x.isIncurred {
		x.balance = from.balance(b, escrow.Credits(x.ownLimit))
	}
	x.Decision = e.decide(x.policy, b, &from, escrow.Credits(x.need), escrow.Credits(x.ownLimit), now)
}

// balance returns the balance of a key with the supply s and the budget b, which may be nil. ownLimit is Part.Limit.
func (s *supply) balance(b *budget, ownLimit escrow.Credits) Balance {
	limit := min(s.limit, cmp.Or(ownLimit, s.limit))
	balance := Balance{Net: limit - s.prior, Leased: s.unspent(b)}
	switch {
	case s.unlimited && limit == s.limit:
		balance.Net = s.left(b)
	case s.live:
		balance.Net = b.adjustments().Capacity(limit) - b.Outstanding() - b.debt()
	}
	return balance
}

// roomOf returns how many units the limit of a key has left at now, also during a recovery hold. It may run concurrently with itself.
func (e *ledgerEngine) roomOf(p *policyState, k *resolvedKey, now clock.Millis) escrow.Credits {
	b := e.budgetOf(p, k.key)
	if p.isOnHold(b, now) {
		p = p.withoutHold(now)
	}
	return new(e.supplyOf(p, k, b, now)).left(b)
}

// count implements counter. The part of the cost for which no credits are left is drawn on the key's balance, or becomes debt.
func (e *ledgerEngine) count(x *part) {
	p, cost := x.policy, escrow.Credits(x.cost)
	b, from := e.openBudget(x)
	x.describeCounted(b, from, e.m.now)
	if b == nil {
		if p.sketchesOverflow() {
			e.addToSketch(p, x.key, &from, cost)
		}
		return
	}
	e.splitCost(x, b, &from)
	b.count(e.sumsOf(p), &from, cost-x.drawn)
	p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-b.Peak())
	switch {
	case x.Allowed && b.NeedsEarlyRecall(b.Left()), !x.Allowed && e.needsRecallAfterDenial(p, b, x.balance):
		e.recallReturns(p, x.key)
	}
}

// describeCounted updates the decision and the balance of a part that is about to be counted at now. b is the key's budget, or nil.
func (x *part) describeCounted(b *budget, from supply, now clock.Millis) {
	cost := escrow.Credits(x.cost)
	lowered := from
	lowered.lowerLimit(escrow.Credits(x.ownLimit))
	x.Remaining = int64(max(0, lowered.remaining(b)-cost))
	if x.isIncurred {
		x.balance = from.balance(b, escrow.Credits(x.ownLimit))
		if !from.unlimited || x.ownLimit > 0 {
			x.balance.Net -= cost
		}
	}
	if x.Reason == strategy.ReasonTooLarge { // The cost counts all the same, and its debt ends with the window.
		x.Reason, x.RetryAfter, x.Contract = strategy.ReasonLimit, int64(from.End-now), strategy.Deviation{}
	}
}

// needsRecallAfterDenial reports whether an incurred cost that did not fit must recall the leases of its budget. A key in
// debt loses its leases even if they cannot pay the debt, so that holders stop admitting requests.
func (e *ledgerEngine) needsRecallAfterDenial(p *policyState, b *budget, after Balance) bool {
	recallable := e.m.recallableAtMost(p, &b.Ledger)
	return recallable > 0 && (recallable >= -after.Net || b.debt() > 0)
}

// noteDenial implements counter.
func (*ledgerEngine) noteDenial(*part) {}

// openBudget returns the budget of a tested part's key for writing, with the window open and the capacity of the supply,
// and that supply. The budget is nil if the key overflows.
func (e *ledgerEngine) openBudget(x *part) (*budget, supply) {
	p := x.policy
	key := e.m.tableKey(p.id, x.key)
	b := e.editBudgetAt(p, x.at, key)
	from := e.supplyWithoutHold(p, &x.resolvedKey, b)
	switch {
	case b == nil && x.room == overflows:
	case !from.live:
		b = e.openWindow(p, x.at, key, b, &from)
	case b.Capacity() != from.capacity:
		e.sumsOf(p).remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		e.sumsOf(p).add(&b.Ledger)
	}
	return b, from
}

// addToSketch counts n more credits of a key that overflows in the window of its supply, and returns
// the key's page.
func (e *ledgerEngine) addToSketch(p *policyState, key []byte, from *supply, n escrow.Credits) *sketchPage {
	return e.m.sketches.record(p, p.sketchID(), key, strategy.WindowSummary(int64(from.prior+n), int64(from.End)))
}
