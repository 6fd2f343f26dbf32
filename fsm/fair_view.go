package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
)

// Shares is how the tenants of a Fair policy share its budget, in the window that runs now.
type Shares struct {
	Policy   string
	Window   escrow.Window
	Limit    escrow.Credits
	Used     escrow.Credits // also what edges hold and have not spent
	HeldBack escrow.Credits // for those who are expected
	Tenants  int            // that have asked in the window
	Expected int            // that may still come
	List     []Share        // those that used most, then by name

	now int64
	sum fair.WeightSum
}

// A Share is what one tenant has.
type Share struct {
	Tenant string
	// Account is that of the window that runs. Its Share is what the tenant is guaranteed by
	// its weight as things are now.
	fair.Account
	Expected bool // it has not asked in the window yet
}

// SharesOf returns how a Fair policy is shared, with as many tenants as asked for. It
// fails with ErrUnknownPolicy, and with ErrUnsupported for other policies.
func (v *View) SharesOf(name string, most int) (*Shares, error) {
	p := v.policies.Get([]byte(name))
	switch {
	case p == nil || p.deleted:
		return nil, unknownPolicy([]byte(name))
	case p.Kind != policy.Fair:
		return nil, fmt.Errorf("policy: %q is of kind %v, without tenants: %w", name, p.Kind, ErrUnsupported)
	}
	s := v.shares(p)
	v.collect(map[uint32]*Shares{p.states: s}, most)
	return s, nil
}

// AllShares returns SharesOf for all Fair policies, by name.
func (v *View) AllShares(most int) []*Shares {
	by, all := map[uint32]*Shares{}, []*Shares(nil)
	for _, p := range v.policies.Sorted() {
		if p.Kind == policy.Fair && !p.deleted {
			by[p.states] = v.shares(p)
			all = append(all, by[p.states])
		}
	}
	v.collect(by, most)
	slices.SortFunc(all, func(a, b *Shares) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}

// shares returns those of a policy without tenants.
func (v *View) shares(p *policyState) *Shares {
	w := p.Cadence.At(v.now)
	now := p.windowNumber(w.End)
	return &Shares{Policy: p.Name, Window: w, Limit: p.Limit, now: now, sum: fair.WeightSum{Window: now, Reference: p.Sharing.Reference}}
}

// collect adds the tenants to the shares of policies, which are given by the ids of their
// states.
func (v *View) collect(of map[uint32]*Shares, most int) {
	if len(of) == 0 {
		return
	}
	for _, a := range v.fair.accounts.Sorted() {
		if s := of[a.policy]; s != nil {
			s.sum.Add(&a.Account)
		}
	}
	for key, a := range v.fair.accounts.Sorted() {
		if s := of[a.policy]; s != nil && s.sum.Includes(&a.Account) {
			s.add(key[4:], a.Normalized(), most)
		}
	}
	for _, s := range of { // any order: each is by itself
		s.List = first(s.List, most)
		s.HeldBack = max(0, min(s.Limit-s.Used, s.sum.HeldBack(&fair.Request{
			Elapsed: v.now - s.Window.Start,
			Length:  s.Window.End - s.Window.Start,
			Limit:   s.Limit,
		})))
	}
}

func (s *Shares) add(tenant string, a fair.Account, most int) {
	x := Share{Tenant: tenant, Account: a, Expected: a.Window != s.now}
	x.Share = s.sum.ShareOf(&a, s.Limit)
	if x.Expected {
		s.Expected++
		x.Credits, x.Refused, x.Exhausted, x.Debt = 0, 0, 0, a.NextDebt
	} else {
		s.Tenants++
		s.Used += x.Credits
	}
	s.List = append(s.List, x)
	if len(s.List) >= 2*most+1000 {
		s.List = first(s.List, most)
	}
}

// first returns the shares of those that used most.
func first(list []Share, most int) []Share {
	slices.SortFunc(list, func(a, b Share) int {
		return cmp.Or(cmp.Compare(b.Credits, a.Credits), cmp.Compare(a.Tenant, b.Tenant))
	})
	return list[:min(len(list), most)]
}

// fillStatus shows the budget of a Fair policy as one.
func (e *fairEngine) fillStatus(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	unspent := c.LiveOut - c.LiveUsed // what edges hold
	c.LiveKeys, c.LiveCapacity, c.LiveOut = p.Counters.states, 0, 0
	if x := e.pots[p.states]; x != nil {
		q := p.ask(nil, 1, e.m.now)
		c.LiveCapacity, c.LiveOut, s.HeldBack = p.Limit, x.Granted(q.Window), x.HeldBack(&q)
	}
	c.LiveUsed = max(0, c.LiveOut-unspent)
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
