package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file leases the units of strategies without fixed windows. A holder's unspent credits are pending. A
// report charges the credits that it calls used, at the time of the report, and gives back those that it
// returns. The rules for the size of a grant and for recalls are those of a window, with the free units in
// place of the rest of the window.

// pendingLeaseTTL returns the TTL of a lease of pending units, in ms.
func (s Settings) pendingLeaseTTL() clock.Millis { return min(escrow.MaxPendingLease, s.MaxLeaseTTL) }

// refillTimeOf returns strategy.RefillTime in whole ms, between 1 and escrow.MaxPeriod.
func refillTimeOf(by strategy.Strategy) clock.Millis {
	return min(max(1, clock.Millis(strategy.RoundUp(strategy.RefillTime(by)))), escrow.MaxPeriod)
}

// freeUnits returns how many more units of a key can be handed out now; see strategy.Pending.Free.
func (e *rateEngine) freeUnits(p *policyState, k *resolvedKey) escrow.Credits {
	r := e.rateFor(p, k)
	if r.unlimited {
		return escrow.MaxCredits - escrow.Credits(r.pending.Total())
	}
	if r.admitsNothing {
		return 0
	}
	s, _ := e.stateOf(p, k, r, e.m.now)
	return escrow.Credits(r.pending.Free(r.counter, &s, int64(e.m.now)))
}

// findSupply implements source. The supply's window is the holder's term.
func (e *rateEngine) findSupply(a *locatedRequest) (*budget, error) {
	x := e.pendingOf(a.state, a.key)
	if x != nil && len(x.terms) > 0 && x.expiryCheckAt <= e.m.now {
		e.expireLeasesOf(string(e.m.tableKey(x.policy, a.key)), e.m.now)
		x = e.pendingOf(a.state, a.key)
	}
	var terms leaseTerms
	if x != nil {
		terms = x.terms
		a.have, a.known = x.AllotmentOf(a.holder)
	}
	a.supply = terms.supplyOf(a.holder, e.m.now)
	return nil, nil
}

// countOverspent implements source. Every unit beyond the holder's grant may have exceeded the limit.
func (*rateEngine) countOverspent(a *locatedRequest, _ *budget) {
	c := &a.state.Counters
	c.overshoot = max(c.overshoot, a.used-(a.have.Granted-a.have.Returned))
}

// grant implements source.
func (e *rateEngine) grant(a *locatedRequest, _ *budget, resp *LeaseResponse) {
	p, k := a.state, e.m.plainKey(a.state, a.key)
	if !a.known && a.want > 0 {
		resp.Err = e.checkRoomForHolder(p, k)
		if resp.Err != nil {
			return
		}
	}
	x := e.editPending(p, a.key)
	after := e.recordReport(a, k, x)
	free := e.freeUnits(p, k)
	x.setFree(free)
	e.m.recordAnswer(a, &x.Ledger)
	if a.newest && !a.leaves {
		r := e.rateFor(p, k)
		limit := escrow.Credits(r.counter.Limit())
		if r.unlimited {
			limit = escrow.MaxCredits
		}
		after.Granted = x.Lease(a.holder, e.m.ledgers.claim(a, &x.Ledger, limit, refillTimeOf(r.counter), 0), e.m.now)
	}
	p.Counters.addAllotmentChange(a.have, after)

	e.describeKey(p, k, x, resp)
	resp.Window, resp.Granted = a.supply.Window, after.Granted
	mayLease := k.limit.blockedUntil == 0 && p.GrantsLeases()
	if !mayLease || free < 0 || x.MustReturn(a.holder, e.m.now) {
		resp.TTL = 0
	}
	if x.Outstanding() == escrow.MaxCredits || after.Granted == escrow.MaxCredits {
		resp.TTL = 0 // The totals can grow no further, so the terms must end for new ones to begin.
	}
	e.updateTerm(a, x, resp.TTL)
	if after.Granted < a.need {
		p.Counters.refused++
		resp.RetryAfter = resp.ReportWithin
	}
	e.releasePending(p, a.key, x)
}

// checkRoomForHolder returns an error if a bound prevents a new lease of a key.
func (e *rateEngine) checkRoomForHolder(p *policyState, k *resolvedKey) error {
	if x := e.pendingOf(p, k.key); x != nil {
		return e.m.ledgers.checkHolderLimit(p, &x.Ledger)
	}
	if cow.Get(e.states, e.m.tableKey(p.statesID, k.key)) == nil {
		// Every key with pending units gets a rate state when they are charged, so it needs room too.
		if err := e.m.checkKeyCapacity(p, k.key); err != nil {
			return err
		}
	}
	return e.m.bounds.checkRoomOfPolicy(p.nameForRoom(), forKnownKey, pendingKeyBytes)
}

// recordReport records the totals of a request that has passed checkTotals in x, the record of its key, and
// charges the newly used credits. It returns the holder's totals.
func (e *rateEngine) recordReport(a *locatedRequest, k *resolvedKey, x *pendingKey) escrow.Allotment {
	mustReport(&x.Ledger, a)
	after, _ := x.AllotmentOf(a.holder)
	counted := e.chargeSettled(a.state, k, after.Used-a.have.Used, e.m.now)
	e.assume(a.state, k, min(counted, x.terms.recordAssumed(a)), e.m.now)
	return after
}

// describeKey fills in the fields of a lease response that are the same for all holders of a key. x is the
// key's record, with its free units set.
func (e *rateEngine) describeKey(p *policyState, k *resolvedKey, x *pendingKey, resp *LeaseResponse) {
	r := e.rateFor(p, k)
	s, _ := e.stateOf(p, k, r, e.m.now)
	d := r.peek(&s, int64(e.m.now))
	resp.Limit, resp.Left, resp.Remaining = escrow.Credits(d.Limit), x.Left(), escrow.Credits(d.Remaining)
	resp.Outlook, resp.Leasing = x.Outlook(), p.learnedLeasing
	resp.Length = refillTimeOf(r.counter)
	resp.ResetAfter = min(max(0, clock.Millis(d.ResetAt)-e.m.now), escrow.MaxPeriod)
	resp.TTL = e.m.settings.pendingLeaseTTL()
	if end := k.limit.expiresAt; end != 0 {
		resp.TTL = min(resp.TTL, end-e.m.now) // The key may have a lower limit from then on.
	}
	resp.ReportWithin = escrow.ReportDelay(resp.Length, resp.Left, resp.Limit)
}

// updateTerm begins, extends or removes the holder's term in x, so that the term outlasts the given TTL and
// exists as long as the holder's account does.
func (e *rateEngine) updateTerm(a *locatedRequest, x *pendingKey, ttl clock.Millis) {
	i, hasTerm := x.terms.find(a.holder)
	// NB: Every term gets the full TTL, so that no term expires before those that began or were
	// extended earlier.
	expiresAt := min(e.m.now+e.m.settings.pendingLeaseTTL()+clock.Resolution, clock.MaxInstant)
	switch totals, hasAccount := x.AllotmentOf(a.holder); {
	case hasTerm && !hasAccount:
		x.terms = bound.Shrink(slices.Delete(x.terms, i, i+1))
		taken, _ := x.WithoutHolder() // The usage of a holder that has left is in the rate state.
		x.Untake(taken)
	case hasAccount && !hasTerm:
		x.terms = slices.Insert(x.terms, i, leaseTerm{holder: a.holder, start: e.m.now, expiresAt: expiresAt})
		if len(x.terms) == 1 {
			e.scheduleExpiry(string(e.m.tableKey(x.policy, a.key)), x)
		}
	case hasTerm && ttl > 0 && totals.Granted > totals.Returned:
		// The holder applies the TTL even if it has no unspent credits now; see escrow.Lease.Apply.
		x.terms[i].expiresAt = expiresAt
	}
}

// mayRecall implements counter. test has already ignored the leases for a part that charges nothing.
func (e *rateEngine) mayRecall(x *part, _ clock.Millis) bool {
	if x.isTest() || x.cost == 0 {
		return false
	}
	pending := e.pendingOf(x.policy, x.key)
	if pending == nil || pending.Unspent() == 0 {
		return false
	}
	missing := escrow.Credits(x.need) - e.freeUnits(x.policy, &x.resolvedKey)
	return missing > 0 && missing <= e.m.leased(x.policy, &pending.Ledger, e.m.now).Recallable
}

// recall implements counter.
func (e *rateEngine) recall(x *part) *Wait {
	if x.Allowed || !e.mayRecall(x, e.m.now) { // Pending.Free rounds down, so mayRecall may be true for an allowed part.
		return nil
	}
	// The progress of a recall is measured under the key's own limit, which the request may have replaced.
	p := x.policy
	pending, missing := e.editPending(p, x.key), escrow.Credits(x.need)-e.freeUnits(p, &x.resolvedKey)
	pending.setFree(e.freeUnits(p, e.m.plainKey(p, x.key)))
	needed := min(pending.Left()+missing, escrow.MaxCredits)
	end := pending.RecallFor(needed, e.m.now, e.m.sessions.isCurrent, e.m.notifier(p, x.key))
	// The refill may make room before the holders answer.
	end = min(end, e.m.now+max(escrow.MinReportDelay, clock.Millis(x.RetryAfter)))
	return p.newWait(x.key, needed, end, pending.AwaitsAnswers(e.m.now))
}

// recallProgress implements Machine.RecallProgress for a strategy without fixed windows.
func (e *rateEngine) recallProgress(p *policyState, key []byte) (available escrow.Credits, awaitsAnswers bool) {
	x := e.pendingOf(p, key)
	if x == nil {
		return 0, false
	}
	return max(0, e.freeUnits(p, e.m.plainKey(p, key))), x.AwaitsAnswers(e.m.now)
}

// recallEarly recalls the leases of a key whose latest decision, d, has left no more free units than the
// floor, so that later requests need not wait.
func (e *rateEngine) recallEarly(p *policyState, key []byte, d *strategy.Decision) {
	x := e.pendingOf(p, key)
	if x == nil || !x.NeedsEarlyRecall(escrow.Credits(d.Remaining)-x.Unspent()) {
		return
	}
	// d may be under a small plan that its request has named, which is no reason to end the leases.
	if x.NeedsEarlyRecall(e.freeUnits(p, e.m.plainKey(p, key))) {
		e.recallLeases(p, key)
	}
}

// recallLeases recalls the unspent credits of a key. It returns the wait until all holders have answered or
// have had the time to, or nil if no holder is expected to answer.
func (e *rateEngine) recallLeases(p *policyState, key []byte) *Wait {
	if x := e.pendingOf(p, key); x == nil || x.Unspent() == 0 {
		return nil
	}
	x := e.editPending(p, key)
	e.m.startRecall(p, key, &x.Ledger, escrow.RecallReturns)
	if !x.AwaitsAnswers(e.m.now) {
		return nil
	}
	return p.newWait(key, escrow.MaxCredits, x.LatestRecall().End, true)
}
