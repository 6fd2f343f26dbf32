package fsm

import (
	"cmp"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

// An EscrowState is what a region has of one budget of the root. Window is zero if it has nothing.
type EscrowState struct {
	Policy, Key string
	// Holding has the totals to report to the parent. Granted credits count as used before those of
	// the reserve do.
	escrow.Holding
	region.Upstream
	Minimum, Outstanding escrow.Credits // the reserve in this window, and what was given out of all
	Unspent              escrow.Credits // what holders have not reported as used
	// Expect is what the holders of this window expect to need in a whole one, and Expected what
	// those of the window before did.
	Expect, PreviousExpect escrow.Credits
	LastReplyAt            clock.Millis // of the newest answer about this window, on the region's clock; 0 for none
	Current                bool         // the parent has answered about it since the root's policies last changed
	Recalled               bool         // the parent wants unspent credits back

	// Of the policy; zero if the region does not have it.
	Limit     escrow.Credits
	Cadence   escrow.Cadence
	Federated bool
}

// Report returns the totals for the parent. Without a grant it reports no window and no totals, because
// that window may not have begun at the parent.
func (e *EscrowState) Report() LeaseRequest {
	if e.Granted == 0 {
		return LeaseRequest{Policy: e.Policy, Key: e.Key}
	}
	return LeaseRequest{Policy: e.Policy, Key: e.Key, Window: e.Window.Start, Used: e.Used, Returned: e.Returned}
}

// Escrow returns what this region has of a budget. Several goroutines may call it, as Peek.
func (m *Machine) Escrow(name, key string) EscrowState {
	var buf [128]byte
	return m.escrowState(name, key, m.regions.escrows.Get(escrowKey(buf[:0], name, key)))
}

// Escrows calls f for each escrow, in the order of the snapshot, until f returns false.
func (v *View) Escrows(f func(EscrowState) bool) {
	for k, s := range v.regions.escrows.Sorted() {
		if name, key, _ := strings.Cut(k, "\x00"); !f(v.escrowState(name, key, s)) {
			return
		}
	}
}

func (st *state) escrowState(name, key string, s *regionEscrow) EscrowState {
	e := EscrowState{Policy: name, Key: key}
	if p := st.policies.Get([]byte(name)); p != nil && p.inherited && !p.deleted && p.servesLeases {
		e.Limit, e.Cadence, e.Federated = p.Limit, p.Cadence, p.Kind == policy.Federated
	}
	if s == nil {
		return e
	}
	e.Holding = s.Holding()
	e.Upstream, e.Minimum, e.Outstanding, e.Unspent = s.Upstream, s.Minimum, s.Outstanding(), s.Outstanding()-s.Used()
	e.Expect, e.PreviousExpect = s.TotalExpected(), s.History().Demand
	e.LastReplyAt = s.LastReplyAt
	e.Current = s.PolicyVersion == st.regions.parent.Root.PolicyVersion
	e.Recalled = e.Current && s.LeaseLength == 0
	return e
}

// fillStatus shows the escrows of a policy of the root as its budgets.
func (e *regionEngine) fillStatus(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	s.Inherited, s.HeldBack = true, 0
	c.LiveKeys, c.LiveCapacity, c.LiveOutstanding, c.LiveUsed = 0, 0, 0, 0
	if x := e.sums[p.Name]; x != nil {
		c.LiveKeys, c.LiveCapacity, c.LiveOutstanding, c.LiveUsed = x.keys, x.held.credits(), x.outstanding.credits(), x.used.credits()
	}
	if rootNow := e.parent.Earliest(e.m.now); p.minimum.Credits > 0 {
		s.RegionMinimumCredits = p.minimum.In(p.Cadence, p.Cadence.At(rootNow).Start, rootNow)
	}
}

// A RegionHolding is what one region has of one policy, as its parent knows it.
type RegionHolding struct {
	Region, Policy string
	Keys           int64
	Held, Used     escrow.Credits // in the current windows; of a concurrency limit its share, and what it wants of that
	Minimum        escrow.Credits // that is held back of each key now
	Unacknowledged bool           // the region has not said that it knows its newest reserve
}

// RegionHoldings returns what the regions of this cluster have, by region and policy. It visits all budgets.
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
	add := func(policy string, h escrow.HolderID, held, used escrow.Credits) {
		if region := holders[h]; region != "" {
			x := of(region, policy)
			x.Keys, x.Held, x.Used = x.Keys+1, saturatingAdd(x.Held, held), saturatingAdd(x.Used, used)
		}
	}
	ledger := func(policy string, b *escrow.Ledger, now clock.Millis) {
		if now < b.Window().End {
			b.Each(func(h escrow.HolderID, a escrow.Allotment) { add(policy, h, a.Granted-a.Returned, a.Used) })
		}
	}
	for _, b := range v.ledgers.all() {
		ledger(names[b.policy], &b.Ledger, v.now)
	}
	for key, s := range v.regions.escrows.Sorted() {
		name, _, _ := strings.Cut(key, "\x00")
		ledger(name, &s.Ledger, v.regions.parent.Earliest(v.now))
	}
	for _, c := range v.concurrency.allSharedLimits() {
		for _, x := range c.Members() {
			add(names[c.guard], x.Holder, escrow.Credits(x.Hold()), escrow.Credits(min(x.Want, x.Hold())))
		}
	}
	for _, p := range v.policies.Sorted() {
		for _, r := range p.minimums {
			if n := r.In(v.now); !p.deleted && (n > 0 || !r.Acknowledged()) {
				x := of(r.Region, p.Name)
				x.Minimum, x.Unacknowledged = n, !r.Acknowledged()
			}
		}
	}
	slices.SortFunc(all, func(a, b RegionHolding) int {
		return cmp.Or(cmp.Compare(a.Region, b.Region), cmp.Compare(a.Policy, b.Policy))
	})
	return all
}
