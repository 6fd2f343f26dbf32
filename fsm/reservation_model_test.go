package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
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
		s := x.m.Keys().statusOf(x.m.lookUpPolicy([]byte(name)), []byte("k"), policy.Requested{}, x.now)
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
