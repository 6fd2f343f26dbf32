package fsm

import (
	"cmp"
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Reserve is the command that grants a Fleet lease, which is a grant to a client that never reports
// its usage. It grants Wants credits of a key, or as many as the window still has, which may be
// none. The credits are valid for the rest of the window and cannot be returned. The policy must be
// of the kind policy.Federated. A region refuses an inherited policy with ErrForward.
type Reserve struct {
	Policy, Key string
	Wants       int64 // in [1, strategy.MaxCost]
}

func (*Reserve) kind() Kind { return KindReserve }

// Validate reports the first field that is out of range.
func (c *Reserve) Validate() error { return validateRequest(c.Policy, c.Key, "wants", c.Wants) }

func (c *Reserve) append(b []byte) []byte { return appendAmount(b, c.Policy, c.Key, c.Wants) }

var reserveCommand = allowIdempotent(newCommandSpec(KindReserve, (*reader).amountView, func(v amountView) Command {
	return &Reserve{Policy: string(v.policy), Key: string(v.key), Wants: v.n}
}, func(m *Machine, c amountView) Result { return m.ledgers.reserve(c) }))

// Reserved is the response to a Reserve.
type Reserved struct {
	Granted escrow.Credits // in [0, Reserve.Wants]
	Left    escrow.Credits // credits of the window that can still be granted after this grant
	Limit   escrow.Credits // the policy's limit
	Window  escrow.Window  // on the cluster clock: the credits' window, or the period of a recovery hold
}

var reservedReply = replyCodec{
	matches: func(r *Result) bool { return r.Reserved != nil },
	append: func(b []byte, r *Result) []byte {
		x := r.Reserved
		for _, n := range [...]int64{int64(x.Granted), int64(x.Left), int64(x.Limit), int64(x.Window.Start), int64(x.Window.End)} {
			b = binary.AppendVarint(b, n)
		}
		return b
	},
	read: func(r *reader, res *Result) {
		res.Reserved = &Reserved{
			Granted: escrow.Credits(r.varint()), Left: escrow.Credits(r.varint()), Limit: escrow.Credits(r.varint()),
			Window: escrow.Window{Start: clock.Millis(r.varint()), End: clock.Millis(r.varint())},
		}
	},
}

// reserve executes a Reserve.
func (e *ledgerEngine) reserve(c amountView) Result {
	p, err := e.m.localPolicy(c.policy, policy.Reserve)
	if err != nil {
		return Result{Err: err}
	}
	b, w, left, err := e.findCredits(p, &locatedKey{key: c.key, at: e.m.locateKey(p, c.key)}, 1)
	res := &Reserved{Left: left, Limit: p.Limit, Window: w}
	switch {
	case err != nil:
		return Result{Err: err}
	case b == nil:
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{Reserved: res}}
	}
	res.Granted = b.GrantUntracked(escrow.Credits(c.n))
	res.Left -= res.Granted
	p.Counters.outstanding.add(res.Granted)
	p.Counters.addWithoutHolder(0, res.Granted)
	return Result{ResultDetails: ResultDetails{Reserved: res}}
}

// charge decides a strict check against the key's ledger, which is the same ledger that grants
// leases. Without leases, debt, guaranteed minimums and recovery holds, the decisions equal those
// of the fixedWindow and quota strategies.
func (e *ledgerEngine) charge(p *policyState, k *locatedKey, cost escrow.Credits, d *strategy.Decision) error {
	b, w, left, err := e.findCredits(p, k, cost)
	*d = strategy.Decision{Limit: int64(p.Limit), Remaining: int64(left), ResetAt: int64(w.End)}
	switch {
	case err != nil:
		*d = strategy.Decision{}
		return err
	case b == nil:
		d.RetryAfter = int64(w.End - e.m.now)
		return nil
	}
	b.Take(cost)
	p.Counters.outstanding.add(cost)
	p.Counters.used.add(cost)
	p.Counters.addWithoutHolder(cost, 0)
	p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-b.Peak())
	d.Allowed, d.Remaining = true, int64(left-cost)
	return nil
}

// findCredits returns a key's budget for writing, its current window, and the number of credits
// that are still available in the window. If at least need credits are available, findCredits opens
// the window if necessary. Otherwise, as during a recovery hold, it returns a nil budget and no
// error. It fails with ErrExhausted if it would have to create a budget beyond the maximum number
// of keys.
func (e *ledgerEngine) findCredits(p *policyState, k *locatedKey, need escrow.Credits) (*budget, escrow.Window, escrow.Credits, error) {
	key := e.m.tableKey(p.id, k.key)
	b := e.budgets.EditAt(k.at, key)
	from := p.supplyOf(b, e.m.now)
	left := from.left(b)
	if need > left {
		return nil, from.Window, left, nil
	}
	if b == nil {
		if err := e.m.checkKeyCapacity(p); err != nil {
			return nil, from.Window, left, err
		}
	}
	if !from.live {
		b = e.openWindow(p, k.at, key, b, &from)
	} else if b.Capacity() != from.capacity {
		p.Counters.remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		p.Counters.add(&b.Ledger)
	}
	return b, from.Window, left, nil
}

// consume executes one part of a Consume for a policy that uses ledgers. The remaining credits pay
// for as much of the cost as possible, and the rest becomes debt. During a recovery hold, the part
// is denied and nothing is charged. ownLimit is Part.Limit: a lower limit by which only this part
// is decided, or 0 for none.
func (e *ledgerEngine) consume(p *policyState, key []byte, cost, ownLimit escrow.Credits) (strategy.Decision, Balance, error) {
	at, tableKey := e.m.locateKey(p, key), e.m.tableKey(p.id, key)
	b := e.budgets.EditAt(at, tableKey)
	from, limit := p.supplyOf(b, e.m.now), min(p.Limit, cmp.Or(ownLimit, p.Limit))
	if from.onHold {
		return e.m.denial(limit, from.End), Balance{}, nil
	}
	if cost > 0 {
		if b == nil {
			if err := e.m.checkKeyCapacity(p); err != nil {
				return strategy.Decision{}, Balance{}, err
			}
		}
		taken := min(cost, from.left(b))
		if !from.live {
			b, from.live = e.openWindow(p, at, tableKey, b, &from), true
		}
		p.Counters.remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		b.Take(taken)
		b.debt = min(b.debt+cost-taken, escrow.MaxCredits)
		b.SetCapacity(max(0, from.capacity-(cost-taken)))
		p.Counters.add(&b.Ledger)
		p.Counters.addWithoutHolder(cost, 0)
	}
	balance := Balance{Net: p.rootCapacity(from.Window) - (p.Limit - limit)}
	if from.live {
		balance.Net -= b.Outstanding() + b.debt
		balance.Leased = max(0, b.Outstanding()-b.Used()-b.Untracked())
	}
	if balance.Net > 0 || balance.Net == 0 && cost > 0 {
		return strategy.Decision{Allowed: true, Limit: int64(limit), Remaining: int64(balance.Net), ResetAt: int64(from.End)}, balance, nil
	}
	if balance.Leased > 0 {
		e.m.outcome.Recalls = append(e.m.outcome.Recalls, Recall{p.Name, string(key)})
	}
	return e.m.denial(limit, from.End), balance, nil
}

// creditsLeft returns how many credits of a key can still be spent or granted at now, on the
// cluster clock, and the window to which they belong. During a recovery hold, it returns 0 and the
// period of the hold.
func (e *ledgerEngine) creditsLeft(p *policyState, key string, now clock.Millis) (escrow.Credits, escrow.Window) {
	b := e.budgets.Get(newTableKey(p.id, key))
	from := p.supplyOf(b, now)
	return from.left(b), from.Window
}

// testPart sets the decision that a part of a Stack would get from its key's ledger, and sets
// x.needsRecord. It charges nothing, so the decision's Remaining is the value before the charge.
func (e *ledgerEngine) testPart(x *stackPart) {
	p := x.policy
	b := e.budgets.Get(e.m.tableKey(p.id, x.key))
	from := p.supplyOf(b, e.m.now)
	limit := p.Limit
	if x.limit > 0 {
		limit = min(limit, escrow.Credits(x.limit))
		// Subtract the difference, so that the regions' guaranteed minimums also count against the
		// lower limit.
		from.capacity = max(0, from.capacity-(p.Limit-limit))
	}
	left := int64(from.left(b))
	x.Decision = strategy.Decision{Allowed: x.cost <= left, Limit: int64(limit), Remaining: left, ResetAt: int64(from.End)}
	x.needsRecord = b == nil
}
