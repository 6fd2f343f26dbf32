package fsm

import (
	"cmp"
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// FleetLease is the command that grants a Fleet lease, which is a grant to a client that never reports
// its usage. It grants Wants credits of a key, or as many as the window still has, which may be
// none. The credits are valid for the rest of the window and cannot be returned. The policy must be
// of the kind policy.Federated. A region refuses an inherited policy with ErrForward.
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
}, func(m *Machine, c amountView) Result { return m.ledgers.grantFleetLease(c) }))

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

// grantFleetLease executes a FleetLease.
func (e *ledgerEngine) grantFleetLease(c amountView) Result {
	p, err := e.m.localPolicy(c.policy, policy.FleetLease)
	if err != nil {
		return Result{Err: err}
	}
	var d strategy.Decision
	k := &locatedKey{key: c.key, at: e.m.locateKey(p, c.key)}
	if e.m.keys.blockedUntil(p, c.key, e.m.now) != 0 {
		from := e.supplyOf(p, k, e.budgetOf(p, c.key), e.m.now)
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{FleetGrant: &FleetGrant{Limit: from.limit, Window: from.Window}}}
	}
	b, from := e.findCredits(p, k, 1, &d)
	res := &FleetGrant{Limit: from.limit, Window: from.Window}
	if !d.Allowed {
		// A Fleet client does not wait, but its next request may find the recalled credits.
		e.m.recallCredits(p, k, 1, 0, &d)
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{FleetGrant: res}}
	}
	res.Left = from.left(b)
	res.Granted = min(escrow.Credits(c.n), res.Left)
	res.Left -= res.Granted
	p.Counters.addWithoutHolder(0, res.Granted)
	switch {
	case b != nil:
		e.sumsOf(p).outstanding.add(b.GrantUntracked(res.Granted))
	case p.Overflow() == policy.Sketch:
		e.addToSketch(p, c.key, &from, res.Granted).leased = true
	}
	return Result{ResultDetails: ResultDetails{FleetGrant: res}}
}

// charge decides a strict check against the key's ledger, which is the same ledger that grants
// leases. Without leases, debt, guaranteed minimums and recovery holds, the decisions equal those
// of the fixedWindow and quota strategies. The request is allowed if need credits are left, and the
// rest of its cost becomes debt.
func (e *ledgerEngine) charge(p *policyState, k *locatedKey, need, cost escrow.Credits, d *strategy.Decision) {
	b, from := e.findCredits(p, k, need, d)
	if !d.Allowed {
		return
	}
	d.Remaining = max(0, d.Remaining-int64(cost)) // A holder may have reported more usage than it had.
	p.Counters.addWithoutHolder(cost, 0)
	switch {
	case b != nil:
		b.count(e.sumsOf(p), &from, cost)
		p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-b.Peak())
		if b.NeedsEarlyRecall(b.Left()) {
			e.recallReturns(p, k.key)
		}
	case p.Overflow() == policy.Sketch:
		e.addToSketch(p, k.key, &from, cost)
	}
}

// findCredits decides whether a key may take need credits, and stores the decision in d, with the
// Remaining from before the charge. It returns the key's supply. If the key may take the credits and
// does not overflow, findCredits also returns its budget for writing, with the window open.
func (e *ledgerEngine) findCredits(p *policyState, k *locatedKey, need escrow.Credits, d *strategy.Decision) (*budget, supply) {
	key := e.m.tableKey(p.id, k.key)
	b := e.editBudgetAt(p, k.at, key)
	from := e.supplyOf(p, k, b, e.m.now)
	*d = e.decide(b, from, need, 0, e.m.now)
	switch {
	case b == nil && e.m.checkKeyCapacity(p, k.key) != nil:
		e.m.overflow(p, d)
		return nil, from
	case !d.Allowed:
		return nil, from
	case !from.live:
		b = e.openWindow(p, k.at, key, b, &from)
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

// consume executes one part of a Consume for a policy that uses ledgers. The remaining credits pay
// for as much of the cost as possible, and the rest becomes debt. During a recovery hold, the part
// is denied and nothing is charged. ownLimit is Part.Limit: a lower limit by which only this part
// is decided, or 0 for none.
func (e *ledgerEngine) consume(p *policyState, k *locatedKey, cost, ownLimit escrow.Credits) (strategy.Decision, Balance) {
	key := k.key
	at, tableKey := e.m.locateKey(p, key), e.m.tableKey(p.id, key)
	b := e.editBudgetAt(p, at, tableKey)
	from := e.supplyOf(p, k, b, e.m.now)
	limit := min(from.limit, cmp.Or(ownLimit, from.limit))
	if from.onHold {
		return e.m.denial(strategy.ReasonRecovering, limit, from.End), Balance{}
	}
	if b == nil && e.m.checkKeyCapacity(p, key) != nil {
		return e.consumeOverflow(p, key, &from, cost, limit)
	}
	if cost > 0 {
		if !from.live {
			b, from.live = e.openWindow(p, at, tableKey, b, &from), true
		}
		e.sumsOf(p).remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		e.sumsOf(p).add(&b.Ledger)
		b.count(e.sumsOf(p), &from, cost)
		p.Counters.addWithoutHolder(cost, 0)
	}
	balance := Balance{Net: limit - from.withheld}
	if from.live {
		balance.Net = b.adjustments().Capacity(limit) - from.withheld - b.Outstanding() - b.debt()
		balance.Leased = b.Unspent()
	} else {
		balance.Net -= from.prior
	}
	if from.unlimited && limit == from.limit {
		balance.Net = from.left(b)
	}
	d := e.decideByBalance(balance.Net, p.leastBalance(cost), limit, from.End)
	d.Remaining = int64(max(0, balance.Net+balance.Leased))
	if d.Allowed && from.live && b.NeedsEarlyRecall(b.Left()) {
		e.recallReturns(p, key)
	}
	if !d.Allowed {
		leased := unreturnableCredits(b, &from)
		if from.live {
			leased.add(e.m, &b.Ledger)
		}
		leased.explainShortfall(&d, p.leastBalance(cost)-balance.Net, e.m.now)
	}
	return d, balance
}

// consumeOverflow is like consume for a key that overflows. limit is the limit of this part.
func (e *ledgerEngine) consumeOverflow(p *policyState, key []byte, from *supply, cost, limit escrow.Credits) (strategy.Decision, Balance) {
	net := limit - from.withheld - from.prior - cost
	if from.unlimited && limit == from.limit {
		net = from.capacity
	}
	d := e.decideByBalance(net, p.leastBalance(cost), limit, from.End)
	if sketched := e.m.overflow(p, &d); sketched && cost > 0 {
		e.addToSketch(p, key, from, cost)
	}
	if p.Overflow() == policy.Deny {
		return d, Balance{}
	}
	p.Counters.addWithoutHolder(cost, 0)
	return d, Balance{Net: net}
}

// leastBalance returns the lowest balance after the cost of a part of a Consume with which the part is allowed.
// For a cost of 0, and for any cost under a token budget, one credit must be left before the cost.
func (p *policyState) leastBalance(cost escrow.Credits) escrow.Credits {
	if cost == 0 || p.Kind == policy.Meter {
		return 1 - cost
	}
	return 0
}

// decideByBalance returns the decision for a part of a Consume whose key has the balance net after
// the cost, and needs the balance least, in a window that ends at end.
func (e *ledgerEngine) decideByBalance(net, least, limit escrow.Credits, end clock.Millis) strategy.Decision {
	if net >= least {
		return strategy.Decision{Allowed: true, Limit: int64(limit), Remaining: int64(max(0, net)), ResetAt: int64(end)}
	}
	return e.m.denial(strategy.ReasonLimit, limit, end)
}

// peek returns the decision for a cost of 1 at now, on the cluster clock, and whether the key has a
// record. The decision allows a request that a recall would probably make room for.
func (e *ledgerEngine) peek(p *policyState, k *locatedKey, now clock.Millis) (d strategy.Decision, recorded bool) {
	b := e.budgetOf(p, k.key)
	from := e.supplyOf(p, k, b, now)
	d = e.decide(b, from, 1, 0, now)
	if d.Reason == strategy.ReasonLeasedElsewhere && from.live &&
		from.capacity-b.Outstanding()+b.Leased(now, e.m.sessions.isCurrent).Recallable > 0 {
		d.Allowed, d.Reason, d.RetryAfter = true, strategy.ReasonNone, 0
	}
	return d, b != nil
}

// testPart sets the decision that a part of a Stack would get from its key's ledger, and sets
// x.needsRecord. It charges nothing, so the decision's Remaining is the value before the charge.
func (e *ledgerEngine) testPart(x *stackPart) {
	b := e.budgetOf(x.policy, x.key)
	from := e.supplyOf(x.policy, &x.locatedKey, b, e.m.now)
	x.Decision = e.decide(b, from, escrow.Credits(x.neededUnits()), escrow.Credits(x.limit), e.m.now)
	x.needsRecord = b == nil
}

// recallForConsume recalls the leased credits of a key for which a part of a Consume was denied, and
// returns the wait until one credit is unleased. It returns nil if the recall cannot bring that about.
func (e *ledgerEngine) recallForConsume(p *policyState, key []byte, balance Balance) *Wait {
	b := e.liveBudget(p, key)
	if b == nil {
		return nil
	}
	recallable := b.Leased(e.m.now, e.m.sessions.isCurrent).Recallable
	if recallable == 0 || recallable < -balance.Net && b.debt() == 0 {
		return nil
	}
	// A key in debt loses its leases even if they cannot pay the debt, so that holders stop admitting requests.
	deadline := e.recallReturns(p, key)
	if recallable < -balance.Net {
		return nil
	}
	b = e.liveBudget(p, key)
	return p.newWait(key, b.Left()+1-balance.Net, min(deadline, b.Window().End), b.AwaitsAnswers(e.m.now))
}
