package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Consume counts costs that may already be spent. It charges each part in full and
// independently of the others, in order, even if that puts the key into debt. The decision
// for a part says whether its cost was within the limit. A part with a cost of 0 charges
// nothing, and is allowed if at least one unit is left.
//
// The policies must serve policy.Consume; otherwise nothing is charged. The Result has
// Decisions, KeyErrs and Consumed, see Result.Consumptions.
//
// A region executes the command for a policy of the root only against its own reserve, see
// consumeReserve. The caller forwards the rest of the cost to the root.
type Consume struct {
	Parts []Part // 1 to MaxParts; a Cost may be 0
}

// Consumed is the part of a Result that only Consume has.
type Consumed struct {
	Balances []Balance // one for each part
}

// A Balance describes the ledger of a part after it was charged. Net is the limit of the window
// minus everything that was charged or leased, and is negative if the key is in debt. Leased is
// the number of leased credits that may be unspent.
type Balance struct{ Net, Leased escrow.Credits }

// A Recall names a budget that denied a part of a Consume while holders may have unspent
// credits of it. Every replica produces the same recalls, so that each node can return the
// credits that it holds. A recall is not state: if it is lost, the credits return later.
type Recall struct{ Policy, Key string }

// Consumptions returns the result of each part of a Consume whose Err is nil.
func (r *Result) Consumptions() []strategy.Consumption {
	all := make([]strategy.Consumption, len(r.Decisions))
	for i, b := range r.Consumed.Balances {
		all[i] = strategy.Consumption{Decision: r.Decisions[i], Balance: int64(b.Net), Leased: int64(b.Leased)}
		if r.KeyErrs != nil {
			all[i].Err = r.KeyErrs[i]
		}
	}
	return all
}

func (*Consume) kind() Kind { return KindConsume }

// Validate reports the first field that is out of range.
func (c *Consume) Validate() error {
	asStack := Stack{Parts: make([]Part, len(c.Parts))}
	for i, p := range c.Parts {
		p.Cost = cmp.Or(p.Cost, 1)
		asStack.Parts[i] = p
	}
	return asStack.Validate()
}

func (c *Consume) append(b []byte) []byte {
	return appendList(b, c.Parts, func(b []byte, p *Part) []byte {
		return appendNumbers(appendString(appendString(b, p.Policy), p.Key), p.Cost, p.Limit)
	})
}

var consumeCommand = countable(commandOf(KindConsume, (*reader).consume, itself, (*Machine).consume))

func (r *reader) consume() *Consume {
	parts := readList(r, MaxParts, func(r *reader) Part {
		return Part{
			Policy: r.string(policy.MaxNameLen), Key: string(r.key()),
			Cost: int64(r.count(strategy.MaxCost)), Limit: int64(r.count(strategy.MaxCost)),
		}
	})
	if len(parts) == 0 {
		r.fail("a consume has no parts")
	}
	return &Consume{Parts: parts}
}

var consumedReply = replyForm{
	is: func(r *Result) bool { return r.Consumed != nil },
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
		p, err := m.anyOperand([]byte(part.Policy), policy.Consume)
		if err != nil {
			return Result{Err: err}
		}
		if err := p.checkPartLimit(part.Limit); err != nil {
			return Result{Err: err}
		}
		policies[i] = p
	}
	balances := make([]Balance, len(c.Parts))
	res := Result{Decisions: m.room(len(c.Parts)), Own: Own{Consumed: &Consumed{balances}}}
	for i, part := range c.Parts {
		p, key, cost := policies[i], []byte(part.Key), escrow.Credits(part.Cost)
		if p.inherited {
			res.Decisions[i], balances[i] = m.consumeReserve(p, key, cost)
			continue
		}
		var d strategy.Decision
		var err error
		switch {
		case p.Kind == policy.Meter:
			d, err = m.consumeMeter(p, key, cost)
		case p.Kind == policy.Fair:
			d, err = m.consumeShare(p, key, cost)
		case p.ledger:
			d, balances[i], err = m.consumeLedger(p, key, cost, escrow.Credits(part.Limit))
		default:
			d, err = m.consumeRate(p, key, cost)
		}
		if err == nil && cost > 0 && !d.Allowed {
			p.Counters.refused++
		}
		res.record(i, d, err)
	}
	return res
}

// consumeLedger charges a key that counts on a ledger. The credits that are left pay for
// the cost as far as they can, and the rest becomes debt. ownLimit is Part.Limit.
func (m *Machine) consumeLedger(p *policyState, key []byte, cost, ownLimit escrow.Credits) (strategy.Decision, Balance, error) {
	at, whole := m.spotOf(p, key), m.budgetKey(p.id, key)
	b := m.budgets.EditAt(at, whole)
	from, limit := p.supplyOf(b, m.now), min(p.Limit, cmp.Or(ownLimit, p.Limit))
	if from.sealed {
		return m.denial(limit, from.End), Balance{}, nil
	}
	if cost > 0 {
		if b == nil {
			if err := m.roomForKey(p); err != nil {
				return strategy.Decision{}, Balance{}, err
			}
		}
		taken := min(cost, from.left(b))
		if !from.live {
			b, from.live = m.open(p, at, whole, b, &from), true
		}
		p.Counters.remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		b.Take(taken)
		b.debt = min(b.debt+cost-taken, escrow.MaxCredits)
		b.SetCapacity(max(0, from.capacity-(cost-taken)))
		p.Counters.add(&b.Ledger)
		p.Counters.spent(cost, 0)
	}
	balance := Balance{Net: p.unreserved(from.Window) - (p.Limit - limit)}
	if from.live {
		balance.Net -= b.Out() + b.debt
		balance.Leased = max(0, b.Out()-b.Used()-b.Given())
	}
	if balance.Net > 0 || balance.Net == 0 && cost > 0 {
		return strategy.Decision{Allowed: true, Limit: int64(limit), Remaining: int64(balance.Net), ResetAt: int64(from.End)}, balance, nil
	}
	if balance.Leased > 0 {
		m.out.Recalls = append(m.out.Recalls, Recall{p.Name, string(key)})
	}
	return m.denial(limit, from.End), balance, nil
}

// denial returns the decision for a budget that has nothing left until end.
func (m *Machine) denial(limit escrow.Credits, end clock.Millis) strategy.Decision {
	return strategy.Decision{Limit: int64(limit), ResetAt: int64(end), RetryAfter: int64(end - m.now)}
}

// consumeRate charges a key under a strategy that does not count on a ledger.
func (m *Machine) consumeRate(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, error) {
	now := int64(m.now)
	if cost == 0 {
		return p.rate.Peek(m.stateOf(p, string(key)), now), nil
	}
	k := keyAt{key: key, at: m.spotOf(p, key)}
	var d strategy.Decision
	if err := m.spend(p, &k, int64(cost), &d); err != nil || d.Allowed {
		return d, err
	}
	whole := m.budgetKey(p.states, key)
	c := m.cells.EditAt(k.at, whole)
	if c == nil {
		if err := m.roomForKey(p); err != nil {
			return strategy.Decision{}, err
		}
		c = m.cells.PutAt(k.at, whole, &cell{p.worn.Clone(), p.states}, 0)
		p.Counters.states++
	}
	p.rate.Consume(&c.State, now, strategy.Cost(int64(cost)))
	m.cells.NoteExpiry(k.at, clock.Millis(c.Expires()))
	p.Counters.spent(cost, 0)
	d = p.rate.Peek(&c.State, now)
	d.Allowed, d.RetryAfter = false, max(1, d.RetryAfter)
	return d, nil
}

// consumeShare charges a tenant of a Fair policy.
func (m *Machine) consumeShare(p *policyState, tenant []byte, cost escrow.Credits) (strategy.Decision, error) {
	k := keyAt{key: tenant, at: m.spotOf(p, tenant)}
	d, err := m.share(p, &k, max(cost, 1), cost == 0)
	if err != nil || d.Allowed || cost == 0 || p.sealed(nil, m.now) {
		return d, err
	}
	a, err := m.accountOf(p, &k)
	if err != nil {
		return strategy.Decision{}, err
	}
	pot, ask := m.potOf(p), p.ask(tenant, cost, m.now)
	pot.Overdraw(&a.Account, &ask)
	m.keepUntil(p, k.at, a, pot)
	p.Counters.spent(cost, 0)
	return d, nil
}

// consumeMeter charges a key of a token budget. As with Debit, the cost that crosses the
// budget is allowed.
func (m *Machine) consumeMeter(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, error) {
	if p.sealed(nil, m.now) {
		return m.denial(p.Limit, p.since), nil
	}
	before := m.counted(p, key)
	if cost > 0 {
		pools := []string{p.Pool}
		if past, moved := p.alsoIn(m.now); moved {
			pools = append(pools, past)
		}
		if err := m.lender(p, key); err != nil { // It creates all meters first, so that all or none are charged.
			return strategy.Decision{}, err
		}
		for _, pool := range pools {
			x, err := m.meterOf(p, pool, key)
			if err != nil {
				return strategy.Decision{}, err
			}
			x.Consume(cost)
		}
		p.Counters.spent(cost, 0)
	}
	left := p.Limit - before.Served
	if left <= 0 {
		return m.denial(p.Limit, before.End), nil
	}
	return strategy.Decision{Allowed: true, Limit: int64(p.Limit), Remaining: int64(max(0, left-cost)), ResetAt: int64(before.End)}, nil
}

// consumeReserve executes, in a region, one part under a policy of the root. The root cannot spend
// the region's reserve, so a region that has one pays from its escrow first. The part is
// allowed if the escrow covers it. Otherwise -Net is the cost that the root must still
// count, and the region recalls what its nodes hold and returns what the root has granted.
func (m *Machine) consumeReserve(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, Balance) {
	if p.minimum.Credits > 0 {
		o, err := m.offerOf(p, key)
		if err == nil && o.Available >= max(cost, 1) {
			return m.takeOf(p, key, &o, cost), Balance{}
		}
		if err == nil && o.Available > 0 {
			cost -= o.Available
			m.takeOf(p, key, &o, o.Available)
		}
		if errors.Is(err, region.ErrPending) {
			m.drawn(p, key, Draw{Waits: true})
		}
	}
	if s := m.escrowOf(p.Name, key); s != nil {
		if s.Out() > s.Used() {
			m.out.Recalls = append(m.out.Recalls, Recall{p.Name, string(key)})
		}
		s.giveBack(0)
		m.drawn(p, key, Draw{Waits: true})
	}
	return strategy.Decision{}, Balance{Net: -cost}
}
