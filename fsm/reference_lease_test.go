package fsm

import (
	"fmt"
	"math"
	"math/big"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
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
	record := cow.Get(m.ledgers.budgets, m.tableKey(m.lookUpPolicy([]byte(a.Policy)).id, []byte(a.Key))) != nil || l != nil && l.window == w
	if !record {
		if want == 0 {
			return r.answer(p, w, 0, p.Limit, 0), nil
		}
		if m.lookUpPolicy([]byte(a.Policy)).Counters.keys+keys[a.Policy] >= int64(p.MaxKeys) {
			return LeaseResponse{Err: ErrExhausted}, nil
		}
		keys[a.Policy]++
	}
	if live && want > 0 && l.holders[h] == nil && len(l.holders) >= r.settings.MaxHolders {
		return LeaseResponse{Err: ErrExhausted}, nil
	}
	if !live {
		before := l
		l = &refLedger{
			window: w, maxLeaseTTL: p.Cadence.MaxLeaseTTL(r.settings.MaxLeaseTTL),
			holders: map[escrow.HolderID]*escrow.Allotment{}, expect: map[escrow.HolderID]escrow.Credits{},
			leaseEnds: map[escrow.HolderID]clock.Millis{},
		}
		if before != nil && before.window.End == w.Start &&
			cow.Get(m.ledgers.budgets, m.tableKey(m.lookUpPolicy([]byte(a.Policy)).id, []byte(a.Key))) != nil {
			l.past = escrow.Outlook{Demand: before.expected(), Holders: int64(len(before.holders))}
		}
		r.ledgers[name] = l
	}
	l.capacity = p.Limit
	l.peak = max(l.peak, p.Limit)
	q := a
	q.Used, q.Returned, q.Need, q.Want = used, returned, need, want
	if l.maxLeaseTTL > 0 {
		return r.grant(p, l, h, q, overtaken), nil
	}
	q.Want = 0
	resp := r.grant(p, l, h, q, overtaken)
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
	w.Start = max(lo, m.lookUpPolicy([]byte(p.Name)).notBefore)
	if w.Start > r.now || w.Start > lo && !p.odd && m.policyRemovedAt == 0 {
		return w, false, fmt.Errorf("at %d the window begins at %d, want %d", r.now, w.Start, lo)
	}
	return w, false, nil
}

func (r *reference) grant(p *refPolicy, l *refLedger, h escrow.HolderID, q LeaseRequest, overtaken bool) LeaseResponse {
	a, need := l.holders[h], q.Need
	if a == nil {
		a = &escrow.Allotment{}
	}
	a.Used, a.Returned = max(a.Used, q.Used), max(a.Returned, q.Returned)
	if q.Want > a.Granted {
		a.Granted += max(0, min(l.target(p, h, a, q)-a.Granted, l.left()))
	}
	if a.Granted > 0 && !overtaken {
		l.holders[h], l.expect[h] = a, min(q.Expect, l.capacity)
	}
	resp := r.answer(p, l.window, a.Granted, l.left(), need)
	resp.Remaining = max(0, l.capacity-l.writtenOff)
	for _, other := range l.holders {
		resp.Remaining = max(0, resp.Remaining-other.Used)
	}
	resp.Outlook = escrow.Outlook{
		Demand: max(l.expected(), l.past.Demand), Holders: max(int64(len(l.holders)), l.past.Holders),
	}
	if l.out() > l.capacity {
		resp.TTL = 0
	}
	resp.TTL = min(resp.TTL, l.maxLeaseTTL)
	l.leaseEnds[h] = max(l.leaseEnds[h], r.now+resp.TTL+1)
	return resp
}

// expected returns what all holders expect to need.
func (l *refLedger) expected() (sum escrow.Credits) {
	for _, n := range l.expect {
		sum += n
	}
	return sum
}

// target computes the size of a grant with exact fractions. Beyond its need, a holder may hold its
// part, by expected demand, of half of the credits above the floor, if that covers two requests. In a long
// window it may hold at most half of what the other holders leave of 1 % of the limit.
func (l *refLedger) target(p *refPolicy, h escrow.HolderID, a *escrow.Allotment, q LeaseRequest) escrow.Credits {
	expect, cost := min(q.Expect, l.capacity), min(max(1, q.TypicalCost), math.MaxUint32)
	holders := int64(len(l.holders))
	if l.holders[h] == nil {
		holders++
	}
	part := big.NewRat(1, max(holders, l.past.Holders))
	if expect > 0 {
		part = big.NewRat(int64(expect), int64(max(l.expected()-l.expect[h]+expect, l.past.Demand)))
	}
	part.Mul(part, big.NewRat(int64(max(0, l.left()+a.Unspent()-128*cost)/2), 1))
	up := new(big.Int).Add(part.Num(), new(big.Int).Sub(part.Denom(), big.NewInt(1)))
	held := min(q.Want-a.Used-a.Returned, escrow.Credits(up.Div(up, part.Denom()).Int64()))
	if p.Cadence.Kind != escrow.Fixed || p.Cadence.Period >= 3_600_000 {
		var all escrow.Credits
		for _, other := range l.holders {
			all += other.Unspent()
		}
		held = min(held, (p.Limit/100-max(0, all-a.Unspent()))/2)
	}
	if held < 2*cost {
		return q.Need
	}
	return max(q.Need, a.Used+a.Returned+held)
}

func (r *reference) answer(p *refPolicy, w escrow.Window, granted, left, need escrow.Credits) LeaseResponse {
	resp := LeaseResponse{Window: w, Granted: granted, Left: left, Remaining: left, Limit: p.Limit}
	resp.TTL = min(w.End-r.now-clock.Resolution, p.Cadence.MaxLeaseTTL(r.settings.MaxLeaseTTL))
	if p.Cadence.Kind == escrow.Fixed {
		resp.Length = p.Cadence.Period
	}
	if granted < need {
		resp.RetryAfter = w.End - r.now
	}
	return resp
}
