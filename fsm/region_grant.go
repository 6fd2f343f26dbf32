package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// A Demand notifies the leader of a region that a request has used, or tried to use, a budget or a
// concurrency limit of the root. The leader uses these notifications to decide what to request from
// the parent. They are not replicated state.
type Demand struct {
	Policy, Key string
	// Holder is the edge or region that sent the lease request or concurrency report. It is 0 for
	// other demand, such as that of a Charge.
	Holder escrow.HolderID
	// Cost is the cost of a part of a Charge. For a lease request, it is the holder's typical cost.
	Cost escrow.Credits
	// Forwarded is true if the escrow did not cover the charge.
	Forwarded bool
	// Shortfall is the number of credits that a lease request wanted and did not get, and Need is how
	// many of them it needed. Expect is LeaseRequest.Expect.
	Shortfall, Need, Expect escrow.Credits
	// IsNeeded is true if the holder cannot do without credits, whether or not it has got them.
	IsNeeded bool
	// Report is the holder's report if the demand is for a concurrency limit, and nil if it is for
	// a budget.
	Report *ConcurrencyReport
	// Ask is not nil if the region has left a request to the root that it could decide as the home of these keys. All other
	// fields but IsCrowded are then zero.
	Ask Ask
	// IsCrowded is true if a policy of Ask has recently had no room for another delegation.
	IsCrowded bool
}

// reportDemand adds d, for the given policy and key, to the outcome of the entry. It does nothing
// unless the command's results are being built. Only the leader that proposed the entry acts on the
// demand. A key that is at home here has no demand for an escrow, unless it is busy or a holder cannot do without credits.
func (e *regionEngine) reportDemand(p *policyState, key []byte, d Demand) {
	if !e.m.wantResults {
		return
	}
	if !d.IsNeeded && e.m.homes.keepsFromEscrow(p, key) {
		return
	}
	// The parent's grant would create an escrow, which the region could not refuse any more.
	if d.Report == nil && !e.hasRoomForEscrow(p, key) {
		return
	}
	d.Policy, d.Key = p.Name, string(key)
	e.m.outcome.Demands = append(e.m.outcome.Demands, d)
}

// hasRoomForEscrow reports whether a key has an escrow, or the state has room for one.
func (e *regionEngine) hasRoomForEscrow(p *policyState, key []byte) bool {
	return e.m.bounds.hasRoomForCounts(p, key, 1) || e.findEscrow(escrowKey(nil, p.Name, p.rate != nil, key)) != nil
}

// reportClaim reports the demand of a lease request after which the holder's granted total is granted.
func (e *regionEngine) reportClaim(a *locatedRequest, granted escrow.Credits) {
	e.reportDemand(a.state, a.key, Demand{
		Holder: a.holder, Cost: a.typicalCost, Shortfall: max(0, a.want-granted), Need: max(0, a.need-granted), Expect: a.expect,
		IsNeeded: a.needsCredits(),
	})
}

// needsCredits reports whether the holder asks for credits that it cannot do without, as it does for TryAllow, a Fleet lease or an
// explicit batch.
func (a *locatedRequest) needsCredits() bool { return a.need > 0 && !a.acceptsHome }

// An offer is a region.Offer together with the record of its escrow.
type offer struct {
	*regionEscrow
	region.Offer
}

// offerOf returns what the region may spend or lease for a key now. It may change the escrow even if it
// fails, as region.Escrow.Offer does. Its errors are region.ErrNoEscrow and region.ErrParentUnreachable.
func (e *regionEngine) offerOf(p *policyState, key []byte) (offer, error) {
	in, s := e.regionInputs(p), e.editEscrow(p.Name, p.rate != nil, key)
	if s == nil {
		return offer{}, e.parent.NoEscrowError()
	}
	s.removeFromSums()
	s.expireTerms(e.m.now)
	o, err := s.Offer(&in)
	s.addToSums()
	return offer{s, o}, err
}

// findSupply implements source. The supply consists of the credits that the region holds in escrow
// for the key.
func (e *regionEngine) findSupply(a *locatedRequest) (*budget, error) {
	o, err := e.offerOf(a.state, a.key)
	// A holder of pending units may always report and return them. Otherwise they would all be
	// charged.
	holdsPendingUnits := o.regionEscrow != nil && o.IsPending() && o.HasHolder(a.holder)
	if err != nil && !holdsPendingUnits {
		a.dropStale(false)
		e.reportClaim(a, 0)
		return nil, err
	}
	e.offer = o
	a.supply = supply{
		Window: o.Window(), capacity: o.Outstanding() + o.Free(), limit: a.state.inheritedLimit(a.key, o.regionEscrow),
		live: true, draining: o.TTL == 0,
	}
	if o.IsPending() {
		a.supply.Window = o.terms.supplyOf(a.holder, e.m.now).Window
	}
	a.have, a.known = o.AllotmentOf(a.holder)
	return nil, nil
}

// countOverspent implements source. If the usage that the holder reports takes the escrow's used
// credits beyond the credits that the region holds, the excess counts towards the policy's worst
// overshoot. The escrow does not change.
func (e *regionEngine) countOverspent(a *locatedRequest, _ *budget) {
	c := &a.state.Counters
	c.overshoot = max(c.overshoot, e.offer.Used()-a.have.Used+a.used-a.supply.capacity)
}

// grant implements source. It leases credits to the holder from the offer that findSupply has
// stored, fills in resp, and reports the demand to the region's leader. It never waits for the parent.
func (e *regionEngine) grant(a *locatedRequest, _ *budget, resp *LeaseResponse) {
	p, o := a.state, e.offer
	granted, err := e.raiseGrant(&o, a)
	resp.Err = err
	if err != nil {
		return
	}
	*resp = LeaseResponse{
		RootClock: o.RootNow, Granted: granted, TTL: o.TTL, Remaining: o.Remaining(), Outlook: o.TreeOutlook(),
		RemainingAge: max(1, e.m.now-o.LastReplyAt+e.parent.RoundTrip()),
	}
	left := o.Free()
	if !e.parent.Unreachable {
		left += o.ParentLeft
	}
	resp.setBudget(p, &a.supply, min(left, max(a.supply.limit, resp.Remaining)))
	if o.MustReturn(a.holder, e.m.now) {
		resp.TTL = 0
	}
	if o.IsPending() {
		o.updateTerm(a.holder, e.m.now, resp.TTL)
		resp.Length, resp.ResetAfter, resp.ReportWithin = o.RefillTime, o.ResetAfter, o.HolderReportDelay()
	} else {
		a.recordLease(&o.Ledger, e.m.now, resp.TTL)
	}
	if o.TenantFairShare > 0 {
		resp.TenantFairShare, resp.Headroom = o.TenantFairShare, min(o.Headroom+o.Free(), o.TenantFairShare)
		resp.Remaining = min(resp.Remaining, o.TenantFairShare)
	}
	if granted < a.need { // More credits may arrive from the parent one round trip from now.
		p.Counters.refused++
		resp.RetryAfter = max(1, min(e.parent.RoundTrip(), a.supply.End-o.RootNow))
	}
	e.reportClaim(a, granted)
}

// raiseGrant records the totals that a holder reports in a lease request, and leases it more
// credits from the offer. It returns the holder's granted total for the window.
func (e *regionEngine) raiseGrant(o *offer, a *locatedRequest) (escrow.Credits, error) {
	p, h := a.state, a.holder
	if !a.known && a.want == 0 {
		return 0, nil
	}
	if !a.known {
		if err := e.m.ledgers.checkHolderLimit(p, &o.Ledger); err != nil {
			return 0, err
		}
	}
	o.removeFromSums()
	defer o.addToSums()
	mustReport(&o.Ledger, a)
	if o.IsPending() {
		o.assumed += o.terms.recordAssumed(a)
	} else if by, n := o.assumedBy.withReport(a); n > 0 {
		o.assumed, o.assumedBy = o.assumed+n, by
	}
	after, _ := o.AllotmentOf(h)
	e.m.recordAnswer(a, &o.Ledger)
	if o.IsRecalled() {
		o.Return()
	} else if !e.parent.Unreachable { // Otherwise the lease of the returned credits may have ended.
		o.Available = o.Free()
	}
	if a.newest && !a.leaves {
		// The region does not know the key's top-ups, but what remains is at most the limit plus those.
		limit, length := cmp.Or(o.TenantFairShare, max(a.supply.limit, o.Remaining())), cmp.Or(o.RefillTime, p.FixedWindowLength())
		claim := e.m.ledgers.claim(a, &o.Ledger, limit, length, e.parent.UnreportedDivisor)
		claim.Expected = min(claim.Expected, a.supply.limit)
		after.Granted = o.Offer.Lease(h, claim, e.m.now)
		if a.needsCredits() {
			o.neededBy = h
		} else if o.neededBy == h && a.want > 0 {
			o.neededBy = 0
		}
	}
	p.Counters.addAllotmentChange(a.have, after)
	return after.Granted, nil
}

// A region leases pending units to its holders as the root does: each holder has a term of its own,
// on the region's clock, and the credits of a term that expires count as assumed. The region reports
// those credits to its parent like any others, and only the root charges them to the strategy.
// escrow/region/pending.go has the rules for the region's own lease.

// expireTerms ends the terms that have expired at now. The escrow must not be in the sums of its
// policy.
//
// No timer is needed: while a holder has unspent credits, the region keeps renewing its own lease,
// and each reply of the parent calls expireTerms.
func (s *regionEscrow) expireTerms(now clock.Millis) {
	if now < s.termsLastUntil {
		return
	}
	s.termsLastUntil = clock.MaxInstant
	s.terms = slices.DeleteFunc(s.terms, func(t leaseTerm) bool {
		if t.expiresAt <= now {
			s.assumed += s.ChargeExpired(t.holder)
			return true
		}
		s.termsLastUntil = min(s.termsLastUntil, t.expiresAt)
		return false
	})
	s.terms = bound.Shrink(s.terms)
}

// checkTermsLastUntil returns an error if expireTerms would skip a term that has expired.
func (s *regionEscrow) checkTermsLastUntil() error {
	if slices.ContainsFunc(s.terms, func(t leaseTerm) bool { return t.expiresAt < s.termsLastUntil }) {
		return fmt.Errorf("the terms %+v are next examined at %d", s.terms, s.termsLastUntil)
	}
	return nil
}

// updateTerm begins, extends or removes the term of a holder that gets a response with the given
// TTL at now, so that the term outlasts every TTL and exists as long as the holder's account does.
func (s *regionEscrow) updateTerm(h escrow.HolderID, now, ttl clock.Millis) {
	i, hasTerm := s.terms.find(h)
	expiresAt := min(now+ttl+clock.Resolution, clock.MaxInstant)
	switch hasAccount := s.HasHolder(h); {
	case hasTerm && !hasAccount:
		s.terms = bound.Shrink(slices.Delete(s.terms, i, i+1))
	case hasAccount && !hasTerm:
		s.terms = slices.Insert(s.terms, i, leaseTerm{holder: h, start: now, expiresAt: expiresAt})
		s.termsLastUntil = min(s.termsLastUntil, expiresAt)
	case hasTerm:
		s.terms[i].expiresAt = max(s.terms[i].expiresAt, expiresAt)
	}
}

// applyClockStep moves the ends of the holders' leases after the region's clock has jumped from before to
// now. The region's own lease counts the step as elapsed time, which only ends it early.
func (s *regionEscrow) applyClockStep(before, now clock.Millis) {
	s.ShiftLeases(before, now)
	if s.IsPending() {
		s.terms.shift(now - before)
		s.LastReplyAt = min(s.LastReplyAt+now-before, clock.MaxInstant)
	}
}

// expirePendingLeases ends the region's leases of pending units, whose deadlines are invalid if the
// region's clock may have fallen behind.
func (e *regionEngine) expirePendingLeases() {
	cow.EditAllLater(e.escrows, func(s *regionEscrow) {
		if s.IsPending() {
			s.RaftTerm = 0
		}
	})
}
