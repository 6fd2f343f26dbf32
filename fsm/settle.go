package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bug"
	"github.com/tkcoord/tkcoord/policy"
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
		res.Answers = cut(&m.work.answers, x.asks, 16)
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
			m.settleAll(&c, asks, res.Answers[min(done, len(res.Answers)):])
		case errors.Is(err, ErrGeneration):
			m.gather(asks)
			for i := range asks {
				m.learn(&x, &asks[i])
			}
		case x.session != 0 && !errors.Is(err, ErrExhausted):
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
func (m *Machine) settleAll(c *caller, asks []askAt, answers []Answer) {
	var unwanted Answer
	for i := range asks {
		ans := &unwanted
		if i < len(answers) {
			ans = &answers[i]
		}
		m.settle(c, &asks[i], ans)
	}
}

// An askAt is an ask with the policy and the place of its budget.
type askAt struct {
	askView
	under *policyState // for writing, nil if unknown; policies stay while an exchange is settled
	at    spot         // of the budget
	whole []byte       // its key in the table; the memory is used again
}

// gather finds the policies of some asks, and prefetches their budgets.
func (m *Machine) gather(asks []askAt) {
	var p *policyState
	for i := range asks {
		a := &asks[i]
		if i == 0 || string(a.policy) != string(asks[i-1].policy) {
			p = m.policies.edit(a.policy)
		}
		if a.under = p; p != nil {
			setKey(&a.whole, p.id, a.key)
		}
	}
	for i := range asks { // a hash is slower right after its bytes were written
		if a := &asks[i]; a.under != nil {
			a.at = m.budgets.spotOf(a.whole)
			if len(asks) > 1 {
				m.budgets.expect(a.at)
			}
		}
	}
	m.budgets.prefetch()
}

// expectExchange implements command.expect. With several asks Machine.gather reads ahead.
func (m *Machine) expectExchange(r *reader) bool {
	x, a := r.exchangeHead(), &m.work.asks[0]
	if m.edges.expectKey(x.edgeID); x.asks != 1 {
		return x.asks == 0
	}
	r.ask(&a.askView)
	if p := m.policies.edit(a.policy); p != nil {
		m.budgets.expectKey(m.budgetKey(p.id, a.key))
	}
	return true
}

// settle records what a holder reports about one budget and raises its grant.
// If the answer is an error, nothing changed but what is recorded by overspent.
func (m *Machine) settle(c *caller, a *askAt, ans *Answer) {
	p := a.under
	switch {
	case p == nil || p.deleted:
		ans.Err = unknownPolicy(a.policy)
		return
	case !p.leased:
		ans.Err = fmt.Errorf("policy: %q (%v %s) has no credits to lease: %w", p.Name, p.Kind, p.Strategy, ErrUnsupported)
		return
	case p.inherited:
		m.relend(c, a, ans)
		return
	}
	var meter escrow.Meter
	if p.Kind == policy.Meter {
		meter = m.counted(p, a.key)
	}
	b := m.budgets.editAt(a.at, a.whole)
	from := p.supplyOf(b, m.now)
	if p.Kind == policy.Meter {
		from.limitTo(b, &meter)
	}
	w := from.Window
	if from.sealed {
		m.answerNothing(ans, p, &from, 0)
		if a.need > 0 {
			p.Counters.refused++
			ans.Retry = w.End - m.now
		}
		return
	}
	var have escrow.Allotment
	known, newest := false, c.newest
	if from.live {
		have, known = b.Of(c.holder)
	}
	if !c.newest {
		// The holder has sent a newer exchange since. It may not know this one's
		// answer, and then nobody would spend or return what is granted here.
		a.need, a.want = 0, 0
	}
	switch {
	case a.window > w.Start:
		ans.Err = fmt.Errorf("window_start_ms: %d, the current window is %v: %w", a.window, w, ErrFutureWindow)
		return
	case a.window < w.Start:
		// The totals are about a window that is over, or about none. Only the wish
		// for more counts.
		gone := a.used + a.returned
		a.used, a.returned, a.need, a.want = 0, 0, max(0, a.need-gone), max(0, a.want-gone)
		newest = false
	}
	if bug.Planted(bug.GrantTwice) && c.again {
		a.need, a.want = 2*a.need, 2*a.want
	}
	if err := a.acceptable(have, w, newest); err != nil {
		if ans.Err = err; a.used > have.Granted-have.Returned && known {
			p.overspent(c.holder, a.used, b)
		}
		return
	}
	if p.Kind == policy.Meter && a.want > 0 {
		if ans.Err = m.lender(p, a.key); ans.Err != nil {
			return
		}
	}
	if !known && a.want > 0 {
		if ans.Err = m.roomFor(p, b, from.live); ans.Err != nil {
			return
		}
	}
	if a.want == 0 && (b == nil || !from.live && p.Kind == policy.Fair) { // nothing to record: an ask for nothing makes no budget, and no tenant
		m.answerNothing(ans, p, &from, from.capacity)
		return
	}
	calledIn := from.live && (b.longest == 0 || p.left(b, m.now))
	var t *borrower
	if p.Kind == policy.Fair && !calledIn {
		if t, ans.Err = m.borrower(p, a.key, a.need-have.Granted); ans.Err != nil {
			return
		}
	}
	if !from.live {
		b = m.open(p, a.at, a.whole, b, &from)
	}
	if m.format.sparing() && a.want > a.need {
		a.want--
	}
	want := a.want
	if calledIn {
		a.want = 0
	}
	granted, retry, before := escrow.Credits(0), w.End-m.now, b.Out()
	if t != nil {
		granted, retry = m.lend(t, c, have, a, b)
	} else {
		granted = m.grant(c, have, a, b, from.capacity)
	}
	if p.Kind == policy.Meter && !calledIn {
		m.countLent(p, a.key, b.Out()-before)
	}
	if calledIn && !b.Spendable() && w.Start < m.now {
		// Nobody can spend credits of the window any more, so the next one can begin.
		b.Shorten(m.now)
		m.budgets.endsAt(a.at, m.now)
		a.want = want
		m.settle(c, a, ans)
		return
	}
	ans.describe(p, w, b.Left())
	ans.Granted, ans.TTL = granted, b.ttl(m.now)
	if granted < a.need {
		p.Counters.refused++
		b.Refuse()
		ans.Retry = max(1, retry)
	}
	if ans.Outlook = b.Outlook(); t != nil {
		t.tell(ans)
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
func (p *policyState) overspent(h escrow.HolderID, used escrow.Credits, b *budget) {
	c := &p.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	b.Overspent(h, used)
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
	b := m.budgets.get(m.budgetKey(p.id, a.key))
	if b == nil || b.Window().Start != a.window || m.now >= b.Window().End {
		return
	}
	if have, known := b.Of(h); known && a.used > have.Granted-have.Returned {
		p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-have.Used+a.used-b.Peak())
	}
}

// grant records totals that are acceptable, raises the grant of the caller, and
// returns it. have is what it had before.
func (m *Machine) grant(from *caller, have escrow.Allotment, a *askAt, b *budget, capacity escrow.Credits) escrow.Credits {
	p, h := a.under, from.holder
	c := &p.Counters
	c.capacity.move(capacity - b.Capacity())
	b.SetCapacity(capacity)
	out, used := b.Out(), b.Used()
	now := escrow.Allotment{Granted: have.Granted, Returned: max(have.Returned, a.returned), Used: max(have.Used, a.used)}
	if now != have {
		if err := b.Report(h, a.returned, a.used); err != nil {
			panic(fmt.Sprintf("fsm: acceptable totals of holder %d were refused: %v", h, err))
		}
	}
	if from.newest && (a.want > 0 || b.Knows(h)) {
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
