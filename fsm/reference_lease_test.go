package fsm

import (
	"fmt"
	"math/big"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// settle processes one lease request. keys counts the budgets that this exchange has created.
func (r *reference) settle(
	m *Machine, h escrow.HolderID, newest, overtaken bool, a LeaseRequest, keys map[string]int64,
) (LeaseResponse, error) {
	p := r.policies[a.Policy]
	if p == nil || p.deleted {
		return LeaseResponse{Err: ErrUnknownPolicy}, nil
	}
	name := a.Policy + "/" + a.Key
	l := r.ledgers[name]
	w, live, err := r.window(m, p, l)
	if err != nil {
		return LeaseResponse{}, err
	}
	var have escrow.Allotment
	if live && l.holders[h] != nil {
		have = *l.holders[h]
	}
	used, returned, need, want := a.Used, a.Returned, a.Need, a.Want
	if overtaken {
		need, want = 0, 0
	}
	switch {
	case a.Window > w.Start:
		return LeaseResponse{Err: ErrFutureWindow}, nil
	case a.Window < w.Start:
		need, want = max(0, need-used-returned), max(0, want-used-returned)
		used, returned, newest = 0, 0, false
	}
	switch {
	case max(used, have.Used)+max(returned, have.Returned) > have.Granted:
		if live && l.holders[h] != nil && used > have.Granted-have.Returned {
			l.holders[h].Used = max(have.Used, used)
		}
		return LeaseResponse{Err: escrow.ErrOverspent}, nil
	case newest && (used < have.Used || returned < have.Returned):
		return LeaseResponse{Err: escrow.ErrBackwards}, nil
	}
	record := m.ledgers.budgets.Get(m.tableKey(m.policies.Get([]byte(a.Policy)).id, []byte(a.Key))) != nil || l != nil && l.window == w
	if !record {
		if want == 0 {
			return r.answer(p, w, 0, p.Limit, 0), nil
		}
		if m.policies.Get([]byte(a.Policy)).Counters.keys+keys[a.Policy] >= int64(p.MaxKeys) {
			return LeaseResponse{Err: ErrExhausted}, nil
		}
		free := int64(r.settings.MaxBudgets-m.ledgers.budgets.Len()) - keys[""]
		if m.policies.Get([]byte(a.Policy)).Counters.keys+keys[a.Policy] >= 4*free {
			return LeaseResponse{Err: ErrExhausted}, nil
		}
		keys[a.Policy]++
		keys[""]++
	}
	if live && want > 0 && l.holders[h] == nil && len(l.holders) >= r.settings.MaxHolders {
		return LeaseResponse{Err: ErrExhausted}, nil
	}
	if !live {
		before := l
		l = &refLedger{
			window: w, maxLeaseTTL: p.Cadence.MaxLeaseTTL(r.settings.MaxLeaseTTL),
			holders: map[escrow.HolderID]*escrow.Allotment{}, expect: map[escrow.HolderID]escrow.Credits{},
		}
		if before != nil && before.window.End == w.Start &&
			m.ledgers.budgets.Get(m.tableKey(m.policies.Get([]byte(a.Policy)).id, []byte(a.Key))) != nil {
			l.past = escrow.Outlook{Demand: before.expected(), Holders: int64(len(before.holders))}
		}
		r.ledgers[name] = l
	}
	l.capacity = p.Limit
	l.peak = max(l.peak, p.Limit)
	enters := func(want escrow.Credits) {
		if !overtaken && (l.holders[h] != nil || want > 0) {
			l.expect[h] = min(a.Expect, l.capacity)
		}
	}
	if l.maxLeaseTTL > 0 {
		enters(want)
		return r.grant(p, l, h, used, returned, need, want), nil
	}
	enters(0)
	resp := r.grant(p, l, h, used, returned, need, 0)
	if !l.spendable() && w.Start < r.now {
		l.window.End = r.now
		return r.settle(m, h, newest, overtaken, a, keys)
	}
	return resp, nil
}

// window returns the current window: the one that is open, or else the one that would be opened
// now.
func (r *reference) window(m *Machine, p *refPolicy, l *refLedger) (escrow.Window, bool, error) {
	if l != nil && r.now < l.window.End {
		return l.window, true, nil
	}
	w := p.Cadence.At(r.now)
	lo := max(w.Start, p.since)
	if l != nil {
		lo = max(lo, l.window.End)
	}
	w.Start = max(lo, m.policies.Get([]byte(p.Name)).notBefore)
	if w.Start > r.now || w.Start > lo && !p.odd && m.policyRemovedAt == 0 {
		return w, false, fmt.Errorf("at %d the window begins at %d, want %d", r.now, w.Start, lo)
	}
	return w, false, nil
}

func (r *reference) grant(p *refPolicy, l *refLedger, h escrow.HolderID, used, returned, need, want escrow.Credits) LeaseResponse {
	a := l.holders[h]
	if a == nil {
		a = &escrow.Allotment{}
	}
	a.Used, a.Returned = max(a.Used, used), max(a.Returned, returned)
	if want > a.Granted {
		l.holders[h] = a
		a.Granted += max(0, min(l.target(h, need, want)-a.Granted, l.left()))
	}
	if a.Granted < need {
		l.past.Refusals++
	}
	resp := r.answer(p, l.window, a.Granted, l.left(), need)
	resp.Outlook = escrow.Outlook{
		Demand: max(l.expected(), l.past.Demand), Holders: max(int64(len(l.holders)), l.past.Holders), Refusals: l.past.Refusals,
	}
	if l.out() > l.capacity {
		resp.TTL = 0
	}
	resp.TTL = min(resp.TTL, l.maxLeaseTTL)
	return resp
}

// expected returns what all holders expect to need.
func (l *refLedger) expected() (sum escrow.Credits) {
	for _, n := range l.expect {
		sum += n
	}
	return sum
}

// target computes the size of a grant with exact fractions. Beyond its need, a holder may have a
// part of the capacity in proportion to its expected demand, or an eighth of an equal part.
func (l *refLedger) target(h escrow.HolderID, need, want escrow.Credits) escrow.Credits {
	a, expect := l.holders[h], l.expect[h]
	if expect == 0 {
		return max(need, want)
	}
	ratio := func(n, of escrow.Credits) *big.Rat { return new(big.Rat).SetFrac64(int64(n), int64(of)) }
	capacity := new(big.Rat).SetInt64(int64(l.capacity))
	part := ratio(expect, max(l.expected(), l.past.Demand, l.capacity))
	part.Mul(part, capacity).Sub(part, ratio(a.Used+a.Returned, 1))
	if equal := ratio(1, 8*max(escrow.Credits(len(l.holders)), escrow.Credits(l.past.Holders))); part.Cmp(equal.Mul(equal, capacity)) < 0 {
		part = equal
	}
	up := new(big.Int).Add(part.Num(), new(big.Int).Sub(part.Denom(), big.NewInt(1)))
	share := escrow.Credits(up.Div(up, part.Denom()).Int64())
	return max(min(need, escrow.MaxCredits), min(want, a.Used+a.Returned+share))
}

func (r *reference) answer(p *refPolicy, w escrow.Window, granted, left, need escrow.Credits) LeaseResponse {
	resp := LeaseResponse{Window: w, Granted: granted, Left: left, Limit: p.Limit}
	resp.TTL = min(w.End-r.now-clock.Resolution, p.Cadence.MaxLeaseTTL(r.settings.MaxLeaseTTL))
	if p.Cadence.Kind == escrow.Fixed {
		resp.Length = p.Cadence.Period
	}
	if granted < need {
		resp.RetryAfter = w.End - r.now
	}
	return resp
}
