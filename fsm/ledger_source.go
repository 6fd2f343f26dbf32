package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A source is the engine from which the ledgers of a policy get their credits. The ledger engine
// supplies the policy's limit, the token engine what a meter has left, the fair engine a tenant's
// share, and the region engine what the parent has granted. ledgerEngine.settleAsk treats all
// sources alike, and Machine.sourceOf selects one.
type source interface {
	// findSupply sets a.from, and returns the key's ledger for writing, or nil if the key has none.
	// An error refuses the ask.
	findSupply(a *askAt) (*budget, error)
	// lend records the totals of an acceptable ask, raises its grant within a.from, and fills in
	// the answer.
	lend(a *askAt, b *budget, ans *Answer)
	// countOverspent counts the use that a known holder reports in an ask that is not acceptable.
	countOverspent(a *askAt, b *budget)
}

// findSupply implements source. The supply is the limit of the policy.
func (e *ledgerEngine) findSupply(a *askAt) (*budget, error) {
	b := e.budgets.EditAt(a.at, a.whole)
	a.from.of(a.under, b, e.m.now)
	return b, nil
}

// lend implements source.
func (e *ledgerEngine) lend(a *askAt, b *budget, ans *Answer) {
	if e.mayLend(a, b, ans) {
		b = e.currentBudget(a, b)
		e.answerGrant(a, b, e.raiseGrant(a, b), a.from.End-e.m.now, ans)
	}
}

// mayLend reports whether an ask may get credits. If not, it has settled the ask and filled in the answer.
func (e *ledgerEngine) mayLend(a *askAt, b *budget, ans *Answer) bool {
	if !a.known && a.want > 0 {
		ans.Err = e.roomForHolder(a.under, b, a.from.live)
		if ans.Err != nil {
			return false
		}
	}
	if a.want == 0 && b == nil { // an ask for nothing makes no budget
		e.answerNothing(ans, a.under, &a.from, a.from.capacity)
		return false
	}
	if e.m.format.sparing() && a.want > a.need {
		a.want--
	}
	if a.from.calledIn {
		e.settleRevoked(a, b, ans)
		return false
	}
	return true
}

// settleRevoked records the totals of a window that is called in, and grants nothing of it.
func (e *ledgerEngine) settleRevoked(a *askAt, b *budget, ans *Answer) {
	want := a.want
	a.want = 0
	granted := e.raiseGrant(a, b)
	if b.HasUnspent() || a.from.Start >= e.m.now {
		e.answerGrant(a, b, granted, a.from.End-e.m.now, ans)
		return
	}
	// Nobody can spend credits of the window any more, so the next one can begin.
	b.Shorten(e.m.now)
	e.budgets.NoteExpiry(a.at, e.m.now)
	a.want = want
	e.settleAsk(a, ans)
}

// currentBudget returns the ledger of the supply's window. b is the key's newest one, or nil.
func (e *ledgerEngine) currentBudget(a *askAt, b *budget) *budget {
	if a.from.live {
		return b
	}
	return e.openWindow(a.under, a.at, a.whole, b, &a.from)
}

// answerGrant fills in an answer. retry is when to ask again if the grant is less than the need.
func (e *ledgerEngine) answerGrant(a *askAt, b *budget, granted escrow.Credits, retry clock.Millis, ans *Answer) {
	ans.describe(a.under, a.from.Window, b.Left())
	ans.Granted, ans.TTL = granted, b.ttl(e.m.now)
	if granted < a.need {
		a.under.Counters.refused++
		b.RecordRefusal()
		ans.Retry = max(1, retry)
	}
	ans.Outlook = b.Outlook()
}
