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
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// fairEngine divides the budget of each fair share among its tenants, in proportion to their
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

	// recovered has the sum of account.recovered for each policy and window. It is derived too.
	recovered map[policyWindow]escrow.Credits

	// request is scratch memory. A local variable would escape to the heap on each check.
	request fair.Request
}

// A policyWindow identifies one window of a fair share, by policyState.statesID and the result of windowNumber.
type policyWindow struct {
	policy uint32
	number int64
}

func newFairEngine(m *Machine) fairEngine {
	return fairEngine{
		m: m, allocators: make(map[uint32]*fair.Allocator), leasing: make(map[uint32]leasingTenants),
		recovered: make(map[policyWindow]escrow.Credits),
	}
}

// An account records one tenant's use of the budget of a fair share.
type account struct {
	fair.Account
	// policy is the policyState.statesID of the account's policy.
	policy uint32
	// expiresAt is the time, on the cluster clock, from which the account no longer affects any
	// decision, and may be removed. It is computed from the other fields.
	expiresAt clock.Millis
	// recovered is how many of the credits of the window recoveredIn were leased or written off at a recovery, and are therefore assumed.
	recovered   escrow.Credits
	recoveredIn int64
}

// accountTable describes the table of the tenants' accounts under fair shares.
var accountTable = keyStateTable(tableSpec[account]{
	name: "account", record: recordAccount, shards: budgetShards,
	table: func(s *state) **cow.Table[account] { return &s.fair.accounts },
	append: func(b []byte, key string, a *account) []byte {
		b = appendString(b, key)
		for _, n := range [...]int64{
			a.Window, int64(a.Weight), int64(a.Credits), int64(a.Share), int64(a.Debt),
			int64(a.NextDebt), int64(a.Refused), int64(a.Exhausted), int64(a.Expect), int64(a.Edges), int64(a.Forgiven),
			int64(a.recovered), a.recoveredIn,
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
		}, recovered: r.credits(), recoveredIn: int64(r.millis())}
	},
	validate:    func(m *Machine, key string, a *account) error { return m.fair.checkAccount(key, a) },
	owner:       func(a *account) uint32 { return a.policy },
	size:        (*account).size,
	attribution: func(a *account) attribution { return attributeToID(a.policy) },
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
	has:        func(p *policy.Policy) bool { return p.Kind == policy.FairShare },
	compatible: func(before, after *policy.Policy) bool { return !restartsWindows(before, after) },
}, func(a *account) clock.Millis { return a.expiresAt })

// preparePolicy returns an error if the windows of a fair share are not valid.
func (*fairEngine) preparePolicy(p *policyState) error {
	if p.Kind != policy.FairShare {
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

// locate implements counter.
func (e *fairEngine) locate(p *policyState, key []byte) cow.Location {
	return cow.Locate(e.accounts, e.m.tableKey(p.statesID, key))
}

// expect implements counter.
func (e *fairEngine) expect(at cow.Location) { cow.Expect(e.accounts, at) }

// prefetch implements counter.
func (e *fairEngine) prefetch() { cow.Prefetch(e.accounts) }

// allocatorOf returns the allocator of a fair share, and creates it if necessary.
func (e *fairEngine) allocatorOf(p *policyState) *fair.Allocator {
	x := e.allocators[p.statesID]
	if x == nil {
		x = new(fair.Allocator)
		e.allocators[p.statesID] = x
	}
	return x
}

// allocatorForRead is like allocatorOf, but stores no new allocator, so it may run concurrently with itself.
func (e *fairEngine) allocatorForRead(p *policyState) *fair.Allocator {
	if x := e.allocators[p.statesID]; x != nil {
		return x
	}
	return new(fair.Allocator)
}

// rebuildAllocators rebuilds all allocators, and the expiry times of the accounts, from the
// accounts table.
func (e *fairEngine) rebuildAllocators() {
	clear(e.allocators)
	clear(e.recovered)
	if e.accounts.Len() == 0 {
		return
	}
	cow.EditAll(e.accounts, func(a *account) {
		if p := e.m.owner(a.policy); p != nil {
			x := e.allocatorOf(p)
			x.Load(&a.Account)
			e.countRecovered(a, 1)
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

// hasRecord implements counter.
func (e *fairEngine) hasRecord(p *policyState, key []byte) bool { return e.accountOf(p, key) != nil }

// test implements counter. Outside ModeTest, it creates the tenant's account and makes the tenant active in the window,
// unless the tenant is blocked.
func (e *fairEngine) test(x *part, now clock.Millis) {
	p := x.policy
	x.hasLeases = p.hasUnspentLeases() // The tenants share one budget.
	a := e.accountOf(p, x.key)
	if a == nil && !e.m.hasRoomAfter(p, x.key, 0) {
		x.Decision, x.record = p.decideWithoutAccount(escrow.Credits(x.need), now), needsRecord
		return
	}
	var r fair.Result
	if x.isTest() || x.isBlocked() {
		var tenant fair.Account
		if a != nil {
			tenant = a.Account
		}
		r = e.allocatorForRead(p).Preview(tenant, p.fairRequest(x.limit.weight(), escrow.Credits(x.need), now))
	} else {
		r = e.take(x, x.need, true)
	}
	x.Decision = strategy.Decision{Allowed: r.Allowed, ResetAt: int64(p.Cadence.At(now).End), RetryAfter: int64(r.RetryAfter)}
	e.describeShare(x, r, now)
	if !r.Allowed {
		e.explainDenial(x, now)
	}
}

// take asks the allocator for credits on behalf of a part's tenant, and spends them if they are allowed and dryRun is
// false. There must be room for the tenant's account.
func (e *fairEngine) take(x *part, credits int64, dryRun bool) fair.Result {
	p := x.policy
	a, allocator := e.openAccount(p, &x.resolvedKey), e.allocatorOf(p)
	e.request = p.fairRequest(x.limit.activeWeight(), escrow.Credits(credits), e.m.now)
	e.request.DryRun = dryRun
	r := allocator.Take(&a.Account, &e.request)
	e.updateExpiry(p, x.at, a, allocator)
	if !dryRun && !r.Allowed && !r.Exhausted {
		p.Counters.refusedForOthers++
	}
	return r
}

// describeShare sets the limit and the remaining credits in a part's decision, given the allocator's result.
func (e *fairEngine) describeShare(x *part, r fair.Result, now clock.Millis) {
	x.Limit, x.Remaining = int64(r.Allowance), int64(r.Left)
	if x.policy.hasUnspentLeases() {
		if b := e.leasingBudgetAt(x.policy, x.key, now); b != nil {
			x.Remaining += int64(b.Unspent())
		}
	}
}

// count implements counter. A window counts at most twice the policy's limit. A tenant without room for its account takes
// nothing from the budget of the others.
func (e *fairEngine) count(x *part) {
	p, cost := x.policy, escrow.Credits(x.cost)
	if x.room == overflows {
		x.Remaining = max(0, x.Remaining-x.cost)
		return
	}
	mayCrossLimit := x.Allowed && x.need-x.ahead < x.cost
	crossesLimit := mayCrossLimit && !x.isBlocked() && !e.take(x, x.cost, true).Allowed
	if !x.isBlocked() && !crossesLimit { // The allocator counts a cost that it refuses as a denial.
		if r := e.take(x, x.cost, false); r.Allowed {
			e.describeShare(x, r, e.m.now)
			e.recallEarly(p, cost)
			return
		}
	}
	a, allocator := e.openAccount(p, &x.resolvedKey), e.allocatorOf(p)
	allocator.Overdraw(&a.Account, new(p.fairRequest(x.limit.activeWeight(), cost, e.m.now)))
	e.updateExpiry(p, x.at, a, allocator)
	x.Remaining = max(0, x.Remaining-x.cost)
	if !x.isBlocked() && p.hasUnspentLeases() { // Holders must stop admitting requests.
		next := part{partRequest: partRequest{policy: p, resolvedKey: x.resolvedKey}, partTest: partTest{need: 1}}
		e.test(&next, e.m.now)
		e.recall(&next)
	}
}

// noteDenial implements counter. The allocator counts the denials of each tenant.
func (e *fairEngine) noteDenial(x *part) {
	if x.room == overflows {
		return
	}
	p := x.policy
	e.request = p.fairRequest(x.limit.weight(), escrow.Credits(x.need-x.ahead), e.m.now)
	if r := e.allocatorOf(p).Refuse(&e.openAccount(p, &x.resolvedKey).Account, &e.request); !r.Exhausted {
		p.Counters.refusedForOthers++
	}
}

// decideWithoutAccount returns the decision at now for a tenant that needs the given credits, and for whose account there is
// no room.
func (p *policyState) decideWithoutAccount(need escrow.Credits, now clock.Millis) strategy.Decision {
	d := strategy.Decision{Allowed: need <= p.Limit, Limit: int64(p.Limit), ResetAt: int64(p.Cadence.At(now).End)}
	if d.Allowed {
		d.Remaining = d.Limit
	} else {
		d.RetryAfter = d.ResetAt - int64(now)
		d.MarkTooLarge()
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
		Limit:   p.Limit,
		Weight:  weight,
		Cost:    cost,
	}
}

// updateExpiry recomputes when an account may be removed, and records that time in the table for
// the sweep.
func (e *fairEngine) updateExpiry(p *policyState, at cow.Location, a *account, x *fair.Allocator) {
	a.expiresAt = p.windowStart(x.ExpiryWindow(&a.Account))
	cow.NoteExpiry(e.accounts, at, a.expiresAt)
}

// accountOf returns the account of a tenant for reading, or nil. It may run concurrently with itself.
func (e *fairEngine) accountOf(p *policyState, tenant []byte) *account {
	return cow.Get(e.accounts, appendTableKey(make([]byte, 0, 128), p.statesID, tenant))
}

// editAccount is like openAccount, but sets k.at, and fails with ErrExhausted if there is no room for the account.
func (e *fairEngine) editAccount(p *policyState, k *resolvedKey) (*account, error) {
	k.at = e.locate(p, k.key)
	if e.accountOf(p, k.key) == nil {
		if err := e.m.checkKeyCapacityAfter(p, k.key, 0); err != nil {
			e.m.newKeys++
			return nil, err
		}
	}
	return e.openAccount(p, k), nil
}

// openAccount returns the account of a tenant for writing, and creates it if necessary. k.at must be set.
func (e *fairEngine) openAccount(p *policyState, k *resolvedKey) *account {
	key := e.m.tableKey(p.statesID, k.key)
	if a := cow.EditAt(e.accounts, k.at, key); a != nil {
		return a
	}
	e.m.newKeys++
	p.Counters.states++
	return cow.PutAt(e.accounts, k.at, key, &account{policy: p.statesID}, 0)
}

// expectNamedTenants opens an account for each tenant that the policy lists by name, as if the
// tenant had been active in the previous window. The allocator then holds back the tenant's fair share
// before its first request. It skips wildcards, tenants that already have an account, and tenants
// beyond the maximum number of keys. It does nothing unless p is a fair share of this cluster that
// is not deleted.
func (e *fairEngine) expectNamedTenants(p *policyState) {
	if p.Kind != policy.FairShare || p.deleted || p.inherited {
		return
	}
	for pattern := range p.Patterns.All() {
		name, isExact := policy.ExactKey(pattern)
		tenant := []byte(escrow.KeyOf(name))
		if !isExact || e.accountOf(p, tenant) != nil {
			continue
		}
		k := e.m.plainKey(p, tenant)
		a, err := e.editAccount(p, k)
		if err != nil {
			return
		}
		x := e.allocatorOf(p)
		x.Expect(&a.Account, p.windowNumber(p.Cadence.At(e.m.now).End), k.limit.activeWeight())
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
	for _, a := range cow.Sorted(e.accounts) {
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
		if !p.isLive() || p.Kind != policy.FairShare {
			continue
		}
		if b.isRevoked() || e.m.now >= b.Window().End || p.windowIsStale(b, e.m.now) {
			continue
		}
		if a := cow.Get(e.accounts, e.m.tableKey(p.statesID, []byte(key[4:]))); a == nil || a.Credits+a.Forgiven < b.Outstanding() {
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
