package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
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

// fairEngine divides the budget of each Fair policy among its tenants, in proportion to their
// weights. Package escrow/fair has the rules. Tenants spend credits through requests that the
// cluster decides directly, or through leases to edges (fair_lease.go).
type fairEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	// accounts holds the account of each tenant, by policyState.statesID and tenant name.
	accounts *cow.Table[account]

	// allocators holds the allocator of each policy, by policyState.statesID. It is derived from the
	// accounts, and is not in snapshots.
	allocators map[uint32]*fair.Allocator

	// leasing holds the tenants with leases of each policy, by policyState.statesID. It is derived too.
	leasing map[uint32]leasingTenants

	// request is scratch memory. A local variable would escape to the heap on each check.
	request fair.Request
}

func newFairEngine(m *Machine) fairEngine {
	return fairEngine{m: m, allocators: make(map[uint32]*fair.Allocator), leasing: make(map[uint32]leasingTenants)}
}

// An account records one tenant's use of the budget of a Fair policy.
type account struct {
	fair.Account
	// policy is the policyState.statesID of the account's policy.
	policy uint32
	// expiresAt is the time, on the cluster clock, from which the account no longer affects any
	// decision, and may be removed. It is computed from the other fields.
	expiresAt clock.Millis
}

// accountTable describes the table of the tenants' accounts under Fair policies.
var accountTable = keyStateTable(tableSpec[account]{
	name: "account", record: recordAccount, shards: budgetShards,
	table: func(s *state) **cow.Table[account] { return &s.fair.accounts },
	append: func(b []byte, key string, a *account) []byte {
		b = appendString(b, key)
		for _, n := range [...]int64{
			a.Window, int64(a.Weight), int64(a.Credits), int64(a.Share), int64(a.Debt),
			int64(a.NextDebt), int64(a.Refused), int64(a.Exhausted), int64(a.Expect), int64(a.Edges), int64(a.Forgiven),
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
			Demand:   fair.Demand{Expect: escrow.Credits(r.count(uint64(fair.MaxExpected))), Edges: int32(r.count(math.MaxInt32))},
			Forgiven: r.credits(),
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
		rebuild: func(m *Machine) {
			m.fair.rebuildAllocators()
			m.fair.rebuildLeasing()
		},
		check: func(m *Machine) error { return m.fair.checkAllocators() },
	},
}, stateRule{
	has:        func(p *policy.Policy) bool { return p.Kind == policy.Fair },
	compatible: func(before, after *policy.Policy) bool { return !restartsWindows(before, after) },
}, func(a *account) clock.Millis { return a.expiresAt })

// preparePolicy returns an error if the windows of a Fair policy are not valid.
func (*fairEngine) preparePolicy(p *policyState) error {
	if p.Kind != policy.Fair {
		return nil
	}
	return p.checkWindows()
}

// applyPolicy opens accounts for the tenants that a policy lists by name, after it was added or changed.
func (e *fairEngine) applyPolicy(p *policyState) { e.expectNamedTenants(p) }

// dropUnusedAllocators drops the allocators that no longer belong to a policy.
func (e *fairEngine) dropUnusedAllocators() {
	for id := range e.allocators { // any order: the entries are independent
		if e.m.names[id] == "" {
			delete(e.allocators, id)
			delete(e.leasing, id)
		}
	}
}

// finder returns the accounts table, in which callers locate a tenant's record before they charge
// it.
func (e *fairEngine) finder() finder { return e.accounts }

// allocatorOf returns the allocator of a Fair policy, and creates it if necessary.
func (e *fairEngine) allocatorOf(p *policyState) *fair.Allocator {
	x := e.allocators[p.statesID]
	if x == nil {
		x = new(fair.Allocator)
		e.allocators[p.statesID] = x
	}
	return x
}

// rebuildAllocators rebuilds all allocators, and the expiry times of the accounts, from the
// accounts table.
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

// windowNumber returns the number by which package fair identifies the window that ends at end, on
// the cluster clock. Consecutive windows have consecutive numbers.
func (p *policyState) windowNumber(end clock.Millis) int64 { return int64(end / p.Cadence.Period) }

// windowStart returns the start, on the cluster clock, of the window to which windowNumber gives
// this number. The result is capped at clock.MaxInstant.
func (p *policyState) windowStart(number int64) clock.Millis {
	return min(clock.MaxInstant, clock.Millis(number-1)*p.Cadence.Period)
}

// charge decides a request of a tenant under a Fair policy, and spends its cost if the request is
// allowed. If dryRun is true, it spends nothing, but still creates the tenant's account and makes
// the tenant active in the window. During a recovery hold or a block, it denies the request and
// changes nothing.
func (e *fairEngine) charge(p *policyState, k *locatedKey, cost escrow.Credits, dryRun bool) strategy.Decision {
	if p.isOnHold(nil, e.m.now) {
		return e.m.denial(strategy.ReasonRecovering, p.Limit, p.notBefore)
	}
	weight := e.weightOf(p, k, e.m.now)
	if weight == 0 { // The caller completes the denial; see markBlocked.
		return strategy.Decision{Reason: strategy.ReasonBlocked, Limit: int64(p.Limit)}
	}
	a, err := e.editAccount(p, k)
	if err != nil {
		return e.decideOverflow(p, cost, dryRun)
	}
	x := e.allocatorOf(p)
	q := &e.request
	*q = p.fairRequest(weight, cost, e.m.now)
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
	d := strategy.Decision{
		Allowed: r.Allowed, Limit: int64(r.Allowance), Remaining: int64(r.Left),
		ResetAt: int64(e.m.now + q.Length - q.Elapsed), RetryAfter: int64(r.RetryAfter),
	}
	if p.hasUnspentLeases() {
		if b := e.leasingBudget(p, k.key); b != nil {
			d.Remaining += int64(b.Unspent())
		}
		if d.Allowed && !dryRun {
			e.recallEarly(p, cost)
		}
	}
	if !d.Allowed {
		e.explainDenial(p, k.key, cost, &d)
	}
	return d
}

// decideOverflow decides the request of a tenant for whose account there is no room. Such a request
// takes nothing from the other tenants' budget.
func (e *fairEngine) decideOverflow(p *policyState, cost escrow.Credits, dryRun bool) strategy.Decision {
	d := e.m.denial(strategy.ReasonNone, p.Limit, p.Cadence.At(e.m.now).End)
	if cost <= p.Limit {
		d.Allowed, d.Remaining, d.RetryAfter = true, int64(p.Limit-cost), 0
	} else {
		d.MarkTooLarge()
	}
	p.markOverflow(&d, e.m.now)
	if !dryRun {
		p.Counters.countOverflow(d.Allowed)
	}
	return d
}

// fairRequest returns the allocator request for a tenant that wants to spend cost credits at the
// time now.
func (p *policyState) fairRequest(weight fair.Weight, cost escrow.Credits, now clock.Millis) fair.Request {
	w := p.Cadence.At(now)
	return fair.Request{
		Window:  p.windowNumber(w.End),
		Elapsed: now - w.Start,
		Length:  w.End - w.Start,
		Limit:   p.sharedLimit(now),
		Weight:  weight,
		Cost:    cost,
	}
}

// updateExpiry recomputes when an account may be removed, and records that time in the table for
// the sweep.
func (e *fairEngine) updateExpiry(p *policyState, at cow.Location, a *account, x *fair.Allocator) {
	a.expiresAt = p.windowStart(x.ExpiryWindow(&a.Account))
	if mutant.Active(mutant.TenantSwept) {
		a.expiresAt = p.windowStart(a.Window + 1)
	}
	e.accounts.NoteExpiry(at, a.expiresAt)
}

// editAccount returns the account of a tenant for writing, and creates it if necessary. It fails
// with ErrExhausted if there is no capacity for another key.
func (e *fairEngine) editAccount(p *policyState, k *locatedKey) (*account, error) {
	key := e.m.tableKey(p.statesID, k.key)
	if a := e.accounts.EditAt(k.at, key); a != nil {
		return a, nil
	}
	if err := e.m.checkKeyCapacity(p, k.key); err != nil {
		return nil, err
	}
	p.Counters.states++
	return e.accounts.PutAt(k.at, key, &account{policy: p.statesID}, 0), nil
}

// expectNamedTenants opens an account for each tenant that the policy lists by name, as if the
// tenant had been active in the previous window. The allocator then holds back the tenant's share
// before its first request. It skips wildcards, tenants that already have an account, and tenants
// beyond the maximum number of keys. It does nothing unless p is a Fair policy of this cluster that
// is not deleted.
func (e *fairEngine) expectNamedTenants(p *policyState) {
	if p.Kind != policy.Fair || p.deleted || p.inherited {
		return
	}
	for pattern := range p.Patterns.All() {
		name, isExact := policy.ExactKey(pattern)
		tenant := []byte(escrow.KeyOf(name))
		key := e.m.tableKey(p.statesID, tenant)
		if !isExact || e.accounts.Get(key) != nil {
			continue
		}
		k := locatedKey{key: tenant, at: e.accounts.Locate(key)}
		a, err := e.editAccount(p, &k)
		if err != nil {
			return
		}
		x := e.allocatorOf(p)
		x.Expect(&a.Account, p.windowNumber(p.Cadence.At(e.m.now).End), e.weightOf(p, &k, e.m.now))
		e.updateExpiry(p, k.at, a, x)
	}
}

func (e *fairEngine) checkAccount(key string, a *account) error {
	p := e.m.owner(a.policy)
	switch {
	case a.Window < 0:
		return fmt.Errorf("account %q is in window %d", key[4:], a.Window)
	case p != nil && p.windowStart(a.Window) > e.m.now:
		return fmt.Errorf("account %q: window %d has not begun", key[4:], a.Window)
	}
	return nil
}

// checkAllocators checks that each allocator is consistent with its accounts, and that no tenant's
// ledger has more credits outstanding than the tenant's account has been granted. Ledgers whose
// window has ended, was revoked or is stale are exempt.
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
	for id := range accounts { // any order: every mismatch is reported
		if e.allocators[id] == nil {
			errs = append(errs, fmt.Errorf("policy %q has accounts and no allocator", e.m.names[id]))
		}
	}
	for key, b := range e.m.ledgers.all(&e.m.state) {
		p := e.m.owner(b.policy)
		if p == nil || p.deleted || p.Kind != policy.Fair || b.maxLeaseTTL == 0 || e.m.now >= b.Window().End ||
			p.windowIsStale(b, e.m.now) {
			continue
		}
		if a := e.accounts.Get(e.m.tableKey(p.statesID, []byte(key[4:]))); a == nil || a.Credits+a.Forgiven < b.Outstanding() {
			errs = append(errs, fmt.Errorf("tenant %q has leased %d and its account is %+v", key[4:], b.Outstanding(), a))
		}
	}
	for id, x := range e.allocators { // any order: every mismatch is reported
		if err := x.Check(slices.Values(accounts[id])); err != nil {
			errs = append(errs, fmt.Errorf("policy %q: %w", e.m.names[id], err))
		}
	}
	return errors.Join(errs...)
}

// consume executes one part of a Consume command under a Fair policy. The cost has already been
// incurred, so it is charged to the tenant even if the decision is a denial, except during a
// recovery hold or if no account can be created. A window counts at most twice the policy's limit
// in this way. A cost of 0 only asks whether one more credit would be allowed.
func (e *fairEngine) consume(p *policyState, k *locatedKey, cost escrow.Credits) strategy.Decision {
	k.at = e.m.locateKey(p, k.key)
	d := e.charge(p, k, max(cost, 1), cost == 0)
	if d.Allowed || cost == 0 || p.isOnHold(nil, e.m.now) {
		return d
	}
	a, err := e.editAccount(p, k)
	if err != nil {
		return d
	}
	alloc, req := e.allocatorOf(p), p.fairRequest(e.weightOf(p, k, e.m.now), cost, e.m.now)
	alloc.Overdraw(&a.Account, &req)
	e.updateExpiry(p, k.at, a, alloc)
	p.Counters.addWithoutHolder(cost, 0)
	return d
}
