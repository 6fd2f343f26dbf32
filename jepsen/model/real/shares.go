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

// Shares: tenants of equal weight check for units of one budget. Each client is a tenant,
// which may ask at any time.
var sharesOfOne = engine{
	name:     "shares",
	kinds:    []kind{{"check as a tenant", "% checks 1"}},
	newState: func(s *state) engineState { return &shares{plain: plain{s}, tenants: make([]tenant, s.w.Clients)} },
	rules:    sharesRules,
}

const demand = firstOwn

type shares struct {
	plain
	tenants []tenant

	// The world's own account of the window until end.
	admitted    int
	least, most int // limits under which something was asked for
	end         clock.Millis
}

type tenant struct {
	exists bool // its account
	fair.Account

	// The world's own account.
	asked    clock.Millis // end of the window in which it asked last
	returned bool         // it had asked in the window before that one, too
	has      int          // of that window
}

var tenantKeys = [maxProcesses]string{"tenant-a", "tenant-b", "tenant-c", "tenant-d", "tenant-e", "tenant-f"}

func (r *shares) begin() {}

func (r *shares) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Kind, p.Strategy = policy.FairShare, policy.FixedWindow
	return p
}

func (r *shares) serialize(f *codec) {
	nums(f, &r.admitted, &r.least, &r.most)
	f.instant(&r.end)
}

func (r *shares) serializeStored(f *codec, i int) {
	t := &r.tenants[i]
	f.bits(&t.exists)
	num(f, &t.Window)
	num(f, &t.Weight)
	nums(f, &t.Credits, &t.Share, &t.Debt, &t.NextDebt)
}

func (r *shares) serializeClient(f *codec, i int) {
	t := &r.tenants[i]
	r.serializeStored(f, i)
	f.instant(&t.asked)
	f.bits(&t.returned)
	num(f, &t.has)
}

func (r *shares) actions(dst []model.Action) []model.Action {
	if r.canFinishBatch() {
		for i := range r.tenants {
			dst = append(dst, by(demand, i))
		}
	}
	return dst
}

func (r *shares) do(_ uint8, c choice) error {
	res, err := r.propose(fsm.NewCheck(policyName, 1, tenantKeys[c.process:c.process+1]...))
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	r.roll()
	t := &r.tenants[c.process]
	if t.asked != r.end {
		t.returned, t.asked, t.has = t.asked == r.end-r.w.Length, r.end, 0
	}
	if !res.Decisions[0].Allowed {
		return r.denied(t)
	}
	r.admitted++
	t.has++
	if r.admitted > r.most {
		return fmt.Errorf("G1: %d admitted before %d with limit %d", r.admitted, r.rel(r.end), r.most)
	}
	return nil
}

// roll begins the world's account of the window that runs.
func (r *shares) roll() {
	if limit := r.state.policy.limit; r.now >= r.end {
		r.end = r.now - r.now%r.w.Length + r.w.Length
		r.admitted, r.least, r.most = 0, limit, limit
	} else {
		r.least, r.most = min(r.least, limit), max(r.most, limit)
	}
}

// denied reports a tenant that does not get its part for the rest of the window, although it
// was there in the window before. It may miss a unit, by rounding. A limit that was
// changed meanwhile promises nothing.
func (r *shares) denied(t *tenant) error {
	rest := int(r.end - r.now)
	part := r.least * rest / (len(r.tenants) * int(r.w.Length))
	if t.returned && r.least == r.most && t.has < part-1 {
		return fmt.Errorf("G5: a tenant is denied with %d of %d", t.has, part)
	}
	return nil
}

func (r *shares) applied(*entry) error { return nil }

func (r *shares) sweepable() bool {
	for i := range r.tenants {
		if r.tenants[i].exists {
			return true
		}
	}
	return false
}

func (r *shares) check() error { return nil }

func (r *shares) counts() counts {
	n := counts{admitted: r.admitted}
	for i := range r.tenants {
		if t := &r.tenants[i]; t.exists {
			n.holders++
			n.out = max(n.out, int(t.Credits))
		}
	}
	return n
}

func (r *shares) show(img *fsm.Image) {
	img.Policies[0].StatesID = partID
	img.Accounts = sized(img.Accounts, len(r.tenants))
	number := int64(r.now/r.w.Length) + 1
	for i := range r.tenants {
		t := &r.tenants[i]
		exists := t.exists
		switch r.w.Rule {
		case ForgetTenants:
			exists = exists && t.Window == number
		case EvictTenants:
			exists = exists && t.Window == number && t.Credits < 2
		}
		img.Accounts[i] = fsm.AccountImage{StatesID: partID, Key: tenantKeys[i], Exists: exists, Account: t.Account}
	}
}

func (r *shares) take(img *fsm.Image) error {
	for i := range r.tenants {
		a := &img.Accounts[i]
		r.tenants[i].exists, r.tenants[i].Account = a.Exists, a.Account
	}
	return nil
}

// normalise: how often a tenant was refused is only told. Of a window that is over it matters
// who was there, and what is owed from it.
func (r *shares) normalise() {
	over := r.now >= r.end
	if over {
		r.admitted, r.least, r.most, r.end = 0, 0, 0, 0
	}
	for i := range r.tenants {
		t := &r.tenants[i]
		t.Refused, t.Exhausted = 0, 0
		if clock.Millis(t.Window)*r.w.Length <= r.now {
			t.Credits, t.Debt = 0, 0
			if t.NextDebt == 0 {
				t.Share = 0
			}
		}
		if t.asked <= r.now {
			t.returned, t.has = false, 0
		}
		if t.asked <= r.now-r.w.Length {
			t.asked = 0
		}
	}
}

func (r *shares) describe(b *strings.Builder) {
	if r.admitted > 0 {
		fmt.Fprintf(b, " admitted=%d", r.admitted)
	}
}

func (r *shares) describeClient(b *strings.Builder, i int) {
	if t := &r.tenants[i]; t.exists {
		fmt.Fprintf(b, " %d in window %d", t.Credits, t.Window)
		if t.Debt+t.NextDebt > escrow.Credits(0) {
			fmt.Fprintf(b, ", owes %d, then %d", t.Debt, t.NextDebt)
		}
	}
}

// Rules of shares.
const (
	// ForgetTenants makes the owner expect none of the tenants that were active in the previous window.
	ForgetTenants Rule = "share-unexpected"
	// EvictTenants makes the owner forget the usage of a tenant that it evicts to make room for others.
	EvictTenants Rule = "share-evicted"
)

func sharesRules() []Refutation {
	return []Refutation{
		refuted("shares", ForgetTenants, 8, "G5: a tenant is denied", func(w *World) { w.Limit = 4 }),
		refuted("shares", EvictTenants, 4, "G1: 4 admitted", func(w *World) { w.Limit = 3 }),
	}
}
