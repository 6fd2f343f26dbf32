package real

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Borrowing: tenants of one budget check for units, and an edge leases and returns some for each. Each
// client is a tenant. An exchange is answered at once: what may become of messages, and until when
// credits may be spent, is the business of leases.
var tenantLeasing = engine{
	name: "tenant-leases",
	kinds: []kind{
		{"check as a tenant", "% checks 1"},
		{"lease for a tenant", "the edge leases 1 for %"},
		{"return of a tenant", "the edge returns 1 of %"},
	},
	newState: func(s *state) engineState {
		return &tenantLeases{plain: plain{s}, tenants: make([]leasingTenant, s.w.Clients)}
	},
	rules: tenantLeaseRules,
}

const (
	checkAs = firstOwn + iota
	leaseFor
	returnOf
)

type tenantLeases struct {
	plain
	tenants []leasingTenant
	edge    bool // it has a session

	// The world's own account of the window until end, by the responses alone.
	checked int
	most    int // highest limit under which something was asked for
	end     clock.Millis
}

// A leasingTenant is a tenant for which an edge leases.
type leasingTenant struct {
	exists bool // its account
	fair.Account

	open   bool // its ledger
	window escrow.Window
	known  bool // the edge, there
	escrow.Allotment

	// The world's own account: what the edge holds, and the end of the window of which that is.
	has int
	of  clock.Millis
}

func (r *tenantLeases) begin() {}

func (r *tenantLeases) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Kind, p.Strategy = policy.FairShare, policy.FixedWindow
	return p
}

func (r *tenantLeases) serialize(f *codec) {
	f.bits(&r.edge)
	nums(f, &r.checked, &r.most)
	f.instant(&r.end)
}

func (r *tenantLeases) serializeStored(f *codec, i int) {
	t := &r.tenants[i]
	f.bits(&t.exists, &t.open, &t.known)
	num(f, &t.Window)
	num(f, &t.Weight)
	nums(f, &t.Credits, &t.Share, &t.Debt, &t.NextDebt, &t.Granted, &t.Returned)
	length := t.window.End - t.window.Start
	f.instant(&t.window.Start)
	num(f, &length)
	t.window.End = t.window.Start + length
}

func (r *tenantLeases) serializeClient(f *codec, i int) {
	t := &r.tenants[i]
	r.serializeStored(f, i)
	num(f, &t.has)
	f.instant(&t.of)
}

func (r *tenantLeases) actions(dst []model.Action) []model.Action {
	if !r.canFinishBatch() {
		return dst
	}
	for i := range r.tenants {
		dst = append(dst, by(checkAs, i), by(leaseFor, i))
		if t := &r.tenants[i]; t.open && t.Granted > t.Returned && t.Returned == 0 { // once in a window, or totals would grow for ever
			dst = append(dst, by(returnOf, i))
		}
	}
	return dst
}

func (r *tenantLeases) do(kind uint8, c choice) error {
	t, key := &r.tenants[c.process], tenantKeys[c.process]
	if kind == checkAs {
		res, err := r.propose(fsm.NewCheck(policyName, 1, key))
		if err == nil {
			err = res.Err
		}
		if err != nil {
			return fmt.Errorf("Check: %w", err)
		}
		r.roll()
		if res.Decisions[0].Allowed {
			r.checked++
		}
		return r.within()
	}
	a := fsm.LeaseRequest{Policy: policyName, Key: key}
	if t.known {
		a.Window, a.Returned = t.window.Start, t.Returned
	}
	if kind == returnOf {
		a.Returned++
	} else {
		a.Need, a.Want = t.Granted+1, t.Granted+1
	}
	res, err := r.propose(&fsm.Exchange{EdgeID: edgeIDs[0], Incarnation: 1, Seq: 1, Leases: []fsm.LeaseRequest{a}})
	if err == nil {
		err = res.Err
	}
	if err == nil {
		err = res.Leases[0].Err
	}
	if err != nil {
		return fmt.Errorf("an honest ask: %w", err)
	}
	r.roll()
	ans := &res.Leases[0]
	if ans.Window.Start > a.Window {
		a.Returned = 0
	}
	t.has, t.of = int(ans.Granted-a.Returned), r.endOf(ans.Window.Start)
	if r.w.Rule == ReturnsTwice && kind == returnOf && t.Credits > 0 {
		t.Credits--
	}
	return r.within()
}

// endOf returns the end of the window that contains an instant.
func (r *tenantLeases) endOf(at clock.Millis) clock.Millis { return at - at%r.w.Length + r.w.Length }

// roll begins the world's account of the window that runs.
func (r *tenantLeases) roll() {
	if r.now >= r.end {
		r.checked, r.most, r.end = 0, 0, r.endOf(r.now)
	}
	r.most = max(r.most, r.state.policy.limit)
}

// within reports if checks took and the edge holds more than the limit, for all tenants together.
func (r *tenantLeases) within() error {
	out := r.checked
	for i := range r.tenants {
		if t := &r.tenants[i]; t.of == r.end {
			out += t.has
		}
	}
	if out > r.most {
		return fmt.Errorf("G1: %d are out for all tenants before %d with limit %d", out, r.rel(r.end), r.most)
	}
	return nil
}

func (r *tenantLeases) applied(*entry) error { return nil }

func (r *tenantLeases) sweepable() bool {
	for i := range r.tenants {
		if t := &r.tenants[i]; t.exists || t.open {
			return true
		}
	}
	return false
}

func (r *tenantLeases) check() error { return nil }

func (r *tenantLeases) counts() counts {
	n := counts{admitted: r.checked}
	for i := range r.tenants {
		n.out += int(r.tenants[i].Granted - r.tenants[i].Returned)
		n.holders += order(r.tenants[i].known)
	}
	return n
}

func (r *tenantLeases) show(img *fsm.Image) {
	img.Policies[0].StatesID = partID
	img.Edges = sized(img.Edges, 1)
	img.Edges[0] = fsm.EdgeImage{ID: edgeIDs[0]}
	if r.edge {
		img.Edges[0] = fsm.EdgeImage{ID: edgeIDs[0], Exists: true, Incarnation: 1, Holder: 1, Seq: 1, LastSeenAt: r.now}
	}
	img.Accounts, img.Budgets = sized(img.Accounts, len(r.tenants)), sized(img.Budgets, len(r.tenants))
	for i := range r.tenants {
		t, b := &r.tenants[i], &img.Budgets[i]
		img.Accounts[i] = fsm.AccountImage{StatesID: partID, Key: tenantKeys[i], Exists: t.exists, Account: t.Account}
		*b = fsm.BudgetImage{BudgetState: fsm.BudgetState{Key: tenantKeys[i], Holders: b.Holders[:0]}, PolicyID: policyID}
		if !t.open {
			continue
		}
		out := t.Granted - t.Returned // the capacity is recreated with each ask
		b.Exists, b.Policy, b.Window, b.Capacity, b.Peak = true, policyName, t.window, out, out
		b.MaxLeaseTTL = escrow.Cadence{Kind: escrow.Fixed, Period: r.state.policy.length}.MaxLeaseTTL(r.w.MaxLeaseTTL)
		if t.known {
			b.Holders = append(b.Holders, fsm.HolderState{Holder: 1, Allotment: t.Allotment})
		}
	}
}

func (r *tenantLeases) take(img *fsm.Image) error {
	r.edge = img.Edges[0].Exists
	for i := range r.tenants {
		t, a, b := &r.tenants[i], &img.Accounts[i], &img.Budgets[i]
		t.exists, t.Account = a.Exists, a.Account
		t.open, t.known, t.Allotment = b.Exists, b.Exists && len(b.Holders) > 0, escrow.Allotment{}
		t.window = (escrow.Window{})
		if t.open {
			t.window = b.Window
		}
		if t.known {
			t.Allotment = b.Holders[0].Allotment
		}
	}
	return nil
}

// normalise: how often a tenant was refused and what edges expect is only told. Of a window that
// is over it matters who was there, and what is owed from it.
func (r *tenantLeases) normalise() {
	if r.now >= r.end {
		r.checked, r.most, r.end = 0, 0, 0
	}
	for i := range r.tenants {
		t := &r.tenants[i]
		t.Refused, t.Exhausted, t.Demand = 0, 0, fair.Demand{}
		if clock.Millis(t.Account.Window)*r.w.Length <= r.now {
			t.Credits, t.Debt = 0, 0
			if t.NextDebt == 0 {
				t.Share = 0
			}
		}
		if t.of != r.end || r.end == 0 {
			t.has, t.of = 0, 0
		}
	}
}

func (r *tenantLeases) describe(b *strings.Builder) {
	if r.checked > 0 {
		fmt.Fprintf(b, " checked=%d", r.checked)
	}
}

func (r *tenantLeases) describeClient(b *strings.Builder, i int) {
	if t := &r.tenants[i]; t.exists {
		fmt.Fprintf(b, " %d in window %d", t.Credits, t.Account.Window)
		if t.open {
			fmt.Fprintf(b, ", the edge %d-%d of %s", t.Granted, t.Returned, r.span(t.window))
		}
	}
}

// ReturnsTwice: what an edge returns of a tenant's fair share comes back twice.
const ReturnsTwice Rule = "share-returned-twice"

func tenantLeaseRules() []Refutation {
	return []Refutation{
		refuted("tenant-leases", ReturnsTwice, 5, "G1: 3 are out", func(w *World) { w.Limit = 2 }),
	}
}
