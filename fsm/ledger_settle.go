package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bug"
)

// exchange settles the asks of one edge. It reads all of them, also if the
// session is refused, since the next command follows them.
func (m *Machine) exchange(r *reader, res *Result) error {
	x := r.exchangeHead()
	if r.err != nil {
		return r.err
	}
	var c caller
	var err error
	if other := m.recovery.Current(x.generation); other != nil {
		err = other
	} else {
		c, err = m.session(x.edgeID, x.incarnation, x.session, x.seq)
	}
	res.Err, res.Session = err, c.holder
	if m.wanted && err == nil {
		res.Answers = cut(&m.work.answers, x.asks, x.asks*min(16, 512/max(1, x.asks))) // for several exchanges of this size
	}
	for done := 0; done < x.asks; {
		asks := m.work.asks[:min(x.asks-done, len(m.work.asks))]
		for i := range asks {
			r.ask(&asks[i].askView)
		}
		if r.err != nil {
			return r.err
		}
		switch {
		case err == nil:
			m.gather(asks)
			m.settleAll(c, asks, res.Answers[min(done, len(res.Answers)):])
		case errors.Is(err, ErrGeneration):
			m.gather(asks)
			for i := range asks {
				m.learn(&x, &asks[i])
			}
		case m.ownedSession(x.edgeID, x.session):
			m.gather(asks)
			for i := range asks {
				m.hearOut(x.session, &asks[i])
			}
		}
		done += len(asks)
	}
	return nil
}

// settleAll settles asks in their order and stores the answers, unless there is
// no room for them.
func (m *Machine) settleAll(c caller, asks []askAt, answers []Answer) {
	for i := range asks {
		ans := &m.work.unwanted
		if i < len(answers) {
			ans = &answers[i]
		}
		asks[i].caller = c
		m.settle(&asks[i], ans)
	}
}

// An askAt is an ask with the policy and the place of its budget.
type askAt struct {
	askView
	under  *policyState // for writing, nil if unknown; policies stay while an exchange is settled
	source *source      // of that policy
	at     cow.Location // of the budget
	whole  []byte       // its key in the table; the memory is used again

	// Set while it is settled.
	caller
	from  supply
	have  escrow.Allotment // of the caller in that window, before the ask
	known bool             // the ledger of that window knows the caller
}

// gather finds the policies of some asks, and prefetches their budgets.
func (m *Machine) gather(asks []askAt) {
	var p *policyState
	for i := range asks {
		a := &asks[i]
		if i == 0 || string(a.policy) != string(asks[i-1].policy) {
			p = m.policies.Edit(a.policy)
		}
		a.setPolicy(p)
		if p != nil {
			setKey(&a.whole, p.id, a.key)
		}
	}
	for i := range asks { // a hash is slower right after its bytes were written
		if a := &asks[i]; a.under != nil {
			a.at = m.budgets.Locate(a.whole)
			if len(asks) > 1 {
				m.budgets.Expect(a.at)
			}
		}
	}
	m.budgets.Prefetch()
}

// setPolicy sets under and source. Mostly they stay as they are, and to write a pointer is slow while the
// garbage collector runs.
func (a *askAt) setPolicy(p *policyState) {
	if a.under != p {
		a.under = p
	}
	if p != nil && a.source != p.source() {
		a.source = p.source()
	}
}

// expectExchange implements command.expect. With several asks Machine.gather reads ahead.
func (m *Machine) expectExchange(r *reader) bool {
	x, a := r.exchangeHead(), &m.work.asks[0]
	if m.edges.ExpectKey(x.edgeID); x.asks != 1 {
		return x.asks == 0
	}
	r.ask(&a.askView)
	if p := m.policies.Edit(a.policy); p != nil {
		m.budgets.ExpectKey(m.budgetKey(p.id, a.key))
	}
	return true
}

// settle records what a holder reports about one budget and raises its grant.
// If the answer is an error, nothing changed but what is recorded by overspent.
func (m *Machine) settle(a *askAt, ans *Answer) {
	p := a.under
	switch {
	case p == nil || p.deleted:
		ans.Err = unknownPolicy(a.policy)
		return
	case !p.leased:
		ans.Err = fmt.Errorf("policy: %q (%v %s) has no credits to lease: %w", p.Name, p.Kind, p.Strategy, ErrUnsupported)
		return
	}
	a.have, a.known = escrow.Allotment{}, false
	b, err := a.source.supply(m, a)
	if err != nil {
		ans.Err = err
		return
	}
	w := a.from.Window
	if a.from.sealed {
		m.answerNothing(ans, p, &a.from, 0)
		if a.need > 0 {
			p.Counters.refused++
			ans.Retry = w.End - m.now
		}
		return
	}
	if a.window > w.Start {
		ans.Err = fmt.Errorf("window_start_ms: %d, the current window is %v: %w", a.window, w, ErrFutureWindow)
		return
	}
	a.trim(a.window == w.Start)
	if bug.Planted(bug.GrantTwice) && a.again {
		a.need, a.want = 2*a.need, 2*a.want
	}
	if b != nil && a.from.live {
		a.have, a.known = b.Of(a.holder)
	}
	if err := a.acceptable(a.have, w, a.newest && a.window == w.Start); err != nil {
		if ans.Err = err; a.known {
			a.source.overspent(m, a, b)
		}
		return
	}
	a.source.lend(m, a, b, ans)
}

// trim takes out of an ask what is out of date. current says that its totals are about the current window.
func (a *askAt) trim(current bool) {
	if !a.newest {
		// The holder has sent a newer exchange since. It may not know this one's
		// answer, and then nobody would spend or return what is granted here.
		a.need, a.want = 0, 0
	}
	if !current { // only the wish for more counts
		gone := a.used + a.returned
		a.used, a.returned, a.need, a.want = 0, 0, max(0, a.need-gone), max(0, a.want-gone)
	}
}

// acceptable returns an error if the totals in the ask cannot be right. have is
// what the ledger says that the holder has in w.
func (a *askView) acceptable(have escrow.Allotment, w escrow.Window, newest bool) error {
	if max(a.used, have.Used)+max(a.returned, have.Returned) > have.Granted {
		return fmt.Errorf("used: %d + returned: %d > granted: %d in window %v: %w", a.used, a.returned, have.Granted, w, escrow.ErrOverspent)
	}
	if newest && (a.used < have.Used || a.returned < have.Returned) {
		return fmt.Errorf("used: %d after %d, returned: %d after %d in window %v: %w", a.used, have.Used, a.returned, have.Returned, w, escrow.ErrBackwards)
	}
	return nil
}

// overspent counts what a holder says it used, although it never had that much,
// so that an exceeded limit is seen.
func (m *Machine) overspent(a *askAt, b *budget) {
	if a.used <= a.have.Granted-a.have.Returned {
		return
	}
	c := &a.under.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	b.Overspent(a.holder, a.used)
	c.add(&b.Ledger)
	c.usedTotal = saturated(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}

// hearOut checks what a holder says it used after its session has ended. Its
// credits stay counted as they are. If it used more than it had, that is
// counted, see overspent.
func (m *Machine) hearOut(h escrow.HolderID, a *askAt) {
	p := a.under
	if p == nil || p.deleted || !p.leased {
		return
	}
	b := m.budgets.Get(m.budgetKey(p.id, a.key))
	if b == nil || b.Window().Start != a.window || m.now >= b.Window().End {
		return
	}
	if have, known := b.Of(h); known && a.used > have.Granted-have.Returned {
		p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-have.Used+a.used-b.Peak())
	}
}

// grant records totals that are acceptable, raises the grant of the caller, and
// returns it.
func (m *Machine) grant(a *askAt, b *budget) escrow.Credits {
	c, h, have, capacity := &a.under.Counters, a.holder, a.have, a.from.capacity
	c.capacity.move(capacity - b.Capacity())
	b.SetCapacity(capacity)
	out, used := b.Out(), b.Used()
	now := escrow.Allotment{Granted: have.Granted, Returned: max(have.Returned, a.returned), Used: max(have.Used, a.used)}
	if now != have {
		if err := b.Report(h, a.returned, a.used); err != nil {
			panic(fmt.Sprintf("fsm: acceptable totals of holder %d were refused: %v", h, err))
		}
	}
	if a.newest && (a.want > 0 || a.known) {
		b.Expect(h, a.expect)
	}
	if a.want > have.Granted {
		now.Granted = b.Grant(h, b.Target(h, a.need, a.want))
	}
	c.out.move(b.Out() - out)
	c.used.move(b.Used() - used)
	c.moved(have, now)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
	return now.Granted
}

// answerNothing answers an ask without a grant.
func (m *Machine) answerNothing(ans *Answer, p *policyState, from *supply, left escrow.Credits) {
	ans.describe(p, from.Window, left)
	ans.TTL = from.TTL(m.now, p.longestLease(m.settings))
}

// describe fills in what is the same for all holders.
func (ans *Answer) describe(p *policyState, w escrow.Window, left escrow.Credits) {
	ans.Window, ans.Limit, ans.Left = w, p.Limit, left
	if p.sized != nil { // to write a pointer is slow while the garbage collector runs
		ans.Tier = p.sized
	}
	if p.Cadence.Kind == escrow.Fixed {
		ans.Length = p.Cadence.Period // 0 for calendar windows
	}
}
