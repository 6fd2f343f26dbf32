package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// runExchange settles the asks of one edge. It reads all of them, also if the
// session is refused, since the next command follows them.
func (e *ledgerEngine) runExchange(r *reader, res *Result) error {
	x := r.exchangeHead()
	if r.err != nil {
		return r.err
	}
	var c caller
	var err error
	if other := e.m.recovery.Current(x.generation); other != nil {
		err = other
	} else {
		c, err = e.m.sessions.openSession(x.edgeID, x.incarnation, x.session, x.seq)
	}
	res.Err, res.Session = err, c.holder
	if e.m.wanted && err == nil {
		res.Answers = cut(&e.answers, x.asks, x.asks*min(16, 512/max(1, x.asks))) // for several exchanges of this size
	}
	for done := 0; done < x.asks; {
		asks := e.asks[:min(x.asks-done, len(e.asks))]
		for i := range asks {
			r.ask(&asks[i].askView)
		}
		if r.err != nil {
			return r.err
		}
		switch {
		case err == nil:
			e.locateAsks(asks)
			e.settleAsks(c, asks, res.Answers[min(done, len(res.Answers)):])
		case errors.Is(err, ErrGeneration):
			e.locateAsks(asks)
			for i := range asks {
				e.learnUsage(&x, &asks[i])
			}
		case e.m.sessions.ownsSession(x.edgeID, x.session):
			e.locateAsks(asks)
			for i := range asks {
				e.checkFinalReport(x.session, &asks[i])
			}
		}
		done += len(asks)
	}
	return nil
}

// settleAsks settles asks in their order and stores the answers, unless there is
// no room for them.
func (e *ledgerEngine) settleAsks(c caller, asks []askAt, answers []Answer) {
	for i := range asks {
		ans := &e.unwanted
		if i < len(answers) {
			ans = &answers[i]
		}
		asks[i].caller = c
		e.settleAsk(&asks[i], ans)
	}
}

// An askAt is an ask with the policy and the place of its budget.
type askAt struct {
	askView
	under *policyState // for writing, nil if unknown; policies stay while an exchange is settled
	at    cow.Location // of the budget
	whole []byte       // its key in the table; the memory is used again

	// Set while it is settled.
	caller
	from  supply
	have  escrow.Allotment // of the caller in that window, before the ask
	known bool             // the ledger of that window knows the caller
}

// locateAsks finds the policies of some asks, and prefetches their budgets.
func (e *ledgerEngine) locateAsks(asks []askAt) {
	var p *policyState
	for i := range asks {
		a := &asks[i]
		if i == 0 || string(a.policy) != string(asks[i-1].policy) {
			p = e.m.policies.Edit(a.policy)
		}
		if a.under != p { // mostly it stays as it is, and to write a pointer is slow while the garbage collector runs
			a.under = p
		}
		if p != nil {
			setKey(&a.whole, p.id, a.key)
		}
	}
	for i := range asks { // a hash is slower right after its bytes were written
		if a := &asks[i]; a.under != nil {
			a.at = e.budgets.Locate(a.whole)
			if len(asks) > 1 {
				e.budgets.Expect(a.at)
			}
		}
	}
	e.budgets.Prefetch()
}

// expectExchange implements command.expect. With several asks locateAsks reads ahead.
func (e *ledgerEngine) expectExchange(r *reader) bool {
	x, a := r.exchangeHead(), &e.asks[0]
	e.m.sessions.expect(x.edgeID)
	if x.asks != 1 {
		return x.asks == 0
	}
	r.ask(&a.askView)
	if p := e.m.policies.Edit(a.policy); p != nil {
		e.budgets.ExpectKey(e.m.budgetKey(p.id, a.key))
	}
	return true
}

// settleAsk records what a holder reports about one budget and raises its grant.
// If the answer is an error, nothing changed but what is recorded by countOverspent.
func (e *ledgerEngine) settleAsk(a *askAt, ans *Answer) {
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
	src := e.m.sourceOf(p)
	b, err := src.findSupply(a)
	if err != nil {
		ans.Err = err
		return
	}
	w := a.from.Window
	if a.from.sealed {
		e.answerNothing(ans, p, &a.from, 0)
		if a.need > 0 {
			p.Counters.refused++
			ans.Retry = w.End - e.m.now
		}
		return
	}
	if a.window > w.Start {
		ans.Err = fmt.Errorf("window_start_ms: %d, the current window is %v: %w", a.window, w, ErrFutureWindow)
		return
	}
	a.trim(a.window == w.Start)
	if mutant.Active(mutant.GrantTwice) && a.again {
		a.need, a.want = 2*a.need, 2*a.want
	}
	if b != nil && a.from.live {
		a.have, a.known = b.AllotmentOf(a.holder)
	}
	if err := a.acceptable(a.have, w, a.newest && a.window == w.Start); err != nil {
		ans.Err = err
		if a.known {
			src.countOverspent(a, b)
		}
		return
	}
	src.lend(a, b, ans)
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
		return fmt.Errorf("used: %d + returned: %d > granted: %d in window %v: %w",
			a.used, a.returned, have.Granted, w, escrow.ErrOverspent)
	}
	if newest && (a.used < have.Used || a.returned < have.Returned) {
		return fmt.Errorf("used: %d after %d, returned: %d after %d in window %v: %w",
			a.used, have.Used, a.returned, have.Returned, w, escrow.ErrBackwards)
	}
	return nil
}

// countOverspent counts what a holder says it used, although it never had that much,
// so that an exceeded limit is seen.
func (e *ledgerEngine) countOverspent(a *askAt, b *budget) {
	if a.used <= a.have.Granted-a.have.Returned {
		return
	}
	c := &a.under.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	b.RecordOverspend(a.holder, a.used)
	c.add(&b.Ledger)
	c.usedTotal = saturated(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}

// checkFinalReport checks what a holder says it used after its session has ended. Its
// credits stay counted as they are. If it used more than it had, that is
// counted, see countOverspent.
func (e *ledgerEngine) checkFinalReport(h escrow.HolderID, a *askAt) {
	p := a.under
	if p == nil || p.deleted || !p.leased {
		return
	}
	b := e.budgets.Get(e.m.budgetKey(p.id, a.key))
	if b == nil || b.Window().Start != a.window || e.m.now >= b.Window().End {
		return
	}
	if have, known := b.AllotmentOf(h); known && a.used > have.Granted-have.Returned {
		p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-have.Used+a.used-b.Peak())
	}
}

// raiseGrant records totals that are acceptable, raises the grant of the caller, and
// returns it.
func (e *ledgerEngine) raiseGrant(a *askAt, b *budget) escrow.Credits {
	c, h, have, capacity := &a.under.Counters, a.holder, a.have, a.from.capacity
	c.capacity.move(capacity - b.Capacity())
	b.SetCapacity(capacity)
	out, used := b.Outstanding(), b.Used()
	now := escrow.Allotment{Granted: have.Granted, Returned: max(have.Returned, a.returned), Used: max(have.Used, a.used)}
	if now != have {
		if err := b.Report(h, a.returned, a.used); err != nil {
			panic(fmt.Sprintf("fsm: acceptable totals of holder %d were refused: %v", h, err))
		}
	}
	if a.newest && (a.want > 0 || a.known) {
		b.SetExpected(h, a.expect)
	}
	if a.want > have.Granted {
		now.Granted = b.Grant(h, b.Target(h, a.need, a.want))
	}
	c.out.move(b.Outstanding() - out)
	c.used.move(b.Used() - used)
	c.moved(have, now)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
	return now.Granted
}

// answerNothing answers an ask without a grant.
func (e *ledgerEngine) answerNothing(ans *Answer, p *policyState, from *supply, left escrow.Credits) {
	ans.describe(p, from.Window, left)
	ans.TTL = from.TTL(e.m.now, p.longestLease(e.m.settings))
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
