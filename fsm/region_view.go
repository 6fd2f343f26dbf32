package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// An EscrowState describes the credits that a region holds of one budget of the root. Window is
// zero if the region has no escrow for the key.
type EscrowState struct {
	Policy, Key string
	// Holding has the totals to report to the parent.
	escrow.Holding
	region.Upstream
	// Spent, Leased and Free divide the credits that the region holds: those that are known to be spent,
	// those that the region's holders have not reported as used, and the rest.
	Spent, Leased, Free escrow.Credits
	// Assumed is the part of Spent that was written off, or whose leases have expired.
	Assumed escrow.Credits
	// Expect is the demand per window that the holders of the current window have forecast.
	// PreviousExpect is the same sum for the previous window.
	Expect, PreviousExpect escrow.Credits
	// Current is true if the parent's newest grant for this window was made under the newest
	// version of the root's policies that the region has heard of. For pending units, the grant
	// must also be from the Raft term of the region's clock sample.
	Current bool
	// LeaseLength is the TTL of the region's lease in ms, or 0 during a recall.
	LeaseLength clock.Millis
	// Recalled is true while the parent wants the region's unspent credits back. AwaitsAnswers is true
	// if one of the region's own holders has yet to answer a recall.
	Recalled, AwaitsAnswers bool
	// IsNeeded is true if a holder that cannot do without credits has some.
	IsNeeded bool
	// IsAtHome is true if the region is the key's home, and the key is not busy enough to leave it. Only Machine.Escrow sets it.
	IsAtHome bool

	// Limit is the key's limit, as far as the region knows it, and Cadence describes the policy.
	// They are zero if the region has not inherited a policy with this name that serves leases. If
	// the policy's strategy has no fixed windows, Cadence is zero, and Refill is estimated until
	// the parent has replied.
	Limit   escrow.Credits
	Cadence escrow.Cadence
}

// Report returns a lease request that reports the escrow's totals to the parent and asks for
// nothing. If the region was granted no credits, the request names no window.
func (e *EscrowState) Report() LeaseRequest {
	if e.Granted == 0 {
		return LeaseRequest{Policy: e.Policy, Key: e.Key}
	}
	return LeaseRequest{
		Policy: e.Policy, Key: e.Key, Window: e.Window.Start, Used: e.Used, Returned: e.Returned, Unrecoverable: e.Unrecoverable(),
		Assumed: min(e.Assumed, e.Used),
	}
}

// Unrecoverable returns how many credits the parent recalls that the region's holders have kept, although
// the region no longer waits for any of those holders.
func (e *EscrowState) Unrecoverable() escrow.Credits {
	if !e.Recalled || e.AwaitsAnswers {
		return 0
	}
	return max(0, e.Unspent()-e.Free)
}

// Escrow returns the state of this region's escrow for a policy and key. Like Test, it only reads,
// so it may run concurrently with other queries.
func (m *Machine) Escrow(name, key string) EscrowState {
	var buf [128]byte
	p := m.lookUpPolicy([]byte(name))
	e := m.escrowState(name, key, m.regions.findEscrow(escrowKey(buf[:0], name, p != nil && p.rate != nil, key)))
	e.IsAtHome = p != nil && m.homes.keepsFromEscrow(p, []byte(key))
	return e
}

// Escrows calls f for each escrow, in the order of the snapshot, until f returns false.
func (v *View) Escrows(f func(EscrowState) bool) {
	for k, s := range cow.Sorted(v.regions.escrows) {
		if name, key := splitEscrowKey(k); !f(v.escrowState(name, key, s)) {
			return
		}
	}
}

func (st *state) escrowState(name, key string, s *regionEscrow) EscrowState {
	e := EscrowState{Policy: name, Key: key}
	if p := st.lookUpPolicy([]byte(name)); p.isInherited() && p.servesLeases {
		e.Limit, e.Cadence = p.inheritedLimit([]byte(key), s), p.Cadence
		if p.rate != nil && s == nil {
			e.Refill = region.Refill{RefillTime: refillTimeOf(p.defaultRate([]byte(key))), ReportWithin: escrow.MinReportDelay}
		}
	}
	if s == nil {
		return e
	}
	e.Holding, e.Assumed = s.Holding(), s.assumed
	e.Upstream, e.Spent, e.Leased, e.Free = s.Upstream, s.Used(), s.Unspent(), s.Free()
	e.Expect, e.PreviousExpect = s.TotalExpected(), s.History().Demand
	parent := &st.regions.parent
	isPendingFromOtherTerm := s.IsPending() && s.RaftTerm != parent.Term
	e.Current, e.LeaseLength = s.PolicyVersion == parent.Root.PolicyVersion && !isPendingFromOtherTerm, s.LeaseLength
	e.Recalled, e.AwaitsAnswers, e.IsNeeded = s.IsRecalled(), s.AwaitsAnswers(st.now), s.isNeeded()
	return e
}

// fillStatus fills in the status of an inherited policy, reporting the region's escrows in place of
// the budgets that the root has.
func (e *regionEngine) fillStatus(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	s.Inherited, s.HeldBack = true, 0
	c.LiveKeys, c.LiveCapacity, c.LiveOutstanding, c.LiveUsed = 0, 0, 0, 0
	if x := e.sums[p.Name]; x != nil {
		c.LiveKeys, c.LiveCapacity, c.LiveOutstanding, c.LiveUsed = x.keys, x.held.credits(), x.outstanding.credits(), x.used.credits()
		c.LiveAssumed = x.assumed.credits()
		c.LiveUsed -= c.LiveAssumed
	}
}

// A RegionHolding is the parent's view of what one region holds under one policy.
type RegionHolding struct {
	Region, Policy string
	// Keys is the number of keys for which the region has a share, or an entry in the ledger of the
	// current window.
	Keys int64
	// Held is the credits that the region was granted and has not returned, whether spent or not,
	// and Used is those that it has reported as used. Both are summed over the current windows of
	// all keys. For a concurrency limit, Held is how many requests the region may have in flight,
	// and Used is how many of them it wants.
	Held, Used escrow.Credits
	// Assumed is the sum of what the region has reported in LeaseRequest.Assumed. Used does not include it.
	Assumed escrow.Credits
	// Unspent is Held less Used and Assumed. For a concurrency limit it is Held.
	Unspent escrow.Credits
}

// RegionHoldings returns what the regions of this cluster hold, sorted by region and policy. It
// takes time proportional to the number of all budgets.
func (v *View) RegionHoldings() (all []RegionHolding) {
	if len(v.regions.regions) == 0 {
		return nil
	}
	holders, places, names := make(map[escrow.HolderID]string), make(map[[2]string]int), v.policyNames()
	for _, r := range v.regions.regions {
		if s, ok := v.sessions.lookUp(RegionEdgeID(r.Name)); ok {
			holders[s.holder] = r.Name
		}
	}
	of := func(region, policy string) *RegionHolding {
		i, known := places[[2]string{region, policy}]
		if !known {
			i, all = len(all), append(all, RegionHolding{Region: region, Policy: policy})
			places[[2]string{region, policy}] = i
		}
		return &all[i]
	}
	add := func(h escrow.HolderID, ofKey RegionHolding) {
		if region := holders[h]; region != "" {
			x := of(region, ofKey.Policy)
			x.Keys, x.Held, x.Used = x.Keys+1, saturatingAdd(x.Held, ofKey.Held), saturatingAdd(x.Used, ofKey.Used)
			x.Assumed, x.Unspent = saturatingAdd(x.Assumed, ofKey.Assumed), saturatingAdd(x.Unspent, ofKey.Unspent)
		}
	}
	ledger := func(policy string, b *escrow.Ledger, assumedBy assumedByHolder, now clock.Millis) {
		if now < b.Window().End {
			b.Each(func(h escrow.HolderID, a escrow.Allotment) {
				used, assumed := assumedBy.splitUsed(h, a)
				add(h, RegionHolding{Policy: policy, Held: a.Granted - a.Returned, Used: used, Assumed: assumed, Unspent: a.Unspent()})
			})
		}
	}
	for _, b := range v.ledgers.all(&v.state) {
		ledger(names[b.policy], &b.Ledger, b.assumption().regions.totalOf, v.now)
	}
	for key, s := range cow.Sorted(v.regions.escrows) {
		name, _ := splitEscrowKey(key)
		if s.IsPending() {
			ledger(name, &s.Ledger, s.terms.assumedBy, 0) // The window is on the parent's clock, and ends only with a later grant.
		} else {
			ledger(name, &s.Ledger, s.assumedBy.totalOf, v.regions.parent.Earliest(v.now))
		}
	}
	for _, x := range v.rates.allPending() {
		if name, isOwned := names[x.policy]; isOwned {
			ledger(name, &x.Ledger, x.terms.assumedBy, v.now)
		}
	}
	for _, c := range v.concurrency.allSharedLimits() {
		for _, x := range c.Members() {
			held := escrow.Credits(x.MaxInFlight())
			add(x.Holder, RegionHolding{Policy: names[c.limitID], Held: held, Used: min(escrow.Credits(x.Want), held), Unspent: held})
		}
	}
	slices.SortFunc(all, func(a, b RegionHolding) int {
		return cmp.Or(cmp.Compare(a.Region, b.Region), cmp.Compare(a.Policy, b.Policy))
	})
	return all
}
