package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A source is the engine from which the ledgers of a policy get their credits. The ledger engine
// supplies the policy's limit, the token engine what a meter has left, the fair engine a tenant's
// share, and the region engine what the parent has granted. ledgerEngine.settleRequest treats all
// sources alike, and Machine.sourceOf selects one.
type source interface {
	// findSupply sets a.from, and returns the key's ledger for writing, or nil if the key has none.
	// An error refuses the ask.
	findSupply(a *locatedRequest) (*budget, error)
	// grant records the totals of an acceptable ask, raises its grant within a.from, and fills in
	// the answer.
	grant(a *locatedRequest, b *budget, resp *LeaseResponse)
	// countOverspent counts the use that a known holder reports in an ask that is not acceptable.
	countOverspent(a *locatedRequest, b *budget)
}

// findSupply implements source. The supply is the limit of the policy.
func (e *ledgerEngine) findSupply(a *locatedRequest) (*budget, error) {
	b := e.budgets.EditAt(a.at, a.tableKey)
	a.supply.set(a.state, b, e.m.now)
	return b, nil
}

// grant implements source.
func (e *ledgerEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	if e.prepareGrant(a, b, resp) {
		b = e.currentBudget(a, b)
		e.respondWithGrant(a, b, e.raiseGrant(a, b), a.supply.End-e.m.now, resp)
	}
}

// prepareGrant reports whether an ask may get credits. If not, it has settled the ask and filled in the answer.
func (e *ledgerEngine) prepareGrant(a *locatedRequest, b *budget, resp *LeaseResponse) bool {
	if !a.known && a.want > 0 {
		resp.Err = e.checkHolderCapacity(a.state, b, a.supply.live)
		if resp.Err != nil {
			return false
		}
	}
	if a.want == 0 && b == nil { // an ask for nothing makes no budget
		e.respondWithoutGrant(resp, a.state, &a.supply, a.supply.capacity)
		return false
	}
	if e.m.format.shrinksGrants() && a.want > a.need {
		a.want--
	}
	if a.supply.draining {
		e.settleRevoked(a, b, resp)
		return false
	}
	return true
}

// settleRevoked records the totals of a window that is called in, and grants nothing of it.
func (e *ledgerEngine) settleRevoked(a *locatedRequest, b *budget, resp *LeaseResponse) {
	want := a.want
	a.want = 0
	granted := e.raiseGrant(a, b)
	if b.HasUnspent() || a.supply.Start >= e.m.now {
		e.respondWithGrant(a, b, granted, a.supply.End-e.m.now, resp)
		return
	}
	// Nobody can spend credits of the window any more, so the next one can begin.
	b.Shorten(e.m.now)
	e.budgets.NoteExpiry(a.at, e.m.now)
	a.want = want
	e.settleRequest(a, resp)
}

// currentBudget returns the ledger of the supply's window. b is the key's newest one, or nil.
func (e *ledgerEngine) currentBudget(a *locatedRequest, b *budget) *budget {
	if a.supply.live {
		return b
	}
	return e.openWindow(a.state, a.at, a.tableKey, b, &a.supply)
}

// respondWithGrant fills in an answer. retry is when to ask again if the grant is less than the need.
func (e *ledgerEngine) respondWithGrant(a *locatedRequest, b *budget, granted escrow.Credits, retry clock.Millis, resp *LeaseResponse) {
	resp.setBudget(a.state, a.supply.Window, b.Left())
	resp.Granted, resp.TTL = granted, b.ttl(e.m.now)
	if granted < a.need {
		a.state.Counters.refused++
		b.RecordRefusal()
		resp.RetryAfter = max(1, retry)
	}
	resp.Outlook = b.Outlook()
}
