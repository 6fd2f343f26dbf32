package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Every policy of the model has a limit of 100. Only window, tokens and the window of several have windows that
// end during a test. The others give nothing back in that time, so that one model describes all of them.
const (
	modelLimit    = 100
	modelWindow   = 1000
	modelPolicies = `version: 2
policies:
  window: {strategy: fixedWindow, limit: 100, period: 1s}
  tokens: {limit: 100, period: 1s, overdraft: true}
  fair: {limit: 100, period: 1d, fairShare: true}
  gcra: {strategy: gcra, limit: 100, period: 8760h, burst: 100}
  bucket: {strategy: tokenBucket, burst: 100, limit: 0.000004, period: 1s}
  sliding: {strategy: slidingWindow, limit: 100, period: 8760h}
  log: {strategy: slidingWindowLog, limit: 100, period: 8760h}
  several: {strategy: fixedWindow, limit: 100, period: 1s, windows: {year: {strategy: gcra, limit: 100, period: 8760h, burst: 100}}}
`
)

var modelPolicyNames = []string{"window", "tokens", "fair", "gcra", "bucket", "sliding", "log", "several"}

func parsePolicyFile(t testing.TB, text string) []policy.Policy {
	t.Helper()
	file, err := policy.Parse("policies.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return file.Policies
}

// A modelCount is the count of the key "k" under one policy in one window.
type modelCount struct{ used, reserved, forgiven int64 }

type modelReservation struct {
	id        string
	parts     []Part
	counts    [][]*modelCount // for each part
	expiresAt clock.Millis
	state     reservationState
	// costs are the real costs, and charged is what the parts were charged in the end.
	costs, charged []int64
	// forgiven is nil before the expiry, and has what each count had forgiven by then.
	forgiven map[*modelCount]int64
}

// A reservationModel predicts the responses of a machine.
type reservationModel struct {
	*generator
	counts       map[string]*modelCount
	reservations []*modelReservation
	// hasExcess is true once a cost may have exceeded its estimate.
	hasExcess bool
}

// namesOfCounts returns the names of the policy and of its windows.
func namesOfCounts(name string) []string {
	if name == "several" {
		return []string{name, "several@year"}
	}
	return []string{name}
}

func (x *reservationModel) countOf(name string) *modelCount {
	if name == "window" || name == "tokens" || name == "several" {
		name = fmt.Sprint(name, x.now/modelWindow)
	}
	if x.counts[name] == nil {
		x.counts[name] = new(modelCount)
	}
	return x.counts[name]
}

func hasModelWindows(name string) bool {
	return slices.Contains([]string{"window", "tokens", "fair", "several"}, name)
}

func (x *reservationModel) end(r *modelReservation, state reservationState, costs []int64) {
	isLate := r.state == reservationExpired
	r.state, r.costs, r.charged = state, costs, r.estimates()
	for i, p := range r.parts {
		for n, c := range r.counts[i] {
			switch name, cost := namesOfCounts(p.Policy)[n], costs[i]; {
			case !p.Estimate || x.countOf(name) != c:
			case !isLate:
				c.reserved, c.used, r.charged[i] = c.reserved-p.Cost, c.used+cost, cost
			case hasModelWindows(name):
				cost = max(cost, min(p.Cost, cost+c.forgiven-r.forgiven[c]))
				c.used, r.charged[i] = c.used+cost-p.Cost, cost
			}
		}
	}
	if state == reservationExpired {
		r.forgiven = map[*modelCount]int64{}
		for _, c := range slices.Concat(r.counts...) {
			r.forgiven[c] = c.forgiven
		}
	}
}

func (r *modelReservation) estimates() (costs []int64) {
	for _, p := range r.parts {
		costs = append(costs, p.Cost)
	}
	return costs
}

func (x *reservationModel) reserve() {
	c := &Charge{Reservation: &ReservationTerms{TTL: pick[clock.Millis](x.generator, "ttl", 5000, 1, 300)}}
	sums, hasEstimate := map[string]int64{}, map[string]bool{}
	for range 1 + x.one("parts", 3) {
		p := Part{Policy: pick(x.generator, "policy", modelPolicyNames...), Key: "k", Cost: pick[int64](x.generator, "cost", 30, 1, 10, 33)}
		final := x.one("final", 4) == 3
		p.Estimate = !final
		c.Parts = append(c.Parts, p)
		sums[p.Policy], hasEstimate[p.Policy] = sums[p.Policy]+p.Cost, hasEstimate[p.Policy] || !final
	}
	c.Reservation.Tentative = x.one("tentative", 4) == 3
	res := one(x.t, x.m, x.now, c)
	if res.Err != nil {
		x.t.Fatalf("%+v: %v", c, res.Err)
	}
	r, allowed := &modelReservation{parts: c.Parts, expiresAt: x.now + c.Reservation.TTL}, true
	for i, p := range c.Parts {
		needed, want := sums[p.Policy], strategy.ReasonNone
		if p.Policy == "tokens" && !hasEstimate[p.Policy] {
			needed = 1
		}
		var counts []*modelCount
		for _, name := range namesOfCounts(p.Policy) {
			count := x.countOf(name)
			counts = append(counts, count)
			switch {
			case count.used+needed > modelLimit:
				want = strategy.ReasonLimit
			case count.used+count.reserved+needed > modelLimit && want == strategy.ReasonNone:
				want = strategy.ReasonReserved
			}
		}
		// A fair share does not know its debt, and the limit with the longest wait binds among windows.
		got := res.Decisions[i].Reason
		isApproximate := (p.Policy == "fair" || p.Policy == "several") && want == strategy.ReasonLimit && got == strategy.ReasonReserved
		if got != want && !isApproximate {
			x.t.Fatalf("part %d of %+v: %+v, want the reason %v for %+v", i, c.Parts, res.Decisions[i], want, *counts[0])
		}
		r.counts, allowed = append(r.counts, counts), allowed && want == strategy.ReasonNone
	}
	if allowed != (res.Reservation != nil) {
		x.t.Fatalf("%+v: reservation %+v, want one: %t", c, res.Reservation, allowed)
	}
	if !allowed {
		return
	}
	if c.Reservation.Tentative {
		resolve := &ResolveReservation{ID: res.Reservation.ID, Confirm: x.one("confirms", 2) == 1}
		one(x.t, x.m, x.now, resolve)
		if !resolve.Confirm {
			return
		}
	}
	r.id, x.reservations = res.Reservation.ID, append(x.reservations, r)
	for i, p := range c.Parts {
		for _, count := range r.counts[i] {
			if !p.Estimate {
				count.used += p.Cost
			} else {
				count.reserved += p.Cost
			}
		}
	}
}

func (x *reservationModel) settle() {
	if len(x.reservations) == 0 {
		return
	}
	r := x.reservations[len(x.reservations)-1-x.one("ago", min(4, len(x.reservations)))]
	costs := r.estimates()
	for i, p := range r.parts {
		if p.Estimate {
			costs[i] = pick(x.generator, "real", 0, p.Cost/2, p.Cost, p.Cost+1)
			x.hasExcess = x.hasExcess || costs[i] > p.Cost
		}
	}
	c, state := Command(&Settle{ID: r.id, Costs: costs}), reservationSettled
	if x.one("cancels", 4) == 3 {
		c, state, costs = &CancelReservation{ID: r.id}, reservationCanceled, make([]int64, len(costs))
	}
	res := one(x.t, x.m, x.now, c)
	want := Settlement{Repeated: r.state != reservationOpen && r.state != reservationExpired, Late: r.forgiven != nil}
	switch {
	case !want.Repeated:
		x.end(r, state, costs)
	case r.state == reservationSettled && (state == reservationCanceled || !slices.Equal(costs, r.costs)):
		if !errors.Is(res.Err, ErrSettled) {
			x.t.Fatalf("a second settlement with other costs: %+v, %v", res.Settlement, res.Err)
		}
		return
	}
	want.Costs, want.Canceled = r.charged, r.state == reservationCanceled
	if res.Err != nil || fmt.Sprint(*res.Settlement) != fmt.Sprint(want) {
		x.t.Fatalf("settle %+v: %+v, %v, want %+v", r, res.Settlement, res.Err, want)
	}
}

// advance lets time pass, by itself or by a clock step, which does not bring expiries closer.
func (x *reservationModel) advance() {
	by := pick[clock.Millis](x.generator, "pause", 1, 250, 1000)
	// A step would prolong a window that is in debt.
	if x.one("step", 3) == 2 && (!x.hasExcess || x.now%modelWindow+by < modelWindow) {
		for _, r := range x.reservations {
			r.expiresAt += by
		}
		one(x.t, x.m, x.now, Step{To: x.now + by})
	}
	x.now += by
	one(x.t, x.m, x.now, Sweep{})
	for _, r := range x.reservations {
		if r.state == reservationOpen && r.expiresAt <= x.now {
			x.end(r, reservationExpired, r.estimates())
		}
	}
}

func (x *reservationModel) reset() {
	name := pick(x.generator, "policy", modelPolicyNames...)
	c := &AdjustKey{Policy: name, Key: "k", Kind: Reset}
	if (name == "window" || name == "tokens") && x.one("refunds", 2) == 1 {
		c.Kind, c.Amount = Refund, 7
	}
	if res := one(x.t, x.m, x.now, c); res.Err != nil {
		x.t.Fatal(res.Err)
	}
	for _, name := range namesOfCounts(name) {
		count := x.countOf(name)
		n := min(count.used, cmp.Or(c.Amount, count.used))
		count.used, count.forgiven = count.used-n, count.forgiven+n
	}
}

func (x *reservationModel) compareCounts() {
	for _, name := range append(slices.Clone(modelPolicyNames), "several@year") {
		s := x.m.Keys().statusOf(x.m.policies.Get([]byte(name)), []byte("k"), policy.Requested{}, x.now)
		want := *x.countOf(name)
		// A strategy may cap its debt.
		if int64(s.Reserved) != want.reserved || min(int64(s.Used), modelLimit) != min(want.used, modelLimit) {
			x.t.Fatalf("%s: used %d and reserved %d, want %+v", name, s.Used, s.Reserved, want)
		}
	}
	if err := x.m.CheckConsistency(); err != nil {
		x.t.Fatal(err)
	}
}

// compareLists fetches the reservations of each policy in pages of two.
func (x *reservationModel) compareLists() {
	view := x.m.Freeze()
	defer view.Release()
	for _, name := range modelPolicyNames {
		var got, want []string
		for _, r := range x.reservations {
			for i, p := range r.parts {
				isCorrectable := r.state == reservationExpired && hasModelWindows(name) && x.countOf(name) == r.counts[i][0]
				if p.Policy == name && p.Estimate && (r.state == reservationOpen || isCorrectable) {
					want = append(want, fmt.Sprint(r.id, isCorrectable, r.expiresAt, Estimate{name, "k", p.Cost}))
				}
			}
		}
		for q, more := (ReservationQuery{Policy: name, PageSize: 2}), true; more; {
			var page []ReservationStatus
			page, more, _ = view.ListReservations(q)
			for _, s := range page {
				for _, e := range s.Estimates {
					got, q.After = append(got, fmt.Sprint(s.ID, s.Expired, s.ExpiresAt, e)), s.ID
				}
			}
		}
		if !slices.Equal(got, want) {
			x.t.Fatalf("%s: the list has %q, want %q", name, got, want)
		}
	}
}

// restoredCopy returns the machine that a snapshot of m yields.
func restoredCopy(t *rapid.T, m *Machine) *Machine {
	var b bytes.Buffer
	if _, err := m.Freeze().WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(&b)
	if err != nil {
		t.Fatal(err)
	}
	return restored
}

// TestReservationsAgreeWithModel checks that exactly the requests that fit are allowed, and that every unit is
// charged or given back exactly once, in the window of its reservation.
func TestReservationsAgreeWithModel(t *testing.T) {
	policies := parsePolicyFile(t, modelPolicies)
	property.Check(t, func(t *rapid.T) {
		x := &reservationModel{generator: newGenerator(t, New()), counts: map[string]*modelCount{}}
		one(t, x.m, x.now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, x.m, x.now, Policies{Put: policies})
		for range 50 {
			switch x.one("action", 16) {
			default:
				x.reserve()
			case 8, 9, 10, 11:
				x.settle()
			case 12, 13:
				x.advance()
			case 14:
				x.reset()
			case 15:
				x.m = restoredCopy(t, x.m)
			}
			x.compareCounts()
		}
		x.compareLists()
	})
}

// reservationCommand generates a reservation, or a command for a recent one.
func (s *generator) reservationCommand() Command {
	if len(s.reservationIDs) > 0 && s.one("settles", 2) == 1 {
		id := s.reservationIDs[len(s.reservationIDs)-1-s.one("ago", min(3, len(s.reservationIDs)))]
		switch s.one("instead", 6) {
		case 4:
			return &CancelReservation{ID: id}
		case 5:
			return &ResolveReservation{ID: id, Confirm: s.one("confirms", 2) == 1}
		}
		return &Settle{ID: id, Costs: []int64{pick[int64](s, "real", 0, 1, 3, 60, strategy.MaxCost)}}
	}
	c := &Charge{Reservation: &ReservationTerms{TTL: pick[clock.Millis](s, "ttl", 5000, 1, 30), Tentative: s.one("tentative", 4) == 3}}
	cost := pick[int64](s, "estimate", 1, 2, 40)
	for range 1 + s.one("parts", 2) {
		p := Part{Policy: pick(s, "policy", "p0", "p1", "p2"), Key: pick(s, "key", "k0", "k0", "k1", "k2"), Cost: cost}
		p.Estimate = s.one("final", 5) != 4
		c.Parts = append(c.Parts, p)
	}
	return c
}

// TestReservationsSurviveChanges mixes reservations with leases, resets, clock steps, full policies and
// arbitrary policy changes. A count must always contain the units that reservations can give back to it, and
// nothing may be left once all reservations have ended.
func TestReservationsSurviveChanges(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := New()
		s := newGenerator(t, m)
		s.wide = true
		one(t, m, s.now, Bootstrap{ClusterID: "c", Settings: drawSettings(t)})
		one(t, m, s.now, s.initialPolicies())
		for range 60 {
			var c Command
			switch s.one("action", 8) {
			default:
				c = s.reservationCommand()
			case 4, 5:
				c = s.command()
			case 6:
				c = s.policies()
			case 7:
				c = &AdjustKey{Policy: pick(s, "policy", "p0", "p1", "p2"), Key: "k0", Kind: Reset, NoWait: true}
			}
			s.observeResult(c, one(t, m, s.stamp(), c))
			if err := errors.Join(m.CheckConsistency(), checkCountsHaveReservedUnits(m)); err != nil {
				t.Fatalf("after %+v at %d: %v", c, m.now, err)
			}
		}
		m = restoredCopy(t, m)
		one(t, m, m.now+MaxReservationTTL+ReservationRetention, Sweep{})
		for m.HasBacklog() {
			one(t, m, m.now, nil)
		}
		e := &m.reservations
		if e.reservations.Len()+len(e.reserved)+len(e.correctable)+len(e.open)+len(e.ended)+m.rates.pending.Len() > 0 {
			t.Fatalf("%d reservations and %d pending keys are left", e.reservations.Len(), m.rates.pending.Len())
		}
	})
}

func checkCountsHaveReservedUnits(m *Machine) error {
	for _, r := range m.reservations.reservations.All() {
		for _, h := range r.holds {
			p, k := m.policies.Get([]byte(h.policy)), &resolvedKey{key: []byte(h.count.key)}
			if p == nil || p.deleted || h.count.window == 0 || m.reservations.countOf(p, k.key, m.now) != h.count {
				continue
			}
			s := m.keyCounterOf(p).usageOf(p, k, m.now)
			if p.Kind == policy.FairShare { // A tenant's status takes the leases of an earlier policy for its own.
				s.Used += s.Leased
			}
			if reserved := m.reservations.reserved[h.count]; s.Used < reserved {
				return fmt.Errorf("%s/%s counts %d units, of which %d are reserved", h.policy, k.key, s.Used, reserved)
			}
		}
	}
	return nil
}

func reserveOne(j *journal, name, key string, cost int64) Result {
	return j.apply(estimated(5000, Part{Policy: name, Key: key, Cost: cost})).Results[0]
}

func settleOne(j *journal, r Result, cost int64) Result {
	return j.apply(&Settle{ID: r.Reservation.ID, Costs: []int64{cost}}).Results[0]
}

func TestReservationBounds(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxReservations = 5
	j := newJournal(t, settings, fixed("p", 1000, 100_000))
	var open []Result
	for range 4 {
		open = append(open, reserveOne(j, "p", "k", 10))
	}
	if r := reserveOne(j, "p", "k", 10); !errors.Is(r.Err, ErrExhausted) || !strings.Contains(r.Err.Error(), "--max-reservations") {
		t.Fatalf("a reservation beyond the bound: %v", r.Err)
	}
	// The newest settlements can be repeated, however many there have been.
	for i := range 20 {
		first, repeat := settleOne(j, open[i], 1), settleOne(j, open[i], 1)
		if first.Err != nil || repeat.Err != nil || !repeat.Settlement.Repeated {
			t.Fatalf("settlement %d: %v, and then %v", i, first.Err, repeat.Err)
		}
		open = append(open, reserveOne(j, "p", "k", 10))
	}
	if r := settleOne(j, open[0], 1); !errors.Is(r.Err, ErrUnknownReservation) {
		t.Errorf("a repeat of the oldest settlement: %v", r.Err)
	}
}

func TestCountersOfReservations(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 100, 60_000))
	r := reserveOne(j, "p", "k", 10)
	reserveOne(j, "p", "k", 10)
	if err := settleOne(j, r, 30).Err; err != nil {
		t.Fatalf("an excess of 20: %v", err)
	}
	if _, all := j.m.Policies(); all[0].Counters.Excess != 20 || all[0].OpenReservations != 1 {
		t.Errorf("%d open reservations, and the counters %+v", all[0].OpenReservations, all[0].Counters)
	}
	j.now += 5000
	j.apply()
	if _, all := j.m.Policies(); all[0].Counters.ExpiredReservations != 1 || all[0].OpenReservations != 0 {
		t.Errorf("after the expiry: %d open reservations, and the counters %+v", all[0].OpenReservations, all[0].Counters)
	}
}

// Nodes and edges repeat denials with other reasons than RESERVED, so a settlement must not be able to end one.
func TestReservedWithUnreturnableCredits(t *testing.T) {
	p := fixed("p", 100, 100_000)
	p.Leasing.ByNodes, p.FleetLeases = true, true
	j := newJournal(t, DefaultSettings(), p)
	j.apply(&FleetLease{Policy: "p", Key: "k", Wants: 30})
	r := reserveOne(j, "p", "k", 70)
	check := func(cost escrow.Credits) strategy.Reason {
		return j.apply(NewCheck("p", int64(cost), "k")).Results[0].Decisions[0].Reason
	}
	if got, reserving := check(10), reserveOne(j, "p", "k", 10).Decisions[0].Reason; got != strategy.ReasonReserved || reserving != got {
		t.Errorf("the reasons are %v and %v, want RESERVED", got, reserving)
	}
	settleOne(j, r, 60)
	if first, second := check(10), check(10); first != strategy.ReasonNone || second != strategy.ReasonLeasedElsewhere {
		t.Errorf("after the settlement, the reasons are %v and %v", first, second)
	}
}

func TestReservationsStayWithinMaxKeys(t *testing.T) {
	for _, limit := range []string{
		"strategy: fixedWindow, period: 1h", "period: 1h, overdraft: true", "period: 1h, fairShare: true", "strategy: gcra, period: 1s",
		"strategy: tokenBucket, period: 1s", "strategy: slidingWindow, period: 1s", "strategy: slidingWindowLog, period: 1s",
	} {
		for _, overflow := range []string{"", ", onMaxKeys: allow", ", onMaxKeys: deny"} {
			t.Run(limit+overflow, func(t *testing.T) {
				file := "version: 2\npolicies:\n  p: {limit: 1000, maxKeys: 3, " + limit + overflow + "}"
				j := newJournal(t, DefaultSettings(), parsePolicyFile(t, file)...)
				reserve := func(key string) Result { return j.must(estimated(60_000, Part{Policy: "p", Key: key, Cost: 40})) }
				j.must(NewCheck("p", 1, "a")) // Under a rate, this state is swept while the key has a reservation.
				var open []Result
				for range 3 {
					for i, key := range []string{"a", "b", "c", "d"} {
						r := reserve(key)
						if (r.Reservation != nil) != (i < 3) || i == 3 && r.Decisions[0].Reason != strategy.ReasonTooManyKeys {
							t.Fatalf("key %s: %+v", key, r.Decisions[0])
						}
						open = append(open, r)
					}
					j.now += 10_000
					j.sweepAll()
				}
				if d := j.must(NewCheck("p", 1, "b")).Decisions[0]; !d.Allowed || d.Overflow {
					t.Errorf("a check of a key with reservations: %+v", d)
				}
				settleOne(j, open[1], 5)
				if s, _ := j.m.Keys().Describe("p", "b", policy.Requested{}, j.now); s.Used != 6 || s.Reserved != 80 {
					t.Errorf("used %d and reserved %d, want 6 and 80", s.Used, s.Reserved)
				}
				if err := j.m.CheckConsistency(); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// In each case a reservation of 900 expires, something happens, the key uses 50, and the reservation is settled twice.
func TestLateSettlements(t *testing.T) {
	reset := &AdjustKey{Policy: "p", Key: "k", Kind: Reset}
	refund := &AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: 800}
	huge := &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: strategy.MaxCost, Incurred: true}}}
	for _, tt := range []struct {
		name, definition    string
		between             []Command
		cost, charged, used int64
	}{
		{"less", perMonth, nil, 5, 5, 55},
		{"more", perMonth, nil, 2000, 2000, 2050},
		{"less after a refund", perMonth, []Command{refund}, 5, 805, 55},
		{"less after a reset", perMonth, []Command{reset}, 5, 900, 50},
		{"more after a reset", perMonth, []Command{reset}, 910, 910, 60},
		{"less after a rebase", perMonth, []Command{huge, reset}, 5, 900, 50},
		{"a fair share after a refund", fairPerDay, []Command{refund}, 5, 805, 55},
		{"a fair share caps the debt", fairPerDay, nil, 9000, 1950, 2000},
		{"the window has ended", perSecond, nil, 5, 900, 50},
		{"a further window has ended", perMonth + ", windows: {second: {" + perSecond + "}}", nil, 5, 5, 55},
		{"no windows", logPerDay, nil, 5, 900, 950},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newChangeJournal(t, tt.definition)
			r := reserveOne(j.journal, "p", "k", 900)
			j.pass(6000)
			for _, c := range append(tt.between, NewCheck("p", 50, "k")) {
				j.must(c)
			}
			j.pass(1)
			for _, repeated := range []bool{false, true} {
				got, want := settleOne(j.journal, r, tt.cost), &Settlement{Repeated: repeated, Late: true, Costs: []int64{tt.charged}}
				s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
				if fmt.Sprint(got.Settlement) != fmt.Sprint(want) || int64(s.Used) != tt.used {
					t.Errorf("got %+v (%v) and %d used, want %+v and %d", got.Settlement, got.Err, s.Used, want, tt.used)
				}
			}
			if err := settleOne(j.journal, r, 0).Err; !errors.Is(err, ErrSettled) {
				t.Errorf("a second correction: %v", err)
			}
		})
	}
}

// A home's usage would overwrite the correction of a late settlement.
func TestKeyWithExpiredReservationIsNotDelegated(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	r := reserveOne(j.journal, "p", "k", 10)
	j.pass(6000)
	for _, want := range []clock.Millis{indefinitely, 0} {
		if _, delay := (delegator{j.m}).exportKey(j.m.policies.Get([]byte("p")), &AskedKey{Policy: "p", Key: "k", Cost: 1}); delay != want {
			t.Errorf("the key can be delegated in %d ms, want %d", delay, want)
		}
		settleOne(j.journal, r, 1)
	}
}

func TestTentativeReservations(t *testing.T) {
	for _, definition := range []string{perMonth, logPerDay, fairPerDay} {
		j := newChangeJournal(t, definition)
		c := estimated(1000, Part{Policy: "p", Key: "k", Cost: 10})
		c.Parts, c.Reservation.Tentative = append(c.Parts, Part{Policy: "p", Key: "k", Cost: 1}), true
		reserve := func(key byte) string { return j.must(&Idempotent{Key: IdempotencyKey{key}, Command: c}).Reservation.ID }
		reserve(1) // Nobody resolves this one.
		j.pass(1)
		j.must(&ResolveReservation{ID: reserve(2)})
		j.now += IdempotencyTTL / 2
		id := reserve(2)
		j.must(&ResolveReservation{ID: id, Confirm: true})
		j.must(&ResolveReservation{ID: id})
		j.must(&Settle{ID: id, Costs: []int64{3}})
		j.now += IdempotencyTTL - 1
		if again := reserve(2); again != id {
			t.Errorf("%s: a retry gets %s, want %s", definition, again, id)
		}
		s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
		if err := j.m.CheckConsistency(); err != nil || s.Used != 4 || s.Reserved != 0 {
			t.Errorf("%s: used %d and reserved %d (%v), want 4 and 0", definition, s.Used, s.Reserved, err)
		}
	}
}

func TestReservationsUnderABalance(t *testing.T) {
	j := newChangeJournal(t, "limit: 0, period: never")
	wantDenial := func(cost int64, want strategy.Reason, remaining int64) {
		t.Helper()
		if d := reserveOne(j.journal, "p", "k", cost).Decisions[0]; d.Reason != want || d.Remaining != remaining {
			t.Errorf("a reservation of %d: %+v, want %v with %d left", cost, d, want, remaining)
		}
	}
	topUp := &AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 1000}
	j.must(topUp)
	first, second, third := reserveOne(j.journal, "p", "k", 400), reserveOne(j.journal, "p", "k", 400), reserveOne(j.journal, "p", "k", 200)
	wantDenial(1000, strategy.ReasonReserved, 0)
	wantDenial(1001, strategy.ReasonInsufficientBalance, 0)
	settleOne(j.journal, first, 100)
	j.pass(6000)
	wantDenial(301, strategy.ReasonInsufficientBalance, 300)
	j.must(&CancelReservation{ID: second.Reservation.ID})
	wantDenial(701, strategy.ReasonInsufficientBalance, 700)
	settleOne(j.journal, third, 1000) // The next top-up pays the debt of 100.
	j.must(topUp)
	wantDenial(901, strategy.ReasonInsufficientBalance, 900)
}

// A policy that is deleted or changed, and then restored, may count anew in a window with the same start.
func TestSettlementsLeaveANewCountAlone(t *testing.T) {
	for _, definition := range []string{"limit: 1000, period: never", perMonth, fairPerDay} {
		for _, between := range []string{deletion, perWeek, gcraPerDay} {
			for _, pause := range []clock.Millis{1, 6000} {
				j := newChangeJournal(t, definition)
				j.pass(oneHour)
				r := reserveOne(j.journal, "p", "k", 900)
				j.pass(pause)
				j.change(between)
				j.pass(1)
				j.change(definition)
				j.must(NewCheck("p", 50, "k"))
				got := settleOne(j.journal, r, 0).Settlement
				if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != 50 || got.Costs[0] != 900 {
					t.Errorf("%q, %q, after %d ms: %d used after %+v, want 50 and the estimate", definition, between, pause, s.Used, got)
				}
			}
		}
	}
}

// The strategy gcra caps a debt, and a monthly window does not.
func TestSettlementReportsTheLargestCharge(t *testing.T) {
	for _, limits := range [][2]string{{gcraPerDay, perMonth}, {perMonth, gcraPerDay}} {
		j := newChangeJournal(t, limits[0]+", windows: {w: {"+limits[1]+"}}")
		if got := settleOne(j.journal, reserveOne(j.journal, "p", "k", 10), 50_000).Settlement; got.Costs[0] != 50_000 {
			t.Errorf("%q: got %+v, want a charge of 50000", limits, got)
		}
	}
}

// The list of a key has its estimates under all policies of a counter, but no tentative ones.
func TestListOfAKeysReservations(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(Policies{Put: policiesOfFile(t, "  sharing: {"+perMonth+", counter: p}")})
	tentative := estimated(5000, Part{Policy: "p", Key: "k", Cost: 1})
	tentative.Reservation.Tentative = true
	j.must(tentative)
	reserveOne(j.journal, "p", "other", 2)
	want := reserveOne(j.journal, "sharing", "k", 3).Reservation.ID
	v := j.m.Freeze()
	defer v.Release()
	page, _, err := v.ListReservations(ReservationQuery{Policy: "p", Key: new("k"), PageSize: 10})
	if len(page) != 1 || page[0].ID != want {
		t.Errorf("got %+v, %v; want only %s", page, err, want)
	}
}
