package fair

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// An instance is one window: what each tenant wants, its weight, and the limit.
type instance struct {
	wants, weights []int64
	limit          int64
}

// drip shares by giving one unit at a time to the unsatisfied tenant with the lowest level.
func (x *instance) drip() []int64 {
	a := make([]int64, len(x.wants))
	for range x.limit {
		best := -1
		for i := range a {
			if a[i] < x.wants[i] && (best < 0 || a[i]*x.weights[best] < a[best]*x.weights[i]) {
				best = i
			}
		}
		if best < 0 {
			break
		}
		a[best]++
	}
	return a
}

// fill divides the limit by water-filling. In order of demand per weight, each tenant that wants
// less than its fair share of the remainder gets its demand, and the others share the rest. Units left
// by rounding go to the lowest levels.
func (x *instance) fill() []int64 {
	order := make([]int, len(x.wants))
	weight, left := int64(0), x.limit
	for i, w := range x.weights {
		order[i] = i
		weight += w
	}
	slices.SortStableFunc(order, func(i, j int) int { return cmp.Compare(x.wants[i]*x.weights[j], x.wants[j]*x.weights[i]) })
	a := make([]int64, len(x.wants))
	for n, i := range order {
		if x.wants[i]*weight > x.weights[i]*left {
			for _, j := range order[n:] {
				a[j] = x.weights[j] * left / weight
			}
			break
		}
		a[i] = x.wants[i]
		left -= a[i]
		weight -= x.weights[i]
	}
	rest := instance{make([]int64, len(a)), x.weights, x.limit}
	for _, n := range a {
		rest.limit -= n
	}
	for ; rest.limit > 0; rest.limit-- {
		best := -1
		for i := range a {
			if a[i] < x.wants[i] && (best < 0 || a[i]*x.weights[best] < a[best]*x.weights[i]) {
				best = i
			}
		}
		if best < 0 {
			break
		}
		a[best]++
	}
	return a
}

func random(r *rand.Rand, tenants int, most int64) instance {
	x := instance{make([]int64, tenants), make([]int64, tenants), 1 + r.Int64N(most)}
	for i := range x.wants {
		x.weights[i] = 1 + r.Int64N(8)
		x.wants[i] = r.Int64N(200)
	}
	return x
}

// play sends all tenants' requests to an allocator, in random order and in bursts, over one whole
// window.
func (x *instance) play(r *rand.Rand) []int64 {
	var p Allocator
	a, accounts := make([]int64, len(x.wants)), make([]Account, len(x.wants))
	ask := func(i int, passed escrow.Millis) bool {
		return p.Take(&accounts[i], &Request{
			Window: 1, Elapsed: passed, Length: ticksPerWindow, Limit: escrow.Credits(x.limit), Weight: Weight(x.weights[i]) * One, Cost: 1,
		}).Allowed
	}
	for _, i := range r.Perm(len(a)) { // every tenant is active before any has many credits
		if x.wants[i] > 0 && ask(i, 0) {
			a[i]++
		}
	}
	for passed := escrow.Millis(0); passed < ticksPerWindow && int64(p.granted) < x.limit; passed += 31 {
		for rebuilt := true; rebuilt; {
			rebuilt = false
			for _, i := range r.Perm(len(a)) {
				for n := r.IntN(5); n >= 0 && a[i] < x.wants[i] && ask(i, passed); n-- {
					a[i]++
					rebuilt = true
				}
			}
		}
	}
	return a
}

// Tenants that request their full demand get what both oracles give them, within a few units, and
// hardly ever is a credit left over that a tenant wants.
func TestShares(t *testing.T) {
	r := testenv.Rand(0)
	// If some tenants are satisfied, the credits that they leave are released gradually, and no theorem
	// bounds how evenly the others share those. A fraction of a credit may be set aside until the last
	// tick, which keeps a whole credit unused. outliers counts the instances that are more than 6 units
	// off or have an unused credit, which are about 1 in 100,000.
	worst, outliers, exact := int64(0), 0, 0
	const instances = 20_000
	for range instances {
		x := random(r, 2+r.IntN(5), 150)
		want, got := x.fill(), x.play(r)
		if drip := x.drip(); sum(drip) != sum(want) || far(drip, want) > slices.Max(x.weights) {
			t.Fatalf("%+v: the oracles do not agree: %v and %v", x, want, drip)
		}
		unused := min(x.limit, sum(x.wants)) - sum(got)
		if unused < 0 || unused > 1 {
			t.Fatalf("%+v: got %v, %d in all", x, got, sum(got))
		}
		d := far(got, want)
		if d == 0 {
			exact++
		}
		satisfied := false
		for i, n := range x.wants {
			satisfied = satisfied || n > 0 && want[i] == n
			if share := min(n, x.limit*x.weights[i]/sum(x.weights)); got[i] < share-2 {
				t.Fatalf("%+v: got %v, but the share of tenant %d is %d", x, got, i, share)
			}
		}
		if !satisfied {
			worst = max(worst, d)
		}
		if d > 15 {
			t.Errorf("%+v: got %v, want about %v", x, got, want)
		}
		if d > 6 || unused > 0 {
			outliers++
		}
	}
	t.Logf("%d of %d are exact, the worst is %d off, and there are %d outliers", exact, instances, worst, outliers)
	if worst > 2 || outliers > 5 {
		t.Errorf("a tenant is %d units off its share, and there are %d outliers; want at most 2 and 5", worst, outliers)
	}
}

func sum(all []int64) (n int64) {
	for _, x := range all {
		n += x
	}
	return n
}

// far returns the largest difference.
func far(a, b []int64) (d int64) {
	for i := range a {
		d = max(d, a[i]-b[i], b[i]-a[i])
	}
	return d
}
