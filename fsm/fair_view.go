package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
)

// TenantUsage is how the tenants of a Fair policy share its budget, in the window that runs now.
type TenantUsage struct {
	Policy   string
	Window   escrow.Window
	Limit    escrow.Credits
	Used     escrow.Credits // also what edges hold and have not spent
	HeldBack escrow.Credits // for those who are expected
	Tenants  int            // that have asked in the window
	Expected int            // that may still come
	List     []TenantShare  // those that used most, then by name

	windowNumber int64
	sum          fair.WeightSum
}

// A TenantShare is what one tenant has.
type TenantShare struct {
	Tenant string
	// Account is that of the window that runs. Its Share is what the tenant is guaranteed by
	// its weight as things are now.
	fair.Account
	Expected bool // it has not asked in the window yet
}

// TenantUsageOf returns how a Fair policy is shared, with as many tenants as asked for. It
// fails with ErrUnknownPolicy, and with ErrUnsupported for other policies.
func (v *View) TenantUsageOf(name string, maxTenants int) (*TenantUsage, error) {
	p := v.policies.Get([]byte(name))
	switch {
	case p == nil || p.deleted:
		return nil, unknownPolicy([]byte(name))
	case p.Kind != policy.Fair:
		return nil, fmt.Errorf("policy: %q is of kind %v, without tenants: %w", name, p.Kind, ErrUnsupported)
	}
	s := v.newTenantUsage(p)
	v.collectTenants(map[uint32]*TenantUsage{p.statesID: s}, maxTenants)
	return s, nil
}

// AllTenantUsage returns TenantUsageOf for all Fair policies, by name.
func (v *View) AllTenantUsage(maxTenants int) []*TenantUsage {
	byID, all := map[uint32]*TenantUsage{}, []*TenantUsage(nil)
	for _, p := range v.policies.Sorted() {
		if p.Kind == policy.Fair && !p.deleted {
			byID[p.statesID] = v.newTenantUsage(p)
			all = append(all, byID[p.statesID])
		}
	}
	v.collectTenants(byID, maxTenants)
	slices.SortFunc(all, func(a, b *TenantUsage) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}

// newTenantUsage returns those of a policy without tenants.
func (v *View) newTenantUsage(p *policyState) *TenantUsage {
	w := p.Cadence.At(v.now)
	now := p.windowNumber(w.End)
	return &TenantUsage{Policy: p.Name, Window: w, Limit: p.Limit, windowNumber: now, sum: fair.WeightSum{Window: now, Reference: p.Sharing.Reference}}
}

// collectTenants adds the tenants to the shares of policies, which are given by the ids of their
// states.
func (v *View) collectTenants(byID map[uint32]*TenantUsage, maxTenants int) {
	if len(byID) == 0 {
		return
	}
	for _, a := range v.fair.accounts.Sorted() {
		if s := byID[a.policy]; s != nil {
			s.sum.Add(&a.Account)
		}
	}
	for key, a := range v.fair.accounts.Sorted() {
		if s := byID[a.policy]; s != nil && s.sum.Includes(&a.Account) {
			s.add(key[4:], a.Normalized(), maxTenants)
		}
	}
	for _, s := range byID { // any order: each is by itself
		s.List = topTenants(s.List, maxTenants)
		s.HeldBack = max(0, min(s.Limit-s.Used, s.sum.HeldBack(&fair.Request{
			Elapsed: v.now - s.Window.Start,
			Length:  s.Window.End - s.Window.Start,
			Limit:   s.Limit,
		})))
	}
}

func (s *TenantUsage) add(tenant string, a fair.Account, maxTenants int) {
	x := TenantShare{Tenant: tenant, Account: a, Expected: a.Window != s.windowNumber}
	x.Share = s.sum.ShareOf(&a, s.Limit)
	if x.Expected {
		s.Expected++
		x.Credits, x.Refused, x.Exhausted, x.Debt = 0, 0, 0, a.NextDebt
	} else {
		s.Tenants++
		s.Used += x.Credits
	}
	s.List = append(s.List, x)
	if len(s.List) >= 2*maxTenants+1000 {
		s.List = topTenants(s.List, maxTenants)
	}
}

// topTenants returns the shares of those that used most.
func topTenants(list []TenantShare, maxTenants int) []TenantShare {
	slices.SortFunc(list, func(a, b TenantShare) int {
		return cmp.Or(cmp.Compare(b.Credits, a.Credits), cmp.Compare(a.Tenant, b.Tenant))
	})
	return list[:min(len(list), maxTenants)]
}

// fillStatus shows the budget of a Fair policy as one.
func (e *fairEngine) fillStatus(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	unspent := c.LiveOutstanding - c.LiveUsed // what edges hold
	c.LiveKeys, c.LiveCapacity, c.LiveOutstanding = p.Counters.states, 0, 0
	if x := e.allocators[p.statesID]; x != nil {
		q := p.fairRequest(nil, 1, e.m.now)
		c.LiveCapacity, c.LiveOutstanding, s.HeldBack = p.Limit, x.Granted(q.Window), x.HeldBack(&q)
	}
	c.LiveUsed = max(0, c.LiveOutstanding-unspent)
}

// A TenantState is what one tenant has of the budget of a Fair policy.
type TenantState struct {
	Policy, Tenant string // Policy is "" if it is gone
	fair.Account
}

// Tenants calls f for each tenant that is remembered, in the order of the snapshot, until f
// returns false.
func (v *View) Tenants(f func(TenantState) bool) {
	names := v.policyNames()
	for k, a := range v.fair.accounts.Sorted() {
		if !f(TenantState{names[a.policy], k[4:], a.Normalized()}) {
			return
		}
	}
}
