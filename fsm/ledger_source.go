package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A source is the engine from which the ledgers of a policy get their credits. The ledger engine
// supplies the policy's limit, the fair engine a
// tenant's fair share, the rate engine a key's free units, and the region engine the credits that the
// parent has granted. ledgerEngine.settleRequest treats all sources alike, and Machine.sourceOf
// selects one.
type source interface {
	// findSupply sets a.supply, and returns the key's budget for writing, or nil if the key has
	// none. The region engine always returns nil, because it keeps its ledgers in its escrows. If
	// findSupply returns an error, the lease request is refused.
	findSupply(a *locatedRequest) (*budget, error)
	// grant records the totals of a request that has passed checkTotals, raises the holder's grant
	// as far as the source allows, and fills in resp. It may instead refuse the request by setting
	// resp.Err, for example at the maximum number of holders.
	grant(a *locatedRequest, b *budget, resp *LeaseResponse)
	// countOverspent updates the policy's worst overshoot if a holder reports usage beyond its
	// grant. It is called for a request that has failed checkTotals, if the ledger has an entry for
	// the holder.
	countOverspent(a *locatedRequest, b *budget)
}

// findSupply implements source. It finds the same supply as supplyOf.
func (e *ledgerEngine) findSupply(a *locatedRequest) (*budget, error) {
	b := e.editBudgetAt(a.state, a.at, a.tableKey)
	isLeasable := b == nil || b.version >= a.state.leasableFrom || e.m.now >= b.Window().End
	if !isLeasable && !a.hasUnspentCreditsOf(b) {
		return nil, fmt.Errorf("key: its window began under another policy of the pool, and cannot be leased: %w", ErrExhausted)
	}
	k := e.m.resolveKey(a.state, a.key, policy.Requested{}, e.m.now)
	e.setSupply(&a.supply, a.state, &k.limit, b, e.m.now)
	mayBeInSketch := b == nil && a.state.hasLedgers
	if mayBeInSketch && !a.supply.onHold {
		a.supply.subtractEstimate(e.m.estimateOf(a.state, &k, e.m.now))
	}
	if !isLeasable { // The holder gets no more credits, and must return those that it has.
		a.need, a.want, a.supply.limitEnd = 0, 0, e.m.now
	}
	return b, nil
}

// hasUnspentCreditsOf reports whether the request's holder knows the window of b, and may have unspent credits of it.
func (a *locatedRequest) hasUnspentCreditsOf(b *budget) bool {
	totals, _ := b.AllotmentOf(a.holder)
	return a.window == b.Window().Start && totals.Unspent() > 0
}

// grant implements source. It leases credits from the key's own ledger, and tells a holder whose
// need is not met to retry when the window ends.
func (e *ledgerEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	if e.prepareGrant(a, b, resp) {
		b = e.currentBudget(a, b)
		e.respondWithGrant(a, b, e.raiseGrant(a, b, a.supply.limit), a.supply.End-e.m.now, resp)
	}
}

// prepareGrant reports whether a lease request may be granted credits. If it returns false, it has
// already processed the request and filled in resp.
func (e *ledgerEngine) prepareGrant(a *locatedRequest, b *budget, resp *LeaseResponse) bool {
	if !a.known && a.want > 0 {
		resp.Err = e.checkHolderCapacity(a.state, a.key, b, a.supply.live)
		if resp.Err != nil {
			return false
		}
	}
	if a.want == 0 && b == nil { // Do not create a budget for a request that wants no credits.
		e.respondWithoutGrant(resp, a.state, &a.supply, a.supply.capacity)
		return false
	}
	if a.supply.draining {
		e.settleRevoked(a, b, resp)
		return false
	}
	return true
}

// settleRevoked processes a lease request for a draining window, which was revoked or is a stale
// window of a fair share. It records the totals, and grants no credits of that window. If no
// holder or Fleet client can have unspent credits any more, it ends the window and settles the
// request in the next one, which may grant credits.
func (e *ledgerEngine) settleRevoked(a *locatedRequest, b *budget, resp *LeaseResponse) {
	want := a.want
	a.want = 0
	granted := e.raiseGrant(a, b, a.supply.limit)
	mayBeSpent := b.HasUnspent() || b.mayHaveFleetLeases()
	// A window lasts at least 1 ms, so one that has just begun cannot end yet.
	if mayBeSpent || a.supply.Start >= e.m.now {
		e.respondWithGrant(a, b, granted, a.supply.End-e.m.now, resp)
		return
	}
	// No holder can spend credits of the window any more. End it now, and process the request again
	// in the next window.
	b.Shorten(e.m.now)
	cow.NoteExpiry(e.budgets, a.at, e.m.now)
	a.want = want
	e.settleRequest(a, resp)
}

// currentBudget returns the key's budget for the supply's window, and opens that window if
// necessary. b is the key's existing budget, or nil.
func (e *ledgerEngine) currentBudget(a *locatedRequest, b *budget) *budget {
	if a.supply.live {
		return b
	}
	return e.openWindow(a.state, a.at, a.tableKey, b, &a.supply)
}

// respondWithGrant fills in the response to a lease request. granted is the holder's total grant.
// If that is less than the holder needs, the request counts as refused, and the holder is told to
// try again after retry ms, but at least 1 ms.
func (e *ledgerEngine) respondWithGrant(a *locatedRequest, b *budget, granted escrow.Credits, retry clock.Millis, resp *LeaseResponse) {
	resp.setBudget(a.state, &a.supply, b.Left())
	resp.Granted, resp.TTL = granted, b.ttl(e.m.now)
	if end := a.supply.limitEnd; end != 0 { // The key may have a lower limit from then on.
		resp.TTL = min(resp.TTL, end-e.m.now)
	}
	resp.Remaining = max(0, b.Capacity()-b.Used()-b.Untracked())
	if b.MustReturn(a.holder, e.m.now) {
		resp.TTL = 0
	}
	a.recordLease(&b.Ledger, e.m.now, resp.TTL)
	if granted < a.need {
		a.state.Counters.refused++
		if b.Recalling(e.m.now) == escrow.RecallReturns || b.MustReturn(a.holder, e.m.now) {
			retry = min(retry, escrow.RecallGrace)
		}
		resp.RetryAfter = max(1, retry)
	}
	resp.Outlook = b.Outlook()
}
