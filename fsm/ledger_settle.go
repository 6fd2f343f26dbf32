package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// runLeaseRequests opens the session of the Exchange x, and executes the lease requests that follow in r. It
// reads all of them even if the session is refused, so that r advances to their end.
func (e *ledgerEngine) runLeaseRequests(x *exchangeView, r *reader, res *Result) error {
	if r.err != nil {
		return r.err
	}
	var c caller
	var err error
	if other := e.m.recovery.CheckGeneration(x.generation); other != nil {
		err = other
	} else {
		c, err = e.m.sessions.openSession(x.edgeID, x.incarnation, x.session, x.seq)
	}
	res.Err, res.Session = err, c.holder
	if e.m.wantResults && err == nil {
		// Size a new slab for up to 16 exchanges like this one.
		res.Leases = allocFromSlab(&e.responseSlab, x.leases, x.leases*min(16, 512/max(1, x.leases)))
	}
	for done := 0; done < x.leases; {
		requests := e.requests[:min(x.leases-done, len(e.requests))]
		for i := range requests {
			r.leaseRequest(&requests[i].leaseRequestView)
		}
		if r.err != nil {
			return r.err
		}
		switch {
		case err == nil:
			e.locateRequests(requests)
			e.settleRequests(c, requests, res.Leases[min(done, len(res.Leases)):])
		case !errors.Is(err, ErrGeneration) && x.session != 0:
			e.locateRequests(requests)
			e.recordRefusedReports(x, requests)
		}
		done += len(requests)
	}
	return nil
}

// recordRefusedReports uses the totals in the lease requests of an exchange whose session was refused. They may show that the holder
// overspent, or what has become of its written-off credits.
func (e *ledgerEngine) recordRefusedReports(x *exchangeView, requests []locatedRequest) {
	for i := range requests {
		if e.m.sessions.ownsSession(x.edgeID, x.session) {
			e.checkFinalReport(x.session, &requests[i])
		}
		if !e.m.sessions.isCurrent(x.session) {
			e.settleWrittenOff(x.session, &requests[i])
		}
	}
}

// settleRequests processes lease requests from the first to the last, and stores the response to
// requests[i] in responses[i]. responses is empty if the caller of Apply does not need results.
func (e *ledgerEngine) settleRequests(c caller, requests []locatedRequest, responses []LeaseResponse) {
	for i := range requests {
		resp := &e.discarded
		if i < len(responses) {
			resp = &responses[i]
		}
		requests[i].caller = c
		e.settleRequest(&requests[i], resp)
	}
}

// A locatedRequest is a lease request together with its policy and the location of its budget.
type locatedRequest struct {
	leaseRequestView
	// state is the request's policy, for writing, or nil if no policy has that name. It may be a
	// deleted policy. The pointer stays valid because no policy is added or removed during an
	// exchange.
	state *policyState
	// at is the location of the budget in its table.
	at cow.Location
	// tableKey is the budget's key in the table. Its buffer is reused for later requests.
	tableKey []byte

	// The remaining fields are set while the request is processed.
	caller
	supply supply
	// have holds the caller's totals in the supply's window, according to the ledger, before this
	// request.
	have escrow.Allotment
	// known is true if the ledger of the supply's window has an entry for the caller.
	known bool
}

// locateRequests looks up the policy of each request, and prefetches the requests' budgets.
func (e *ledgerEngine) locateRequests(requests []locatedRequest) {
	var p *policyState
	for i := range requests {
		a := &requests[i]
		if i == 0 || string(a.policy) != string(requests[i-1].policy) {
			p = e.m.editPolicy(a.policy)
		}
		// a.state usually already has this value. Write the pointer only if it differs, because the
		// write barrier is slow while the garbage collector runs.
		if a.state != p {
			a.state = p
		}
		if p != nil {
			setTableKey(&a.tableKey, p.id, a.key)
		}
	}
	for i := range requests {
		// Hash the keys in a separate loop, because hashing bytes immediately after writing them is
		// slower.
		if a := &requests[i]; a.state != nil {
			a.at = cow.Locate(e.budgets, a.tableKey)
			if len(requests) > 1 {
				cow.Expect(e.budgets, a.at)
			}
		}
	}
	cow.Prefetch(e.budgets)
}

// expectExchange reads an Exchange ahead of its execution, and marks the edge's session for
// prefetching, as well as the budget if there is exactly one lease request. If there are more, it
// returns false without reading them, and locateRequests prefetches their budgets later.
func (e *ledgerEngine) expectExchange(r *reader) bool {
	x, a := r.exchangeHead(), &e.requests[0]
	e.m.sessions.expect(x.edgeID)
	if x.leases != 1 {
		return x.leases == 0
	}
	r.leaseRequest(&a.leaseRequestView)
	if p := e.m.editPolicy(a.policy); p != nil {
		cow.ExpectKey(e.budgets, e.m.tableKey(p.id, a.key))
	}
	return true
}

// settleRequest records the totals that a holder reports for one budget, raises the holder's grant,
// and fills in resp. If it sets resp.Err, nothing was granted, but usage beyond the grant may have
// been recorded; see countOverspent.
func (e *ledgerEngine) settleRequest(a *locatedRequest, resp *LeaseResponse) {
	p := a.state
	switch {
	case !p.isLive():
		resp.Err = unknownPolicy(a.policy)
		return
	case !p.servesLeases:
		resp.Err = fmt.Errorf("policy: %q (%v %s) has no credits to lease: %w", p.Name, p.Kind, p.Strategy, ErrUnsupported)
		return
	}
	a.have, a.known = escrow.Allotment{}, false
	src := e.m.sourceOf(p)
	if err := p.checkLeasable(a.key); err != nil {
		a.need, a.want = 0, 0
		defer refuseLease(a, resp, err)
	}
	if e.m.keys.isBlocked(p, a.key, e.m.now) {
		// The holder may report and return credits, but gets no more, and must stop spending.
		a.need, a.want = 0, 0
		defer func() { resp.TTL, resp.Left, resp.Remaining = 0, 0, 0 }()
	}
	if a.want > a.used+a.returned && e.m.delegations.recallForLease(p, a.key, a.site) {
		a.want = 0
		defer func() { resp.TTL, resp.RetryAfter = 0, escrow.RecallGrace }()
	}
	b, err := src.findSupply(a)
	if err != nil {
		resp.Err = err
		return
	}
	w := a.supply.Window
	if a.supply.onHold {
		// An edge would reject the response, and its whole exchange, for as long as the hold lasts. A region skips the response.
		if report := (escrow.Report{Window: a.window, Used: a.used, Returned: a.returned}); !a.isRegion && !report.Precedes(w) {
			resp.Err = fmt.Errorf("window_start_ms: %d, the policy is on a recovery hold in %v: %w", a.window, w, ErrFutureWindow)
			return
		}
		e.respondWithoutGrant(resp, p, &a.supply, 0)
		if a.need > 0 {
			p.Counters.refused++
			resp.RetryAfter = w.End - e.m.now
		}
		return
	}
	if a.window > w.Start {
		resp.Err = fmt.Errorf("window_start_ms: %d, the current window is %v: %w", a.window, w, ErrFutureWindow)
		return
	}
	if a.window != w.Start && p.keepsPeriods() {
		e.recordLateReport(a)
	}
	a.dropStale(a.window == w.Start)
	if b != nil && a.supply.live {
		a.have, a.known = b.AllotmentOf(a.holder)
	}
	if a.leaves && !a.known { // The holder had no account, or this is a repeat.
		e.respondWithoutGrant(resp, p, &a.supply, 0)
		return
	}
	if err := a.checkTotals(a.have, w, a.newest && a.window == w.Start); err != nil {
		resp.Err = err
		if a.known {
			src.countOverspent(a, b)
		}
		return
	}
	src.grant(a, b, resp)
}

// checkLeasable returns an error if holders get no new credits of a key.
func (p *policyState) checkLeasable(key []byte) error {
	if !p.GrantsLeases() {
		return fmt.Errorf("policy: %q grants no leases, because %s: %w", p.Name, p.WhyNotLeased(), ErrUnsupported)
	}
	return p.checkShortenedKey(key)
}

// refuseLease changes the response to a lease request for which checkLeasable has returned err. A holder
// that still has credits from an earlier version of the policy is told to return them, and any other is refused.
func refuseLease(a *locatedRequest, resp *LeaseResponse, err error) {
	resp.TTL = 0
	if a.have.Unspent() <= 0 {
		*resp = LeaseResponse{Err: err}
	}
}

// dropStale clears the parts of a request that are out of date. current is true if the request's
// totals refer to the current window.
func (a *locatedRequest) dropStale(current bool) {
	if !a.newest {
		// The holder has since sent a newer exchange, so it may never see the response to this one.
		// Credits that were granted here would then be neither spent nor returned.
		a.need, a.want = 0, 0
	}
	if !current {
		// The totals belong to an earlier window. Keep only the request for credits beyond those
		// that were used or returned.
		gone := a.used + a.returned
		a.used, a.returned, a.unrecoverable, a.assumed = 0, 0, 0, 0
		a.need, a.want = max(0, a.need-gone), max(0, a.want-gone)
	}
}

// checkTotals returns an error if the totals in the request are impossible. have holds the holder's
// totals in window w according to the ledger. isLatest is true if the request is the holder's latest
// for w, so that its totals must not be lower than those in have.
func (a *leaseRequestView) checkTotals(have escrow.Allotment, w escrow.Window, isLatest bool) error {
	if max(a.used, have.Used)+max(a.returned, have.Returned) > have.Granted {
		return fmt.Errorf("used: %d + returned: %d > granted: %d in window %v: %w",
			a.used, a.returned, have.Granted, w, escrow.ErrOverspent)
	}
	if isLatest && (a.used < have.Used || a.returned < have.Returned) {
		return fmt.Errorf("used: %d after %d, returned: %d after %d in window %v: %w",
			a.used, have.Used, a.returned, have.Returned, w, escrow.ErrBackwards)
	}
	return nil
}

// countOverspent records usage that a holder reports beyond its grant, so that an exceeded limit
// shows in the policy's counters.
func (e *ledgerEngine) countOverspent(a *locatedRequest, b *budget) {
	if a.used <= a.have.Granted-a.have.Returned {
		return
	}
	c := &a.state.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	b.RecordOverspend(a.holder, a.used)
	c.add(&b.Ledger)
	c.usedTotal = saturatingAdd(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}

// checkFinalReport checks the usage that a holder reports after its session has ended. It does not
// change the ledger. If the holder used more than its grant in the current window, and that takes
// the window's usage above its peak capacity, checkFinalReport raises the policy's worst overshoot
// accordingly. It does not look at a region's escrows.
func (e *ledgerEngine) checkFinalReport(h escrow.HolderID, a *locatedRequest) {
	p := a.state
	if !p.isLive() || !p.servesLeases {
		return
	}
	b := e.budgetOf(p, a.key)
	isForCurrentWindow := b != nil && b.Window().Start == a.window && e.m.now < b.Window().End
	if !isForCurrentWindow {
		return
	}
	if have, known := b.AllotmentOf(h); known && a.used > have.Granted-have.Returned {
		p.Counters.overshoot = max(p.Counters.overshoot, b.Used()-have.Used+a.used-b.Peak())
	}
}

// raiseGrant records the totals of a request that has passed checkTotals, and grants the caller
// more credits if it wants them. It returns the caller's total grant in the window. limit is the
// key's limit without its top-ups, or a tenant's fair share.
func (e *ledgerEngine) raiseGrant(a *locatedRequest, b *budget, limit escrow.Credits) escrow.Credits {
	c, h, have, capacity := &a.state.Counters, a.holder, a.have, a.supply.capacity
	c.capacity.addSigned(capacity - b.Capacity())
	b.SetCapacity(capacity)
	outstanding, used, holders := b.Outstanding(), b.Used(), b.Holders()
	after := escrow.Allotment{Granted: have.Granted, Returned: max(have.Returned, a.returned), Used: max(have.Used, a.used)}
	if after != have {
		mustReport(&b.Ledger, a)
	}
	e.m.recordAnswer(a, &b.Ledger)
	if a.newest && !a.leaves {
		claim := e.claim(a, &b.Ledger, limit+b.adjustments().ToppedUp, a.state.FixedWindowLength(), 0)
		after.Granted = b.Lease(h, claim, e.m.now)
	}
	e.countHolders(b, b.Holders()-holders)
	c.outstanding.addSigned(b.Outstanding() - outstanding)
	c.used.addSigned(b.Used() - used)
	if a.assumed > 0 {
		after.Used -= e.assumeReported(a, b)
	}
	c.addAllotmentChange(have, after)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
	return after.Granted
}

// mustReport records the totals of a request that has passed checkTotals in a ledger.
func mustReport(l *escrow.Ledger, a *locatedRequest) {
	if err := l.Report(a.holder, a.returned, a.used); err != nil {
		panic(fmt.Sprintf("fsm: validated totals of holder %d were refused: %v", a.holder, err))
	}
}

// claim returns the request's claim to credits of l, which counts for a key with the given limit. length is the length
// of the key's window or its refill time, in ms, and 0 for a calendar window. inherited is the divisor of the bound on unreported
// credits that a region's parent has assigned to it, and 0 at the root. A source that may grant nothing clears only a.want, so
// that the unmet need still counts as a refusal.
func (e *ledgerEngine) claim(
	a *locatedRequest, l *escrow.Ledger, limit escrow.Credits, length clock.Millis, inherited uint32,
) escrow.Claim {
	c := escrow.Claim{
		Need: min(a.need, a.want), Want: a.want, Expected: a.expect, TypicalCost: a.typicalCost, NoFloor: a.isRegion,
		Unrecoverable: a.unrecoverable,
	}
	if escrow.IsLong(length) && !a.isRegion { // A region is replicated. It applies the bound to its own edges.
		c.LongLimit = max(1, limit/escrow.Credits(e.m.sessions.unreportedDivisor(inherited)))
		c.InRegions = e.m.sessions.unspentInRegions(l)
	}
	return c
}

// respondWithoutGrant fills in the response to a lease request that is granted nothing. left is the
// value for resp.Left, the number of credits that the window can still grant.
func (e *ledgerEngine) respondWithoutGrant(resp *LeaseResponse, p *policyState, from *supply, left escrow.Credits) {
	resp.setBudget(p, from, left)
	resp.Remaining = left
	resp.TTL = from.TTL(e.m.now, p.maxLeaseTTL(e.m.settings))
}

// setBudget fills in the fields of the response that describe the budget, and so are the same for
// all holders.
func (resp *LeaseResponse) setBudget(p *policyState, from *supply, left escrow.Credits) {
	resp.Window, resp.Limit, resp.Left = from.Window, from.limit, left
	// Write the pointer only if it is not nil, because the write barrier is slow while the garbage
	// collector runs.
	if p.learnedLeasing != nil {
		resp.Leasing = p.learnedLeasing
	}
	if p.Cadence.Kind == escrow.Fixed {
		resp.Length = p.Cadence.Period // stays 0 for calendar windows
	}
}
