package fsm

import (
	"errors"
	"fmt"
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// believedFor is how long a region denies requests because its parent had nothing left. Later
// ones wait for a new answer.
const believedFor clock.Millis = 1000

// A Draw tells the leader of a region that somebody has asked for a budget or a concurrency limit of
// the root. From these it learns what to ask its parent for.
type Draw struct {
	Policy, Key string
	Holder      escrow.HolderID // 0 for a check or a debit
	Lack        escrow.Credits  // that were needed and not given
	Waits       bool            // it was told to ask again soon
	Cost        escrow.Credits  // of a check or a debit that was decided, or granted to requests that waited at a holder
	Use         *Use            // not nil for a concurrency limit
}

func (m *Machine) drawn(p *policyState, key []byte, d Draw) {
	if m.wanted {
		d.Policy, d.Key = p.Name, string(key)
		m.out.Draws = append(m.out.Draws, d)
	}
}

// An offer is what a region can do with one escrow in the entry in hand.
type offer struct {
	*regionEscrow
	at   clock.Millis   // the root's clock, within the window
	ttl  clock.Millis   // 0 while the parent wants its credits back
	left escrow.Credits // that can be given out
	sure bool           // Elsewhere is believed
}

// offerOf returns the offer for a key. Without one it fails with ErrPending, ErrParentUnreachable or
// ErrExhausted.
func (m *Machine) offerOf(p *policyState, key []byte) (offer, error) {
	parent, s := &m.parent, m.escrowOf(p.Name, key)
	if s == nil {
		if err := m.roomForEscrow(p); err != nil {
			return offer{}, err
		}
	}
	reached := parent.Earliest(m.now)
	if p.minimum.Credits > 0 {
		if w := p.Cadence.At(reached); p.ownIn(w.Start, reached) > 0 && (s == nil || w.Start > s.Window().Start) {
			s = m.openStock(p, s, w)
		}
	}
	if s == nil || parent.Removed {
		return offer{}, m.unheard()
	}
	w, recent := s.Window(), s.heardAt != 0 && m.now-s.heardAt < believedFor
	at, anchored := parent.Latest(m.term, m.now)
	o := offer{regionEscrow: s, at: max(at, w.Start), left: s.free(), sure: recent || parent.Unreachable}
	if anchored && s.version == parent.Root.PolicyVersion { // a change of a policy may have shortened the window
		// NB: after a step of the root a window lasts no longer than its longest lease.
		if o.ttl = w.TTL(o.at, parent.Root.RootStamp+clock.Millis(s.longest)-o.at); o.ttl > 0 {
			return o, nil
		}
		if s.longest == 0 && recent && w.TTL(o.at, 1) > 0 {
			o.left = 0
			return o, nil
		}
	}
	switch {
	case s.own == 0:
		return offer{}, m.unheard()
	case parent.Unreachable:
		s.giveBack(0) // the lease of what was granted has ended
		o.at, o.left = max(reached, w.Start), s.free()
	case !anchored || s.granted > s.returned:
		return offer{}, ErrPending
	}
	if o.ttl = w.TTL(o.at, p.longestLease(m.settings)); o.ttl > 0 {
		return o, nil
	}
	if reached < w.End {
		return offer{}, ErrPending // the next window is about to begin
	}
	return offer{}, m.unheard()
}

// unheard is the error for what the region cannot decide by itself.
func (m *Machine) unheard() error {
	if m.parent.Unreachable {
		return ErrParentUnreachable
	}
	return ErrPending
}

// short returns nil if a request that lacks so many credits is denied, and otherwise why it is not
// decided. A region that lives on its reserve has all that it can get.
func (m *Machine) short(o *offer, lack escrow.Credits) error {
	if o.ttl == 0 || o.sure && o.ParentLeft < lack || m.parent.Unreachable && o.own > 0 {
		return nil
	}
	return m.unheard()
}

// remaining returns about how many credits requests in this region can still get.
func (m *Machine) remaining(o *offer) escrow.Credits {
	if o.ttl == 0 || m.parent.Unreachable && o.own > 0 {
		return o.left
	}
	return min(o.left+o.ParentLeft, escrow.MaxCredits)
}

func (m *Machine) roomForEscrow(p *policyState) error {
	m.newKeys++
	// The root enforces maxKeys. A region forgets keys later than the root does, so it needs more room.
	if s := m.escrowSums[p.Name]; s != nil && s.keys >= 2*int64(p.MaxKeys) {
		return fmt.Errorf("key: this region has escrows of %d keys of policy %q, twice its maxKeys: %w", s.keys, p.Name, ErrExhausted)
	}
	return m.roomForRecord()
}

// escrowSource gives out what a region has of a budget of the root.
var escrowSource = source{(*Machine).escrowSupply, (*Machine).lendOfEscrow, (*Machine).overspentOfEscrow}

func (m *Machine) escrowSupply(a *askAt) (*budget, error) {
	o, err := m.offerOf(a.under, a.key)
	if err != nil {
		a.trim(false)
		m.drawn(a.under, a.key, Draw{Holder: a.holder, Lack: a.need, Waits: errors.Is(err, ErrPending)})
		return nil, err
	}
	m.work.offer = o
	a.from = supply{Window: o.Window(), capacity: o.Out() + o.free(), live: true, calledIn: o.ttl == 0}
	return &o.budget, nil
}

func (m *Machine) overspentOfEscrow(a *askAt, b *budget) {
	c := &a.under.Counters
	c.overshoot = max(c.overshoot, b.Used()-a.have.Used+a.used-a.from.capacity)
}

func (m *Machine) lendOfEscrow(a *askAt, _ *budget, ans *Answer) {
	p, o := a.under, m.work.offer
	granted, err := m.grantOf(&o, a)
	if ans.Err = err; err != nil {
		return
	}
	w, lack := o.Window(), max(0, a.need-granted)
	*ans = Answer{Clock: o.at, Granted: granted, TTL: o.ttl, Outlook: o.outlook()}
	ans.describe(p, w, min(m.remaining(&o), p.Limit))
	if o.Part > 0 {
		ans.Part, ans.Headroom = o.Part, min(o.Headroom+o.left, o.Part)
	}
	if lack > 0 {
		if ans.Rest = m.short(&o, 1); ans.Rest == nil {
			p.Counters.refused++
			o.Refuse()
			ans.Retry = w.End - o.at
		}
	}
	cost := max(0, min(a.need, granted)-a.have.Granted)
	m.drawn(p, a.key, Draw{Holder: a.holder, Lack: lack, Waits: errors.Is(ans.Rest, ErrPending), Cost: cost})
}

// grantOf records the totals of an ask, raises the grant of the caller, and returns it.
func (m *Machine) grantOf(o *offer, a *askAt) (escrow.Credits, error) {
	p, h, have, known := a.under, a.holder, a.have, a.known
	if !known && a.want == 0 {
		return 0, nil
	}
	if !known {
		if err := m.roomFor(p, &o.budget, true); err != nil {
			return 0, err
		}
	}
	o.uncount()
	defer o.count()
	if err := o.Report(h, a.returned, a.used); err != nil {
		panic(fmt.Sprintf("fsm: acceptable totals of holder %d were refused: %v", h, err))
	}
	if a.newest {
		o.Expect(h, min(a.expect, p.Limit))
	}
	if !a.from.calledIn {
		o.Grant(h, min(have.Granted+a.from.capacity-o.Out(), max(a.need, min(a.want, max(a.need, have.Granted)+o.ration(h)))))
		o.left = o.free()
	}
	now, _ := o.Of(h)
	p.Counters.moved(have, now)
	return now.Granted, nil
}

// ration returns how many credits a holder gets beyond its need: its part of what the region has,
// by what it expects. So the first edge that asks in a window leaves some to the others.
func (s *regionEscrow) ration(h escrow.HolderID) escrow.Credits {
	all := s.Outlook()
	expect := s.Expected(h)
	if expect == 0 {
		return s.free() / escrow.Credits(max(1, all.Holders))
	}
	hi, lo := bits.Mul64(uint64(s.free()), uint64(expect))
	q, rest := bits.Div64(hi, lo, uint64(all.Demand)) // expect <= Demand
	return escrow.Credits(q + min(rest, 1))
}

// outlook is that of the whole tree, as if all regions had as many holders as this one.
func (s *regionEscrow) outlook() escrow.Outlook {
	o := s.Outlook()
	o.Demand, o.Holders = max(o.Demand, s.Others.Demand), min(o.Holders*max(1, s.Others.Holders), math.MaxInt32)
	return o
}

// checkEscrow is check for a policy of the root. It decides all keys or none, so that the
// command can be repeated when the parent has answered.
func (m *Machine) checkEscrow(p *policyState, c checkView, r *reader) (res Result, _ error) {
	keys := make([][]byte, 0, c.keys)
	for range c.keys {
		keys = append(keys, r.key())
	}
	if r.err != nil || !p.FromEscrow(policy.Check) {
		return Result{Err: p.forward()}, r.err
	}
	cost, costs := escrow.Credits(c.cost), make(map[string]escrow.Credits, 1)
	for _, key := range keys {
		costs[string(key)] = min(costs[string(key)]+cost, escrow.MaxCredits)
	}
	for _, key := range keys {
		all := costs[string(key)]
		if delete(costs, string(key)); all == 0 {
			continue // it is listed more than once
		}
		o, err := m.offerOf(p, key)
		if err == nil && all > o.left {
			err = m.short(&o, cost-o.left%cost) // what it lacks for one more
		}
		if errors.Is(err, ErrPending) || errors.Is(err, ErrParentUnreachable) {
			m.drawn(p, key, Draw{Lack: all, Waits: errors.Is(err, ErrPending)})
			res.Err = &PendingError{p.Name, string(key), err}
		}
	}
	if res.Err != nil {
		return res, nil
	}
	res.Decisions = m.room(len(keys))
	for i, key := range keys {
		if o, err := m.offerOf(p, key); err != nil {
			res.record(i, strategy.Decision{}, err)
		} else {
			res.record(i, m.takeOf(p, key, &o, cost), nil)
		}
	}
	return res, nil
}

// A PendingError names a key about which a region must hear from its parent. It wraps ErrPending or
// ErrParentUnreachable.
type PendingError struct {
	Policy, Key string
	Err         error
}

func (e *PendingError) Error() string { return fmt.Sprintf("policy: %q: %v", e.Policy, e.Err) }
func (e *PendingError) Unwrap() error { return e.Err }

// takeOf spends a cost from an escrow, or denies it.
func (m *Machine) takeOf(p *policyState, key []byte, o *offer, cost escrow.Credits) strategy.Decision {
	d := strategy.Decision{Allowed: cost <= o.left, Limit: int64(p.Limit), ResetAt: int64(o.Window().End)}
	if d.Allowed {
		o.uncount()
		o.Take(cost)
		o.count()
		o.left -= cost
		p.Counters.spent(cost, 0)
		m.drawn(p, key, Draw{Cost: cost})
	} else {
		p.Counters.refused++
		d.RetryAfter = d.ResetAt - int64(o.at)
		m.drawn(p, key, Draw{Cost: cost, Lack: cost})
	}
	if d.Remaining = int64(min(m.remaining(o), p.Limit)); o.Part > 0 {
		d.Limit, d.Remaining = int64(o.Part), int64(min(o.Headroom+o.left, o.Part))
	}
	return d
}

// debitEscrow is debit for a policy of the root. A debit that is larger than all that is left may
// cross the budget, and only the root can give that right to one debit of all regions. So the region
// gives its rest back, and the result is Crossing.
func (m *Machine) debitEscrow(p *policyState, c amountView) Result {
	n := escrow.Credits(c.n)
	o, err := m.offerOf(p, c.key)
	if err == nil && n > o.left {
		err = m.short(&o, n-o.left)
	}
	crosses := err == nil && n > o.left && (o.ttl == 0 || o.left+o.ParentLeft > 0)
	if crosses && m.parent.Unreachable {
		err = ErrParentUnreachable
	}
	switch {
	case errors.Is(err, ErrPending) || errors.Is(err, ErrParentUnreachable):
		m.drawn(p, c.key, Draw{Lack: n, Waits: errors.Is(err, ErrPending)})
		return Result{Err: &PendingError{p.Name, string(c.key), err}}
	case err != nil:
		return Result{Err: err}
	case crosses:
		o.giveBack(0)
		m.drawn(p, c.key, Draw{Waits: true})
		return Result{Own: Own{Crossing: true}}
	}
	list := m.room(1)
	list[0] = m.takeOf(p, c.key, &o, n)
	return Result{Decisions: list}
}

// crossingReply makes a repeated debit go to the root again, where it is known.
var crossingReply = replyForm{
	is:     func(r *Result) bool { return r.Crossing },
	append: func(b []byte, _ *Result) []byte { return b },
	read:   func(_ *reader, res *Result) { res.Crossing = true },
}
