package fsm

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Consume is the command that records costs that may already have been incurred. It charges the
// parts from the first to the last, each independently of the others, even if that puts the key
// into debt. The debt may be capped: for example, a window of a Fair policy counts at most twice
// its limit. The decision for a part says whether its cost was within the limit, except that a
// token budget also allows the one cost that crosses its limit. A part with a cost of 0 charges
// nothing, and is allowed if at least one unit is left. A part is not charged if a recovery hold
// blocks its key, or if its key overflows under a policy without a sketch (see decide_overflow.go).
// The part of a blocked key is charged, and denied.
//
// A part that is denied recalls the key's leased credits. A Consume has a Result.Wait only if all of its
// costs are 0, so the caller of one that has charged something waits with a second one that has no costs.
//
// Every policy must serve policy.Consume; otherwise nothing is charged. The Result has Decisions
// and Consumed, which Result.Consumptions combines into one value for each part.
//
// For a policy inherited from the root, a region pays what it can from its escrow if it has a
// guaranteed minimum, and otherwise charges nothing (see regionEngine.consume). The caller forwards
// the rest of the cost to the root.
type Consume struct {
	Parts []Part // 1 to MaxParts; a Cost may be 0
}

// Consumed is the part of a Result that only Consume has.
type Consumed struct {
	Balances []Balance // one for each part
}

// A Balance describes the ledger of a part after it was charged. Net is the key's limit, or
// Part.Limit if that is lower, plus its adjustments, minus the regions' guaranteed minimums and everything that was
// charged or leased, and is negative if the key is in debt. Leased is the number of credits that
// holders have leased and not yet reported as used or returned; it excludes Fleet leases. Both are
// 0 for a Fair policy and a strategy without a ledger, during a recovery hold, and for a key that
// onMaxKeys denies. Under a policy that a region has
// inherited, Leased is 0 and Net is the negated cost that the root must still count.
type Balance struct{ Net, Leased escrow.Credits }

// Consumptions returns the decision and the balance of each part of a Consume. r must be
// the Result of a Consume, and r.Err must be nil.
func (r *Result) Consumptions() []strategy.Consumption {
	all := make([]strategy.Consumption, len(r.Decisions))
	for i, b := range r.Consumed.Balances {
		all[i] = strategy.Consumption{Decision: r.Decisions[i], Balance: int64(b.Net), Leased: int64(b.Leased)}
	}
	return all
}

func (*Consume) kind() Kind { return KindConsume }

// Validate reports the first field that is out of range.
func (c *Consume) Validate() error {
	asStack := Stack{Parts: make([]Part, len(c.Parts))}
	for i, p := range c.Parts {
		// A cost of 0 is valid here, but not in a Stack.
		p.Cost = cmp.Or(p.Cost, 1)
		asStack.Parts[i] = p
	}
	return asStack.Validate()
}

func (c *Consume) append(b []byte) []byte {
	return appendList(b, c.Parts, func(b []byte, p *Part) []byte {
		return appendRequested(appendNumbers(appendAmount(b, p.Policy, p.Key, p.Cost), p.Limit), p.Requested)
	})
}

var consumeCommand = allowIdempotent(newCommandSpec(KindConsume, (*reader).consume, asCommand, (*Machine).consume))

func (r *reader) consume() *Consume {
	parts := readList(r, MaxParts, func(r *reader) Part {
		return Part{
			Policy: r.string(policy.MaxNameLen), Key: string(r.key()),
			Cost: int64(r.count(strategy.MaxCost)), Limit: int64(r.count(strategy.MaxCost)), Requested: r.requested(),
		}
	})
	if len(parts) == 0 {
		r.fail("a consume has no parts")
	}
	return &Consume{Parts: parts}
}

// consumedReply encodes the Result of a Consume: its decisions, followed by their balances.
var consumedReply = replyCodec{
	matches: func(r *Result) bool { return r.Consumed != nil },
	append: func(b []byte, r *Result) []byte {
		b = decisionsReply.append(b, r)
		for _, x := range r.Consumed.Balances {
			b = binary.AppendVarint(binary.AppendVarint(b, int64(x.Net)), int64(x.Leased))
		}
		return b
	},
	read: func(r *reader, res *Result) {
		decisionsReply.read(r, res)
		res.Consumed = &Consumed{Balances: make([]Balance, len(res.Decisions))}
		for i := range res.Consumed.Balances {
			res.Consumed.Balances[i] = Balance{Net: escrow.Credits(r.varint()), Leased: escrow.Credits(r.varint())}
		}
	},
}

// consume executes a Consume.
func (m *Machine) consume(c *Consume) Result {
	policies := make([]*policyState, len(c.Parts))
	for i, part := range c.Parts {
		p, err := m.policyFor([]byte(part.Policy), policy.Consume)
		if err != nil {
			return Result{Err: err}
		}
		if err := cmp.Or(p.checkPartLimit(part.Limit), p.checkRequested(part.Requested)); err != nil {
			return Result{Err: err}
		}
		policies[i] = p
	}
	balances := make([]Balance, len(c.Parts))
	res := Result{Decisions: m.allocDecisions(len(c.Parts)), ResultDetails: ResultDetails{Consumed: &Consumed{balances}}}
	var wait *Wait
	for i, part := range c.Parts {
		p, key, cost := policies[i], []byte(part.Key), escrow.Credits(part.Cost)
		k := &locatedKey{key: key, requested: part.Requested}
		if p.inherited {
			res.Decisions[i], balances[i] = m.regions.consume(p, k, cost)
			continue
		}
		d, balance := consumeOne(m, p, k, cost, escrow.Credits(part.Limit))
		if !d.Allowed && !d.Overflow && d.Reason != strategy.ReasonBlocked {
			wait = cmp.Or(wait, m.recallForConsume(p, k, cost, balance))
		}
		// A debt that settlements may repay is no reason for a block.
		mayBeRepaid := balance.Net < 0 && balance.Net+m.reservations.reservedUnits(p, key, m.now) >= 0
		exceeded := d.Reason == strategy.ReasonLimit && part.Limit == 0 && !mayBeRepaid
		exceeded = consumeWindows(m, p, k, cost, &d, &balance) || exceeded
		if exceeded && cost > 0 {
			m.penalties.blockKey(p, key, &d)
		}
		balances[i] = balance
		if cost > 0 && !d.Allowed {
			p.Counters.refused++
		}
		p.applyShadow(&d)
		res.Decisions[i] = d
	}
	if !slices.ContainsFunc(c.Parts, func(part Part) bool { return part.Cost > 0 }) {
		res.Wait = wait
	}
	return res
}

// consumeOne charges a part of a Consume under one policy of this cluster, without its windows. ownLimit is
// Part.Limit.
func consumeOne(m *Machine, p *policyState, k *locatedKey, cost, ownLimit escrow.Credits) (d strategy.Decision, balance Balance) {
	switch {
	case p.Kind == policy.Fair:
		d = m.fair.consume(p, k, cost)
	case p.hasLedgers:
		d, balance = m.ledgers.consume(p, k, cost, ownLimit)
	default:
		d = m.rates.consume(p, k, cost)
	}
	if cost == 0 {
		m.reservations.explainDenial(p, k.key, 1, &d, m.now)
	}
	if ownLimit == 0 {
		m.keys.shortenRetry(p, k, max(1, int64(cost)), &d, m.now)
	}
	if until := m.keys.blockedUntil(p, k.key, m.now); until != 0 {
		markBlocked(&d, until, m.now)
	}
	return d, balance
}

// recallForConsume recalls the leased credits of a key for which a part of a Consume was denied.
// It returns the wait until the key has a credit left, or nil if no credits can be recalled.
func (m *Machine) recallForConsume(p *policyState, k *locatedKey, cost escrow.Credits, balance Balance) *Wait {
	switch {
	case p.Kind == policy.Fair:
		return m.recallCredits(p, k, 1, 0, new(strategy.Decision))
	case p.rate != nil && cost > 0: // The key is in debt, so its holders must stop admitting requests.
		m.rates.recallLeases(p, k.key)
		return nil
	case balance.Leased == 0:
		return nil
	}
	return m.ledgers.recallForConsume(p, k.key, balance)
}

// denial returns the decision for a budget that grants nothing until end, on the cluster clock.
func (m *Machine) denial(reason strategy.Reason, limit escrow.Credits, end clock.Millis) strategy.Decision {
	return strategy.Decision{Reason: reason, Limit: int64(limit), ResetAt: int64(end), RetryAfter: int64(end - m.now)}
}
