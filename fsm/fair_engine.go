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
	"github.com/tkcoord/tkcoord/internal/bug"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// An account is what one tenant has of the budget of a Fair policy.
type account struct {
	fair.Account
	policy uint32       // id of the policy's states
	until  clock.Millis // when it does not matter any more; made from the others
}

// A pot shares the budget of one Fair policy among its accounts, from which it is made: a
// fair.Pot or a fair.Reference.
type pot interface {
	Take(*fair.Account, *fair.Ask) fair.Answer
	Overdraw(*fair.Account, *fair.Ask)
	Until(*fair.Account) int64
	Load(*fair.Account)
	Leave(*fair.Account)
	Out(window int64) escrow.Credits
	HeldBack(*fair.Ask) escrow.Credits
	Check(iter.Seq[*fair.Account]) error
}

// fairEngine counts what tenants have of the budgets that they share.
var fairEngine = func() records[account] {
	e := statesOf(records[account]{
		name: "account", record: recordAccount, shards: budgetShards,
		table: func(s *state) **cow.Table[account] { return &s.accounts },
		append: func(b []byte, key string, a *account) []byte {
			b = appendString(b, key)
			for _, n := range [...]int64{a.Window, int64(a.Weight), int64(a.Out), int64(a.Share), int64(a.Debt), int64(a.Owed), int64(a.Refused), int64(a.Spent), int64(a.Expect), int64(a.Edges)} {
				b = binary.AppendUvarint(b, uint64(n))
			}
			return b
		},
		read: func(l *loader, r *reader) ([]byte, *account) {
			key, id := l.idKey(r)
			return key, &account{policy: id, Account: fair.Account{
				Window: int64(r.millis()), Weight: fair.Weight(r.count(uint64(fair.MaxWeight))),
				Out: r.credits(), Share: r.credits(), Debt: r.credits(), Owed: r.credits(),
				Refused: uint32(r.count(math.MaxUint32)), Spent: uint32(r.count(math.MaxUint32)),
				Demand: fair.Demand{Expect: escrow.Credits(r.count(uint64(fair.MostExpected))), Edges: int32(r.count(math.MaxInt32))},
			}}
		},
		valid: (*Machine).checkAccount,
		owner: func(a *account) uint32 { return a.policy },
		gone: func(m *Machine, a *account) {
			if x := m.pots[a.policy]; x != nil {
				x.Leave(&a.Account)
			}
		},
		image: images[account](func(img *Image) []AccountImage { return img.Accounts }),
		hooks: hooks{check: (*Machine).checkPots, remake: (*Machine).makePots, prepare: func(p *policyState) error {
			if p.scale = nil; p.Kind != policy.Fair {
				return nil
			}
			p.scale = p.Sharing.Weights.Scale()
			return p.checkWindows()
		}, enact: func(m *Machine, p *policyState, _ *policy.Policy) {
			m.expectNamed(p)
			for id := range m.pots { // any order: each is kept or not by itself
				if m.names[id] == "" {
					delete(m.pots, id)
				}
			}
		}},
	}, stateRule{
		has:  func(p *policy.Policy) bool { return p.Kind == policy.Fair },
		same: func(before, after *policy.Policy) bool { return !restarts(before, after) },
	}, func(a *account) clock.Millis { return a.until })
	return e
}()

// potOf returns the pot of a Fair policy.
func (m *Machine) potOf(p *policyState) pot {
	x := m.pots[p.states]
	if x == nil {
		if x = new(fair.Pot); p.Sharing.Reference {
			x = new(fair.Reference)
		}
		m.pots[p.states] = x
	}
	return x
}

// makePots makes all pots from their accounts.
func (m *Machine) makePots() {
	clear(m.pots)
	if m.accounts.Len() == 0 {
		return
	}
	m.accounts.EditAll(func(a *account) {
		if p := m.owner(a.policy); p != nil {
			x := m.potOf(p)
			x.Load(&a.Account)
			a.until = p.startOf(x.Until(&a.Account))
		}
	})
}

// windowNumber returns the number of the window that ends at an instant, as fair.Ask has it.
func (p *policyState) windowNumber(end clock.Millis) int64 { return int64(end / p.Cadence.Period) }

// startOf returns when the window with a number begins.
func (p *policyState) startOf(number int64) clock.Millis {
	return min(clock.MaxInstant, clock.Millis(number-1)*p.Cadence.Period)
}

// share spends a cost on a tenant of a Fair policy. With dry it only says whether it could.
func (m *Machine) share(p *policyState, k *keyAt, cost escrow.Credits, dry bool) (strategy.Decision, error) {
	if p.sealed(nil, m.now) {
		return strategy.Decision{Limit: int64(p.Limit), ResetAt: int64(p.since), RetryAfter: int64(p.since - m.now)}, nil
	}
	a, err := m.accountOf(p, k)
	if err != nil {
		return strategy.Decision{}, err
	}
	x := m.potOf(p)
	q := &m.work.share
	*q = p.ask(k.key, cost, m.now)
	q.Dry = dry
	r := x.Take(&a.Account, q)
	m.keepUntil(p, k.at, a, x)
	switch {
	case dry:
	case r.Allowed:
		p.Counters.spent(cost, 0)
	case !r.Spent:
		p.Counters.forOthers++
	}
	return strategy.Decision{Allowed: r.Allowed, Limit: int64(r.Ceiling), Remaining: int64(r.Left), ResetAt: int64(m.now + q.Length - q.Passed), RetryAfter: int64(r.Retry)}, nil
}

// ask returns what a tenant asks for now.
func (p *policyState) ask(tenant []byte, cost escrow.Credits, now clock.Millis) fair.Ask {
	w := p.Cadence.At(now)
	return fair.Ask{Window: p.windowNumber(w.End), Passed: now - w.Start, Length: w.End - w.Start, Limit: p.Limit, Weight: p.scale.Of(tenant), Cost: cost}
}

// keepUntil notes when an account may be forgotten.
func (m *Machine) keepUntil(p *policyState, at cow.Location, a *account, x pot) {
	a.until = p.startOf(x.Until(&a.Account))
	if bug.Planted(bug.TenantSwept) {
		a.until = p.startOf(a.Window + 1)
	}
	m.accounts.NoteExpiry(at, a.until)
}

// accountOf returns the account of a tenant, for writing, which may be new.
func (m *Machine) accountOf(p *policyState, k *keyAt) (*account, error) {
	key := m.budgetKey(p.states, k.key)
	if a := m.accounts.EditAt(k.at, key); a != nil {
		return a, nil
	}
	if err := m.roomForKey(p); err != nil {
		return nil, err
	}
	p.Counters.states++
	return m.accounts.PutAt(k.at, key, &account{policy: p.states}, 0), nil
}

// expectNamed has the tenants that a policy names be expected before they first ask, as if
// they had asked in the window before. Those for which there is no room are not.
func (m *Machine) expectNamed(p *policyState) {
	if p.Kind != policy.Fair || p.deleted || p.inherited || p.Sharing.Reference {
		return
	}
	for name, weight := range p.Sharing.Weights.All() {
		key := m.budgetKey(p.states, []byte(name))
		if policy.IsPattern(name) || m.accounts.Get(key) != nil {
			continue
		}
		k := keyAt{key: []byte(name), at: m.accounts.Locate(key)}
		a, err := m.accountOf(p, &k)
		if err != nil {
			return
		}
		x := m.potOf(p).(*fair.Pot)
		x.Expect(&a.Account, p.windowNumber(p.Cadence.At(m.now).End), weight)
		m.keepUntil(p, k.at, a, x)
	}
}

func (m *Machine) checkAccount(key string, a *account) error {
	p := m.owner(a.policy)
	switch {
	case a.Weight < 1 || a.Window < 0:
		return fmt.Errorf("account %q has weight %d in window %d", key[4:], a.Weight, a.Window)
	case p != nil && p.startOf(a.Window) > m.now:
		return fmt.Errorf("account %q: window %d has not begun", key[4:], a.Window)
	}
	return nil
}

// checkPots checks that each pot is what its accounts make, and that no tenant has lent more
// than it has.
func (m *Machine) checkPots() error {
	if m.accounts.Len()+len(m.pots) == 0 {
		return nil
	}
	accounts := map[uint32][]*fair.Account{}
	for _, a := range m.accounts.Sorted() {
		if m.names[a.policy] != "" {
			accounts[a.policy] = append(accounts[a.policy], &a.Account)
		}
	}
	var errs []error
	for id := range accounts { // any order: it is an error for each
		if m.pots[id] == nil {
			errs = append(errs, fmt.Errorf("policy %q has accounts and no pot", m.names[id]))
		}
	}
	for key, b := range m.budgets.Sorted() {
		if p := m.owner(b.policy); p == nil || p.deleted || p.Kind != policy.Fair || b.longest == 0 || m.now >= b.Window().End || p.left(b, m.now) {
			continue
		} else if a := m.accounts.Get(m.budgetKey(p.states, []byte(key[4:]))); a == nil || a.Out < b.Out() {
			errs = append(errs, fmt.Errorf("tenant %q has lent %d and its account is %+v", key[4:], b.Out(), a))
		}
	}
	for id, x := range m.pots { // any order: it is an error for each
		if err := x.Check(slices.Values(accounts[id])); err != nil {
			errs = append(errs, fmt.Errorf("policy %q: %w", m.names[id], err))
		}
	}
	return errors.Join(errs...)
}

// consumeShare charges a tenant of a Fair policy.
func (m *Machine) consumeShare(p *policyState, tenant []byte, cost escrow.Credits) (strategy.Decision, error) {
	k := keyAt{key: tenant, at: m.spotOf(p, tenant)}
	d, err := m.share(p, &k, max(cost, 1), cost == 0)
	if err != nil || d.Allowed || cost == 0 || p.sealed(nil, m.now) {
		return d, err
	}
	a, err := m.accountOf(p, &k)
	if err != nil {
		return strategy.Decision{}, err
	}
	pot, ask := m.potOf(p), p.ask(tenant, cost, m.now)
	pot.Overdraw(&a.Account, &ask)
	m.keepUntil(p, k.at, a, pot)
	p.Counters.spent(cost, 0)
	return d, nil
}
