package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A source is where the ledgers of a policy get their credits: its limit, a meter, a tenant's share or
// a region's escrow. Machine.settle treats all alike. policyState.source lists them.
type source struct {
	// supply sets a.from, and returns the key's ledger for writing, or nil if it has none. An error
	// refuses the ask. The ledger of a region's escrow is not a budget, so that source returns nil
	// and sets a.have and a.known itself.
	supply func(m *Machine, a *askAt) (*budget, error)
	// lend records the totals of an acceptable ask, raises its grant within a.from, and fills in the answer.
	lend func(m *Machine, a *askAt, b *budget, ans *Answer)
	// overspent counts the use that a known holder reports in an ask that is not acceptable.
	overspent func(m *Machine, a *askAt, b *budget)
}

// limitSource gives out the limit of the policy.
var limitSource = source{(*Machine).limitSupply, (*Machine).lendOfLimit, (*Machine).overspent}

func (m *Machine) limitSupply(a *askAt) (*budget, error) {
	b := m.budgets.EditAt(a.at, a.whole)
	a.from.of(a.under, b, m.now)
	return b, nil
}

func (m *Machine) lendOfLimit(a *askAt, b *budget, ans *Answer) {
	if m.mayLend(a, b, ans) {
		b = m.opened(a, b)
		m.answerGrant(a, b, m.grant(a, b), a.from.End-m.now, ans)
	}
}

// mayLend reports whether an ask may get credits. If not, it has settled the ask and filled in the answer.
func (m *Machine) mayLend(a *askAt, b *budget, ans *Answer) bool {
	if !a.known && a.want > 0 {
		if ans.Err = m.roomFor(a.under, b, a.from.live); ans.Err != nil {
			return false
		}
	}
	if a.want == 0 && b == nil { // an ask for nothing makes no budget
		m.answerNothing(ans, a.under, &a.from, a.from.capacity)
		return false
	}
	if m.format.sparing() && a.want > a.need {
		a.want--
	}
	if a.from.calledIn {
		m.settleCalledIn(a, b, ans)
		return false
	}
	return true
}

// settleCalledIn records the totals of a window that is called in, and grants nothing of it.
func (m *Machine) settleCalledIn(a *askAt, b *budget, ans *Answer) {
	want := a.want
	a.want = 0
	granted := m.grant(a, b)
	if b.Spendable() || a.from.Start >= m.now {
		m.answerGrant(a, b, granted, a.from.End-m.now, ans)
		return
	}
	// Nobody can spend credits of the window any more, so the next one can begin.
	b.Shorten(m.now)
	m.budgets.NoteExpiry(a.at, m.now)
	a.want = want
	m.settle(a, ans)
}

// opened returns the ledger of the supply's window. b is the key's newest one, or nil.
func (m *Machine) opened(a *askAt, b *budget) *budget {
	if a.from.live {
		return b
	}
	return m.open(a.under, a.at, a.whole, b, &a.from)
}

// answerGrant fills in an answer. retry is when to ask again if the grant is less than the need.
func (m *Machine) answerGrant(a *askAt, b *budget, granted escrow.Credits, retry clock.Millis, ans *Answer) {
	ans.describe(a.under, a.from.Window, b.Left())
	ans.Granted, ans.TTL = granted, b.ttl(m.now)
	if granted < a.need {
		a.under.Counters.refused++
		b.Refuse()
		ans.Retry = max(1, retry)
	}
	ans.Outlook = b.Outlook()
}
