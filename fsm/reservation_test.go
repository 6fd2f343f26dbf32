package fsm

import (
	"bytes"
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
type modelCount struct{ used, reserved int64 }

type modelReservation struct {
	id        string
	parts     []Part
	counts    [][]*modelCount // for each part
	expiresAt clock.Millis
	state     reservationState
	// costs are the real costs, and charged is what the parts were charged in the end.
	costs, charged []int64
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

func (x *reservationModel) end(r *modelReservation, state reservationState, costs []int64) {
	r.state, r.costs, r.charged = state, costs, make([]int64, len(costs))
	for i, p := range r.parts {
		for n, c := range r.counts[i] {
			if x.countOf(namesOfCounts(p.Policy)[n]) == c {
				r.charged[i] = max(r.charged[i], costs[i])
			} else { // The window has ended.
				r.charged[i] = max(r.charged[i], p.Cost)
			}
			if p.Estimate {
				c.reserved, c.used = c.reserved-p.Cost, c.used+costs[i]
			}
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
	res := one(x.t, x.m, x.now, &Settle{ID: r.id, Costs: costs})
	want := Settlement{Repeated: r.state == reservationSettled, Late: r.state == reservationExpired}
	switch {
	case r.state == reservationOpen:
		x.end(r, reservationSettled, costs)
	case r.state == reservationSettled && !slices.Equal(costs, r.costs):
		if !errors.Is(res.Err, ErrSettled) {
			x.t.Fatalf("a second settlement with other costs: %+v, %v", res.Settlement, res.Err)
		}
		return
	}
	want.Costs = r.charged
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
	if res := one(x.t, x.m, x.now, &AdjustKey{Policy: name, Key: "k", Kind: Reset}); res.Err != nil {
		x.t.Fatal(res.Err)
	}
	for _, name := range namesOfCounts(name) {
		x.countOf(name).used = 0
	}
}

func (x *reservationModel) compareCounts() {
	for _, name := range append(slices.Clone(modelPolicyNames), "several@year") {
		s, err := x.m.Keys().describe(x.m.policies.Get([]byte(name)), "k", policy.Requested{}, x.now)
		want := *x.countOf(name)
		// A strategy may cap its debt.
		if err != nil || int64(s.Reserved) != want.reserved || min(int64(s.Used), modelLimit) != min(want.used, modelLimit) {
			x.t.Fatalf("%s: used %d and reserved %d (%v), want %+v", name, s.Used, s.Reserved, err, want)
		}
	}
	if err := x.m.CheckConsistency(); err != nil {
		x.t.Fatal(err)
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
	})
}

// reservationCommand generates a Reserve, or a Settle of a recent reservation.
func (s *generator) reservationCommand() Command {
	if len(s.reservationIDs) > 0 && s.one("settles", 2) == 1 {
		id := s.reservationIDs[len(s.reservationIDs)-1-s.one("ago", min(3, len(s.reservationIDs)))]
		return &Settle{ID: id, Costs: []int64{pick[int64](s, "real", 0, 1, 3, 60, strategy.MaxCost)}}
	}
	c := &Charge{Reservation: &ReservationTerms{TTL: pick[clock.Millis](s, "ttl", 5000, 1, 30)}}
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
		if e := &m.reservations; e.reservations.Len()+len(e.reserved)+len(e.open)+len(e.ended)+m.rates.pending.Len() > 0 {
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
