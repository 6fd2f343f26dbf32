package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Demand notifies the leader of a region that a request has used, or tried to use, a budget or a
// concurrency limit of the root. The leader uses these notifications to decide what to request from
// the parent. They are not replicated state.
type Demand struct {
	Policy, Key string
	// Holder is the edge or region that sent the lease request or concurrency report. It is 0 for
	// other demand, such as a check, a debit or a Consume.
	Holder escrow.HolderID
	// Shortfall is the number of credits that the request needed and did not get. If the region
	// could not decide the request, Shortfall is the request's whole cost or need, which may be
	// more than is missing.
	Shortfall escrow.Credits
	// Waits is true if the leader should contact the parent at once. Either the request is waiting
	// for the parent's reply, or it is a debit or Consume for which the root may need the credits
	// that the region holds.
	Waits bool
	// Cost is the cost of a check, debit or Consume that the region has decided, whether allowed or
	// denied. For a lease request, it is the number of new credits that were granted for requests
	// already waiting at the holder.
	Cost escrow.Credits
	// Report is the holder's report if the demand is for a concurrency limit, and nil if it is for
	// a budget.
	Report *ConcurrencyReport
}

// reportDemand adds d, for the given policy and key, to the outcome of the entry. It does nothing
// unless the command's results are being built. Only the leader that proposed the entry acts on the
// demand.
func (e *regionEngine) reportDemand(p *policyState, key []byte, d Demand) {
	if e.m.wantResults {
		d.Policy, d.Key = p.Name, string(key)
		e.m.outcome.Demands = append(e.m.outcome.Demands, d)
	}
}

// An offer is a region.Offer together with the record of its escrow.
type offer struct {
	*regionEscrow
	region.Offer
}

// offerOf returns what the region may spend or lease for a key now. It creates the key's escrow if
// a guaranteed minimum applies, and may change the escrow even if it fails, as region.Escrow.Offer
// does. Its errors match region.ErrPending, region.ErrParentUnreachable or ErrExhausted.
func (e *regionEngine) offerOf(p *policyState, key []byte) (offer, error) {
	in, s := e.regionInputs(p), e.editEscrow(p.Name, key)
	if s == nil {
		if err := e.checkEscrowCapacity(p); err != nil {
			return offer{}, err
		}
		if _, ok := in.MinimumWindow(); !ok {
			return offer{}, e.parent.UndecidedError()
		}
		s = e.newEscrow(p)
	}
	s.removeFromSums()
	o, err := s.Offer(&in)
	s.addToSums()
	return offer{s, o}, err
}

// checkEscrowCapacity returns an error that wraps ErrExhausted if the region cannot store another
// escrow for the policy.
func (e *regionEngine) checkEscrowCapacity(p *policyState) error {
	e.m.newKeys++
	// The root enforces maxKeys. A region forgets keys later than the root does, so it allows twice
	// as many.
	if n := e.countEscrows(p.Name); n >= 2*int64(p.MaxKeys) {
		return fmt.Errorf("key: this region has escrows of %d keys of policy %q, twice its maxKeys: %w", n, p.Name, ErrExhausted)
	}
	return e.m.checkRecordCapacity(p)
}

// findSupply implements source. The supply consists of the credits that the region holds in escrow
// for the key.
func (e *regionEngine) findSupply(a *locatedRequest) (*budget, error) {
	o, err := e.offerOf(a.state, a.key)
	if err != nil {
		a.dropStale(false)
		e.reportDemand(a.state, a.key, Demand{Holder: a.holder, Shortfall: a.need, Waits: errors.Is(err, region.ErrPending)})
		return nil, err
	}
	e.offer = o
	a.supply = supply{Window: o.Window(), capacity: o.Outstanding() + o.Free(), live: true, draining: o.TTL == 0}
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
// stored, fills in resp, and reports the demand to the region's leader. If the holder's need is not
// met, resp either denies the rest until the window ends, or has ParentErr set because the parent
// may have more credits.
func (e *regionEngine) grant(a *locatedRequest, _ *budget, resp *LeaseResponse) {
	p, o := a.state, e.offer
	granted, err := e.raiseGrant(&o, a)
	resp.Err = err
	if err != nil {
		return
	}
	w, shortfall := o.Window(), max(0, a.need-granted)
	*resp = LeaseResponse{RootClock: o.RootNow, Granted: granted, TTL: o.TTL, Outlook: o.TreeOutlook()}
	resp.setBudget(p, w, min(o.Remaining(), p.Limit))
	if o.TenantShare > 0 {
		resp.TenantShare, resp.Headroom = o.TenantShare, min(o.Headroom+o.Available, o.TenantShare)
	}
	if shortfall > 0 {
		resp.ParentErr = o.UndecidedError(1)
		if resp.ParentErr == nil {
			p.Counters.refused++
			o.RecordRefusal()
			resp.RetryAfter = w.End - o.RootNow
		}
	}
	cost := max(0, min(a.need, granted)-a.have.Granted)
	e.reportDemand(p, a.key, Demand{
		Holder:    a.holder,
		Shortfall: shortfall,
		Waits:     errors.Is(resp.ParentErr, region.ErrPending),
		Cost:      cost,
	})
}

// raiseGrant records the totals that a holder reports in a lease request, and leases it more
// credits from the offer. It returns the holder's granted total for the window.
func (e *regionEngine) raiseGrant(o *offer, a *locatedRequest) (escrow.Credits, error) {
	p, h, have, known := a.state, a.holder, a.have, a.known
	if !known && a.want == 0 {
		return 0, nil
	}
	if !known {
		if err := e.m.ledgers.checkHolderLimit(p, &o.Ledger); err != nil {
			return 0, err
		}
	}
	o.removeFromSums()
	defer o.addToSums()
	if err := o.Report(h, a.returned, a.used); err != nil {
		panic(fmt.Sprintf("fsm: validated totals of holder %d were refused: %v", h, err))
	}
	if a.newest {
		o.SetExpected(h, min(a.expect, p.Limit))
	}
	o.Lease(h, a.need, a.want)
	after, _ := o.AllotmentOf(h)
	p.Counters.addAllotmentChange(have, after)
	return after.Granted, nil
}

// runCheck executes a Check command in a region, under a policy of the root. It fails with
// ErrForward if only the root serves checks of the policy, or if the region has no room for a key. If any key needs a reply from the parent
// first, runCheck charges no key and fails with a PendingError. The caller can therefore retry the
// whole command without being charged twice.
func (e *regionEngine) runCheck(p *policyState, c checkView, r *reader) (res Result, _ error) {
	keys := make([][]byte, 0, c.keys)
	for range c.keys {
		keys = append(keys, r.key())
	}
	if r.err != nil || !p.ServedFromEscrow(policy.Check) {
		return Result{Err: p.forwardError()}, r.err
	}
	cost, costs := escrow.Credits(c.cost), make(map[string]escrow.Credits, 1)
	for _, key := range keys {
		costs[string(key)] = min(costs[string(key)]+cost, escrow.MaxCredits)
	}
	for _, key := range keys {
		total := costs[string(key)]
		delete(costs, string(key))
		if total == 0 {
			continue // The key is listed more than once, and was handled already.
		}
		o, err := e.offerOf(p, key)
		if err == nil && total > o.Available {
			// Each occurrence of the key in the command costs cost. The argument is how many
			// credits are missing for the first occurrence that the available credits do not cover.
			err = o.UndecidedError(cost - o.Available%cost)
		}
		if errors.Is(err, ErrExhausted) {
			return Result{Err: p.forwardError()}, nil
		}
		if errors.Is(err, region.ErrPending) || errors.Is(err, region.ErrParentUnreachable) {
			e.reportDemand(p, key, Demand{Shortfall: total, Waits: errors.Is(err, region.ErrPending)})
			res.Err = &PendingError{p.Name, string(key), err}
		}
	}
	if res.Err != nil {
		return res, nil
	}
	res.Decisions = e.m.allocDecisions(len(keys))
	for i, key := range keys {
		if o, err := e.offerOf(p, key); err == nil { // The loop above has ruled out an error.
			res.Decisions[i] = e.charge(p, key, &o, cost)
		}
	}
	return res, nil
}

// A PendingError names a key that a region cannot decide until its parent has replied. It wraps
// region.ErrPending or region.ErrParentUnreachable.
type PendingError struct {
	Policy, Key string
	Err         error
}

func (e *PendingError) Error() string { return fmt.Sprintf("policy: %q: %v", e.Policy, e.Err) }
func (e *PendingError) Unwrap() error { return e.Err }

// charge spends cost credits from the offer and returns an allowing decision, or returns a denial
// if too few credits are available.
func (e *regionEngine) charge(p *policyState, key []byte, o *offer, cost escrow.Credits) strategy.Decision {
	d := strategy.Decision{Limit: int64(p.Limit), ResetAt: int64(o.Window().End)}
	o.removeFromSums()
	d.Allowed = o.Spend(cost)
	o.addToSums()
	if d.Allowed {
		p.Counters.addWithoutHolder(cost, 0)
		e.reportDemand(p, key, Demand{Cost: cost})
	} else {
		p.Counters.refused++
		d.RetryAfter = d.ResetAt - int64(o.RootNow)
		e.reportDemand(p, key, Demand{Cost: cost, Shortfall: cost})
	}
	d.Remaining = int64(min(o.Remaining(), p.Limit))
	if o.TenantShare > 0 {
		d.Limit, d.Remaining = int64(o.TenantShare), int64(min(o.Headroom+o.Available, o.TenantShare))
	}
	return d
}

// debit executes a Debit command in a region, under a policy of the root. It fails with a
// PendingError if the decision needs a reply from the parent.
//
// A token budget allows one debit to exceed what remains of it. Only the root can pick that one
// debit among all regions. So if some tokens remain in the tree but too few for the debit, or if
// the parent is recalling its tokens, the region gives up its free granted tokens and sets
// ForwardToRoot in the result. The caller must then forward the debit to the root. While the parent
// is unreachable, such a debit fails with a PendingError instead.
func (e *regionEngine) debit(p *policyState, c amountView) Result {
	n := escrow.Credits(c.n)
	o, err := e.offerOf(p, c.key)
	if err == nil && n > o.Available {
		err = o.UndecidedError(n - o.Available)
	}
	crossesBudget := err == nil && n > o.Available && (o.TTL == 0 || o.Available+o.ParentLeft > 0)
	if crossesBudget && e.parent.Unreachable {
		err = region.ErrParentUnreachable
	}
	switch {
	case errors.Is(err, region.ErrPending) || errors.Is(err, region.ErrParentUnreachable):
		e.reportDemand(p, c.key, Demand{Shortfall: n, Waits: errors.Is(err, region.ErrPending)})
		return Result{Err: &PendingError{p.Name, string(c.key), err}}
	case err != nil: // The region has no room for the key.
		return Result{Err: p.forwardError()}
	case crossesBudget:
		o.returnAllBut(0)
		e.reportDemand(p, c.key, Demand{Waits: true})
		return Result{ResultDetails: ResultDetails{ForwardToRoot: true}}
	}
	list := e.m.allocDecisions(1)
	list[0] = e.charge(p, c.key, &o, n)
	return Result{Decisions: list}
}

// forwardToRootReply stores the ForwardToRoot result of a debit in an Idempotent or a Sequenced. A
// retry of the debit is then forwarded to the root again, which recognizes it.
var forwardToRootReply = replyCodec{
	matches: func(r *Result) bool { return r.ForwardToRoot },
	append:  func(b []byte, _ *Result) []byte { return b },
	read:    func(_ *reader, res *Result) { res.ForwardToRoot = true },
}

// consume executes one part of a Consume command in a region, under a policy of the root.
//
// The root cannot spend the region's guaranteed minimum, so a region that has one pays from its
// escrow first, and allows the part if the escrow covers the cost. If it does not, or if the region
// has no minimum, the decision is zero, and the negated Net of the returned Balance is the cost
// that the root must still count. In that case the region also recalls the credits that it has
// leased to its holders, and gives up its free granted credits.
func (e *regionEngine) consume(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, Balance) {
	if p.minimum.Credits > 0 {
		o, err := e.offerOf(p, key)
		if err == nil && o.Available >= max(cost, 1) {
			return e.charge(p, key, &o, cost), Balance{}
		}
		if err == nil && o.Available > 0 {
			cost -= o.Available
			e.charge(p, key, &o, o.Available)
		}
		if errors.Is(err, region.ErrPending) {
			e.reportDemand(p, key, Demand{Waits: true})
		}
	}
	if s := e.editEscrow(p.Name, key); s != nil {
		s.StartRecall(escrow.RecallReturns, e.m.now, e.m.sessions.isCurrent, e.m.notifier(p, key))
		s.returnAllBut(0)
		e.reportDemand(p, key, Demand{Waits: true})
	}
	return strategy.Decision{}, Balance{Net: -cost}
}
