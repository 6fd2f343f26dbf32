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

// A borrower is a tenant of a Fair policy of which an edge asks for credits. Its ledger gives
// out what the tenant has of the pot, and what it may have more. So it has what it lent, and
// the tenant's account that and what checks took.
type borrower struct {
	*account
	at   cow.Location
	pot  *fair.Pot
	ask  fair.Ask
	room escrow.Credits // how much more the tenant may have; negative if the limit was lowered
}

// borrower has a tenant ask for credits to lend.
func (m *Machine) borrower(p *policyState, tenant []byte, need escrow.Credits) (*borrower, error) {
	k := keyAt{key: tenant, at: m.accounts.Locate(m.budgetKey(p.states, tenant))}
	a, err := m.accountOf(p, &k)
	if err != nil {
		return nil, err
	}
	t := &borrower{account: a, at: k.at, pot: m.potOf(p).(*fair.Pot), ask: p.ask(tenant, max(1, need), m.now)}
	t.room = t.pot.Room(&a.Account, &t.ask)
	return t, nil
}

// tenantSource gives out what a tenant may have of a shared budget.
var tenantSource = source{(*Machine).tenantSupply, (*Machine).lendOfTenant, (*Machine).overspent}

// tenantSupply has the whole limit as its capacity. lendOfTenant lowers that, since only an acceptable ask
// may make a tenant active.
func (m *Machine) tenantSupply(a *askAt) (*budget, error) {
	b, err := m.limitSupply(a)
	a.from.calledIn = a.from.calledIn || a.from.live && a.under.left(b, m.now)
	return b, err
}

func (m *Machine) lendOfTenant(a *askAt, b *budget, ans *Answer) {
	if a.want == 0 && !a.from.live { // an ask for nothing makes no tenant active
		m.answerNothing(ans, a.under, &a.from, a.from.capacity)
		return
	}
	if !m.mayLend(a, b, ans) {
		return
	}
	t, err := m.borrower(a.under, a.key, a.need-a.have.Granted)
	if ans.Err = err; err != nil {
		return
	}
	b = m.opened(a, b)
	before := b.Out()
	a.from.capacity = before + max(0, t.room)
	granted, retry := m.grant(a, b), clock.Millis(0)
	moved := b.Out() - before
	if bug.Planted(bug.ReturnTwice) {
		moved = max(moved-max(0, a.returned-a.have.Returned), -t.Out)
	}
	t.pot.Move(&t.Account, moved)
	o := b.Outlook()
	t.pot.Foresee(&t.Account, fair.Demand{Expect: o.Demand, Edges: int32(o.Holders)})
	if granted < a.need {
		r := t.pot.Refuse(&t.Account, &t.ask)
		if retry = r.Retry; !r.Spent {
			a.under.Counters.forOthers++
		}
	}
	m.keepUntil(a.under, t.at, t.account, t.pot)
	m.answerGrant(a, b, granted, retry, ans)
	t.tell(ans)
}

// tell tells an edge about the whole budget: it is the one that is scarce or not. What is left
// of it is nothing to a tenant that may not have more now.
func (t *borrower) tell(ans *Answer) {
	if ans.Left > 0 {
		ans.Left = max(0, t.ask.Limit-t.pot.Out(t.ask.Window))
	}
	if t.room < 0 { // the limit was lowered
		ans.TTL = 0
	}
	d := t.pot.Outlook()
	ans.Outlook.Demand, ans.Outlook.Holders = d.Expect, int64(d.Edges)
	ans.Part = max(1, t.Out, t.Share)
	ans.Headroom = min(ans.Part-t.Out, ans.Left)
}

// left reports whether the pot has left the window of a tenant's ledger behind: the clock has
// stepped, or the policy was of another kind and gave credits away in it. What was lent or given
// of it may still be used, and no more is lent.
func (p *policyState) left(b *budget, now clock.Millis) bool {
	return p.Kind == policy.Fair && (b.Given() > 0 || p.Cadence.At(b.Window().Start).End != p.Cadence.At(now).End)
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

// showShared shows the budget of a Fair policy as one.
func (m *Machine) showShared(p *policyState, s *PolicyStatus) {
	c := &s.Counters
	unspent := c.LiveOut - c.LiveUsed // what edges hold
	c.LiveKeys, c.LiveCapacity, c.LiveOut = p.Counters.states, 0, 0
	if x := m.pots[p.states]; x != nil {
		q := p.ask(nil, 1, m.now)
		c.LiveCapacity, c.LiveOut, s.HeldBack = p.Limit, x.Out(q.Window), x.HeldBack(&q)
	}
	c.LiveUsed = max(0, c.LiveOut-unspent)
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

// A TenantState is what one tenant has of the budget of a Fair policy.
type TenantState struct {
	Policy, Tenant string // Policy is "" if it is gone
	fair.Account
}

// Tenants calls f for each tenant that is remembered, in the order of the snapshot, until f
// returns false.
func (v *View) Tenants(f func(TenantState) bool) {
	names := v.policyNames()
	for k, a := range v.accounts.Sorted() {
		if !f(TenantState{names[a.policy], k[4:], a.Plain()}) {
			return
		}
	}
}

// An AccountImage is the account of the tenant Key of the policy whose accounts have the id
// States.
type AccountImage struct {
	States uint32
	Key    string
	Exists bool
	fair.Account
}

func (img *AccountImage) key(m *Machine) []byte { return m.budgetKey(img.States, []byte(img.Key)) }
func (img *AccountImage) exists() bool          { return img.Exists }

func (img *AccountImage) load(_ *Machine, a *account) error {
	*a = account{Account: img.Account, policy: img.States}
	return nil
}

func (img *AccountImage) save(_ *Machine, a *account) error {
	if img.Exists, img.Account = a != nil, (fair.Account{}); a != nil {
		img.Account = a.Plain()
	}
	return nil
}
