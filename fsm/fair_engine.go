package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// fairEngine divides the budget of each Fair policy among its tenants, by their weights. Package
// escrow/fair has the rules. Tenants spend by strict checks, or through leases (fair_lending.go).
type fairEngine struct {
	m *Machine // nil in a View

	accounts *cow.Table[account] // by the id of the policy's states and tenant

	allocators map[uint32]allocator // derived from accounts, by the id of the policy's states

	request fair.Request // scratch memory; a local variable would be allocated for each check
}

func newFairEngine(m *Machine) fairEngine {
	return fairEngine{m: m, allocators: make(map[uint32]allocator)}
}

// An account is what one tenant has of the budget of a Fair policy.
type account struct {
	fair.Account
	policy    uint32       // id of the policy's states
	expiresAt clock.Millis // when it does not matter any more; made from the others
}

// A allocator shares the budget of one Fair policy among its accounts, from which it is made: a
// fair.Allocator or a fair.Reference.
type allocator interface {
	Take(*fair.Account, *fair.Request) fair.Result
	Overdraw(*fair.Account, *fair.Request)
	ExpiryWindow(*fair.Account) int64
	Load(*fair.Account)
	Remove(*fair.Account)
	Granted(window int64) escrow.Credits
	HeldBack(*fair.Request) escrow.Credits
	Check(iter.Seq[*fair.Account]) error
}

// accountTable counts what tenants have of the budgets that they share.
var accountTable = keyStateTable(tableSpec[account]{
	name: "account", record: recordAccount, shards: budgetShards,
	table: func(s *state) **cow.Table[account] { return &s.fair.accounts },
	append: func(b []byte, key string, a *account) []byte {
		b = appendString(b, key)
		for _, n := range [...]int64{
			a.Window, int64(a.Weight), int64(a.Credits), int64(a.Share), int64(a.Debt),
			int64(a.NextDebt), int64(a.Refused), int64(a.Exhausted), int64(a.Expect), int64(a.Edges),
		} {
			b = binary.AppendUvarint(b, uint64(n))
		}
		return b
	},
	read: func(l *loader, r *reader) ([]byte, *account) {
		key, id := l.idKey(r)
		return key, &account{policy: id, Account: fair.Account{
			Window: int64(r.millis()), Weight: fair.Weight(r.count(uint64(fair.MaxWeight))),
			Credits: r.credits(), Share: r.credits(), Debt: r.credits(), NextDebt: r.credits(),
			Refused: uint32(r.count(math.MaxUint32)), Exhausted: uint32(r.count(math.MaxUint32)),
			Demand: fair.Demand{Expect: escrow.Credits(r.count(uint64(fair.MaxExpected))), Edges: int32(r.count(math.MaxInt32))},
		}}
	},
	validate: func(m *Machine, key string, a *account) error { return m.fair.checkAccount(key, a) },
	owner:    func(a *account) uint32 { return a.policy },
	onRemove: func(m *Machine, a *account) {
		if x := m.fair.allocators[a.policy]; x != nil {
			x.Remove(&a.Account)
		}
	},
	image: images[account](func(img *Image) []AccountImage { return img.Accounts }),
	hooks: hooks{
		rebuild: func(m *Machine) { m.fair.rebuildAllocators() },
		check:   func(m *Machine) error { return m.fair.checkAllocators() },
	},
}, stateRule{
	has:        func(p *policy.Policy) bool { return p.Kind == policy.Fair },
	compatible: func(before, after *policy.Policy) bool { return !restartsWindows(before, after) },
}, func(a *account) clock.Millis { return a.expiresAt })

// preparePolicy builds the weights of a Fair policy, and returns an error if it has no valid windows.
func (*fairEngine) preparePolicy(p *policyState) error {
	p.weights = nil
	if p.Kind != policy.Fair {
		return nil
	}
	p.weights = p.Sharing.Weights.Table()
	return p.checkWindows()
}

// applyPolicy follows a change of a policy. It opens accounts for the tenants that the policy names,
// and drops the pots that no longer belong to a policy.
func (e *fairEngine) applyPolicy(p *policyState) {
	e.expectNamedTenants(p)
	for id := range e.allocators { // any order: each is kept or not by itself
		if e.m.names[id] == "" {
			delete(e.allocators, id)
		}
	}
}

// finder returns the finder for the keys of accounts.
func (e *fairEngine) finder() finder { return e.accounts }

// allocatorOf returns the pot of a Fair policy.
func (e *fairEngine) allocatorOf(p *policyState) allocator {
	x := e.allocators[p.statesID]
	if x == nil {
		x = new(fair.Allocator)
		if p.Sharing.Reference {
			x = new(fair.Reference)
		}
		e.allocators[p.statesID] = x
	}
	return x
}

// rebuildAllocators makes all pots from their accounts.
func (e *fairEngine) rebuildAllocators() {
	clear(e.allocators)
	if e.accounts.Len() == 0 {
		return
	}
	e.accounts.EditAll(func(a *account) {
		if p := e.m.owner(a.policy); p != nil {
			x := e.allocatorOf(p)
			x.Load(&a.Account)
			a.expiresAt = p.windowStart(x.ExpiryWindow(&a.Account))
		}
	})
}

// windowNumber returns the number of the window that ends at an instant, as fair.Request has it.
func (p *policyState) windowNumber(end clock.Millis) int64 { return int64(end / p.Cadence.Period) }

// windowStart returns when the window with a number begins.
func (p *policyState) windowStart(number int64) clock.Millis {
	return min(clock.MaxInstant, clock.Millis(number-1)*p.Cadence.Period)
}

// charge spends a cost on a tenant of a Fair policy. With dry it only says whether it could.
func (e *fairEngine) charge(p *policyState, k *locatedKey, cost escrow.Credits, dryRun bool) (strategy.Decision, error) {
	if p.isOnHold(nil, e.m.now) {
		return strategy.Decision{Limit: int64(p.Limit), ResetAt: int64(p.notBefore), RetryAfter: int64(p.notBefore - e.m.now)}, nil
	}
	a, err := e.editAccount(p, k)
	if err != nil {
		return strategy.Decision{}, err
	}
	x := e.allocatorOf(p)
	q := &e.request
	*q = p.fairRequest(k.key, cost, e.m.now)
	q.DryRun = dryRun
	r := x.Take(&a.Account, q)
	e.updateExpiry(p, k.at, a, x)
	switch {
	case dryRun:
	case r.Allowed:
		p.Counters.addWithoutHolder(cost, 0)
	case !r.Exhausted:
		p.Counters.refusedForOthers++
	}
	return strategy.Decision{
		Allowed: r.Allowed, Limit: int64(r.Allowance), Remaining: int64(r.Left),
		ResetAt: int64(e.m.now + q.Length - q.Elapsed), RetryAfter: int64(r.RetryAfter),
	}, nil
}

// fairRequest returns what a tenant asks for now.
func (p *policyState) fairRequest(tenant []byte, cost escrow.Credits, now clock.Millis) fair.Request {
	w := p.Cadence.At(now)
	return fair.Request{
		Window:  p.windowNumber(w.End),
		Elapsed: now - w.Start,
		Length:  w.End - w.Start,
		Limit:   p.Limit,
		Weight:  p.weights.Lookup(tenant),
		Cost:    cost,
	}
}

// updateExpiry notes when an account may be forgotten.
func (e *fairEngine) updateExpiry(p *policyState, at cow.Location, a *account, x allocator) {
	a.expiresAt = p.windowStart(x.ExpiryWindow(&a.Account))
	if mutant.Active(mutant.TenantSwept) {
		a.expiresAt = p.windowStart(a.Window + 1)
	}
	e.accounts.NoteExpiry(at, a.expiresAt)
}

// editAccount returns the account of a tenant, for writing, which may be new.
func (e *fairEngine) editAccount(p *policyState, k *locatedKey) (*account, error) {
	key := e.m.tableKey(p.statesID, k.key)
	if a := e.accounts.EditAt(k.at, key); a != nil {
		return a, nil
	}
	if err := e.m.checkKeyCapacity(p); err != nil {
		return nil, err
	}
	p.Counters.states++
	return e.accounts.PutAt(k.at, key, &account{policy: p.statesID}, 0), nil
}

// expectNamedTenants has the tenants that a policy names be expected before they first ask, as if
// they had asked in the window before. Those for which there is no room are not.
func (e *fairEngine) expectNamedTenants(p *policyState) {
	if p.Kind != policy.Fair || p.deleted || p.inherited || p.Sharing.Reference {
		return
	}
	for name, weight := range p.Sharing.Weights.All() {
		key := e.m.tableKey(p.statesID, []byte(name))
		if policy.IsPattern(name) || e.accounts.Get(key) != nil {
			continue
		}
		k := locatedKey{key: []byte(name), at: e.accounts.Locate(key)}
		a, err := e.editAccount(p, &k)
		if err != nil {
			return
		}
		x := e.allocatorOf(p).(*fair.Allocator)
		x.Expect(&a.Account, p.windowNumber(p.Cadence.At(e.m.now).End), weight)
		e.updateExpiry(p, k.at, a, x)
	}
}

func (e *fairEngine) checkAccount(key string, a *account) error {
	p := e.m.owner(a.policy)
	switch {
	case a.Weight < 1 || a.Window < 0:
		return fmt.Errorf("account %q has weight %d in window %d", key[4:], a.Weight, a.Window)
	case p != nil && p.windowStart(a.Window) > e.m.now:
		return fmt.Errorf("account %q: window %d has not begun", key[4:], a.Window)
	}
	return nil
}

// checkAllocators checks that each pot is what its accounts make, and that no tenant has lent more
// than it has.
func (e *fairEngine) checkAllocators() error {
	if e.accounts.Len()+len(e.allocators) == 0 {
		return nil
	}
	accounts := map[uint32][]*fair.Account{}
	for _, a := range e.accounts.Sorted() {
		if e.m.names[a.policy] != "" {
			accounts[a.policy] = append(accounts[a.policy], &a.Account)
		}
	}
	var errs []error
	for id := range accounts { // any order: it is an error for each
		if e.allocators[id] == nil {
			errs = append(errs, fmt.Errorf("policy %q has accounts and no pot", e.m.names[id]))
		}
	}
	for key, b := range e.m.ledgers.all() {
		p := e.m.owner(b.policy)
		if p == nil || p.deleted || p.Kind != policy.Fair || b.maxLeaseTTL == 0 || e.m.now >= b.Window().End || p.windowIsStale(b, e.m.now) {
			continue
		}
		if a := e.accounts.Get(e.m.tableKey(p.statesID, []byte(key[4:]))); a == nil || a.Credits < b.Outstanding() {
			errs = append(errs, fmt.Errorf("tenant %q has lent %d and its account is %+v", key[4:], b.Outstanding(), a))
		}
	}
	for id, x := range e.allocators { // any order: it is an error for each
		if err := x.Check(slices.Values(accounts[id])); err != nil {
			errs = append(errs, fmt.Errorf("policy %q: %w", e.m.names[id], err))
		}
	}
	return errors.Join(errs...)
}

// consume charges a tenant of a Fair policy.
func (e *fairEngine) consume(p *policyState, tenant []byte, cost escrow.Credits) (strategy.Decision, error) {
	k := locatedKey{key: tenant, at: e.m.locateKey(p, tenant)}
	d, err := e.charge(p, &k, max(cost, 1), cost == 0)
	if err != nil || d.Allowed || cost == 0 || p.isOnHold(nil, e.m.now) {
		return d, err
	}
	a, err := e.editAccount(p, &k)
	if err != nil {
		return strategy.Decision{}, err
	}
	alloc, req := e.allocatorOf(p), p.fairRequest(tenant, cost, e.m.now)
	alloc.Overdraw(&a.Account, &req)
	e.updateExpiry(p, k.at, a, alloc)
	p.Counters.addWithoutHolder(cost, 0)
	return d, nil
}
