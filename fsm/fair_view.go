package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// TenantUsage describes how the tenants of a fair share divide its budget in the current window.
type TenantUsage struct {
	Policy string
	Window escrow.Window
	Limit  escrow.Credits
	// Granted is the number of credits that count against the limit: those that are used, assumed,
	// reserved or leased.
	Granted escrow.Credits
	// HeldBack is the number of credits that are set aside for expected tenants.
	HeldBack escrow.Credits
	// Tenants is the number of tenants that have made a request in the window.
	Tenants int
	// Expected is the number of tenants that have made no request in the window yet, but are
	// expected to.
	Expected int
	// List holds the tenants with the most credits in the window, spent or leased, sorted by
	// descending credits and then by name. It may include expected tenants, which have 0.
	List []TenantFairShare

	// windowNumber is the number of the current window, which is what fair.Account.Window holds for
	// a tenant that has made a request in it.
	windowNumber int64
	// sum totals the weights of the tenants, from which their shares are computed.
	sum fair.WeightSum
}

// A TenantFairShare describes one tenant's part of the budget of a fair share.
type TenantFairShare struct {
	Tenant string
	// Account is the tenant's account for the current window. Its Share is the number of credits
	// that the tenant's weight guarantees it, given the current set of tenants. For an expected
	// tenant, Account.Window is an earlier window, and Credits, Refused and Exhausted are 0.
	fair.Account
	// Used and Assumed are those of the tenant's KeyStatus. Account.Credits includes both.
	Used, Assumed escrow.Credits
	// Expected is true if the tenant has made no request in the window yet.
	Expected bool
}

// TenantUsageOf returns the usage of the named fair share, listing at most maxTenants tenants. It
// fails with ErrUnknownPolicy, or with ErrUnsupported if the policy is of another kind. The
// accounts of an inherited policy are kept by the root, so a region does not see them.
func (v *View) TenantUsageOf(name string, maxTenants int) (*TenantUsage, error) {
	p := v.lookUpPolicy([]byte(name))
	switch {
	case !p.isLive():
		return nil, unknownPolicy([]byte(name))
	case p.Kind != policy.FairShare:
		return nil, fmt.Errorf("policy: %q is of kind %v, without tenants: %w", name, p.Kind, ErrUnsupported)
	}
	s := v.newTenantUsage(p)
	v.collectTenants(map[uint32]*TenantUsage{p.statesID: s}, maxTenants)
	m := v.readOnlyMachine()
	m.indexForStatus(p)
	for i := range s.List {
		tenant := &s.List[i]
		status := m.Keys().statusOf(p, []byte(tenant.Tenant), policy.Requested{}, v.now)
		tenant.Used, tenant.Assumed = status.Used, status.Assumed
	}
	return s, nil
}

// AllTenantUsage returns the result of TenantUsageOf for every fair share, sorted by policy name.
// It leaves TenantFairShare.Used and TenantFairShare.Assumed zero, because they need an index of all
// tenants.
func (v *View) AllTenantUsage(maxTenants int) []*TenantUsage {
	byID, all := map[uint32]*TenantUsage{}, []*TenantUsage(nil)
	for _, p := range cow.Sorted(v.policies) {
		if p.Kind == policy.FairShare && !p.deleted {
			byID[p.statesID] = v.newTenantUsage(p)
			all = append(all, byID[p.statesID])
		}
	}
	v.collectTenants(byID, maxTenants)
	slices.SortFunc(all, func(a, b *TenantUsage) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}

// newTenantUsage returns the TenantUsage of a policy for the current window, without any tenants
// yet.
func (v *View) newTenantUsage(p *policyState) *TenantUsage {
	w := p.Cadence.At(v.now)
	number := p.windowNumber(w.End)
	return &TenantUsage{
		Policy:       p.Name,
		Window:       w,
		Limit:        p.Limit,
		windowNumber: number,
		sum:          fair.WeightSum{Window: number},
	}
}

// collectTenants adds the tenants of several policies to their TenantUsage values. The keys of byID
// are the policyState.statesID values of the policies.
func (v *View) collectTenants(byID map[uint32]*TenantUsage, maxTenants int) {
	if len(byID) == 0 {
		return
	}
	for _, a := range cow.Sorted(v.fair.accounts) {
		if s := byID[a.policy]; s != nil {
			s.sum.Add(&a.Account)
		}
	}
	for key, a := range cow.Sorted(v.fair.accounts) {
		if s := byID[a.policy]; s != nil && s.sum.Includes(&a.Account) {
			s.add(key[4:], a.Normalized(), maxTenants)
		}
	}
	for _, s := range byID { // any order: the entries are independent
		s.List = topTenants(s.List, maxTenants)
		s.HeldBack = max(0, min(s.Limit-s.Granted, s.sum.HeldBack(&fair.Request{
			Elapsed: v.now - s.Window.Start,
			Length:  s.Window.End - s.Window.Start,
			Limit:   s.Limit,
		})))
	}
}

// add includes a tenant in the totals Tenants and Granted, or in Expected, and appends it to List. It
// trims List from time to time, so that the memory used does not grow with the number of tenants.
func (s *TenantUsage) add(tenant string, a fair.Account, maxTenants int) {
	x := TenantFairShare{Tenant: tenant, Account: a, Expected: a.Window != s.windowNumber}
	x.Share = s.sum.ShareOf(&a, s.Limit)
	if x.Expected {
		s.Expected++
		x.Credits, x.Refused, x.Exhausted, x.Debt = 0, 0, 0, a.NextDebt
	} else {
		s.Tenants++
		s.Granted += x.Credits
	}
	s.List = append(s.List, x)
	if len(s.List) >= 2*maxTenants+1000 {
		s.List = topTenants(s.List, maxTenants)
	}
}

// topTenants sorts list by descending use and then by name, and returns at most its first
// maxTenants elements.
func topTenants(list []TenantFairShare, maxTenants int) []TenantFairShare {
	slices.SortFunc(list, func(a, b TenantFairShare) int {
		return cmp.Or(cmp.Compare(b.Credits, a.Credits), cmp.Compare(a.Tenant, b.Tenant))
	})
	return list[:min(len(list), maxTenants)]
}

// fillStatus fills in the status of a fair share, reporting the credits of all tenants as one
// budget.
func (e *fairEngine) fillStatus(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	unreported := c.LiveOutstanding - c.LiveUsed // These credits are leased, or were written off.
	c.LiveKeys, c.LiveCapacity, c.LiveOutstanding = p.Counters.states, 0, 0
	if x := e.allocators[p.statesID]; x != nil {
		q := p.fairRequest(fair.One, 1, e.m.now)
		c.LiveCapacity, c.LiveOutstanding, s.HeldBack = p.Limit, x.Granted(q.Window), x.HeldBack(&q)
		recovered := e.recovered[policyWindow{p.statesID, q.Window}]
		c.LiveAssumed, unreported = c.LiveAssumed+recovered, unreported+recovered
	}
	c.LiveUsed = max(0, c.LiveOutstanding-unreported)
}
