package fair

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"pgregory.net/rapid"
)

// A harness is an allocator together with the accounts that its caller stores.
type harness struct {
	alloc    Allocator
	accounts map[int]*Account
}

func (s *harness) take(tenant int, q Request) Result {
	a := s.accounts[tenant]
	if a == nil {
		a = &Account{}
		s.accounts[tenant] = a
	}
	return s.alloc.Take(a, &q)
}

// forget deletes the accounts that have expired.
func (s *harness) forget(window int64) {
	for tenant, a := range s.accounts {
		if s.alloc.ExpiryWindow(a) <= window {
			s.alloc.Remove(a)
			delete(s.accounts, tenant)
		}
	}
}

// restore rebuilds the allocator from copies of the accounts.
func (s *harness) restore() {
	s.alloc = Allocator{}
	for tenant, a := range s.accounts { // in any order
		b := *a
		b.node = 0
		s.accounts[tenant] = &b
		s.alloc.Load(&b)
	}
}

// An allocator that was rebuilt from its accounts, and one whose expired accounts were deleted,
// decide like one that saw the whole history. The granted credits never exceed the limit unless it
// was lowered.
func TestAllocatorRebuildsFromAccounts(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		one, two := harness{accounts: map[int]*Account{}}, harness{accounts: map[int]*Account{}}
		q := Request{Window: 1, Length: 100, Limit: 30}
		t.Repeat(map[string]func(*rapid.T){
			"take": func(t *rapid.T) {
				tenant := rapid.IntRange(0, 5).Draw(t, "tenant")
				q.Weight = One * Weight(1+tenant%3*rapid.IntRange(1, 2).Draw(t, "weight"))
				q.Cost = rapid.SampledFrom([]escrow.Credits{1, 1, 2, 9, 28}).Draw(t, "cost")
				got, want := two.take(tenant, q), one.take(tenant, q)
				if got != want {
					t.Fatalf("%+v: %+v and %+v", q, got, want)
				}
				if want.Allowed && one.alloc.granted > q.Limit {
					t.Fatalf("%d are granted of %d", one.alloc.granted, q.Limit)
				}
			},
			"wait": func(t *rapid.T) {
				q.Elapsed = min(q.Length-1, q.Elapsed+escrow.Millis(rapid.IntRange(1, 40).Draw(t, "ms")))
			},
			"window": func(t *rapid.T) {
				q.Window, q.Elapsed = q.Window+rapid.SampledFrom([]int64{1, 1, 2, 6}).Draw(t, "windows"), 0
			},
			"limit":   func(t *rapid.T) { q.Limit = escrow.Credits(rapid.IntRange(10, 40).Draw(t, "limit")) },
			"forget":  func(*rapid.T) { two.forget(q.Window) },
			"restore": func(*rapid.T) { two.restore() },
			"": func(t *rapid.T) {
				for _, s := range []*harness{&one, &two} {
					if err := s.alloc.Check(maps.Values(s.accounts)); err != nil {
						t.Fatal(err)
					}
				}
			},
		})
	})
}

// A scenario gives each tenant's demand, in limits per window, at each point of a window.
type scenario struct {
	name    string
	tenants int
	demand  func(tenant, window int, at float64) float64
	// used is the minimum utilization of the usable budget. part is the minimum fraction of its
	// fair share that a tenant must get if it wants at least that much.
	used, part float64
}

// One tenant always wants three times the limit, while others come and go. The resulting shares are
// compared with the oracle's for each tenant's demand over the whole window.
func TestScenarios(t *testing.T) {
	always := func(x float64) func(int, int, float64) float64 {
		return func(int, int, float64) float64 { return x }
	}
	hog := func(others func(tenant, window int, at float64) float64) func(int, int, float64) float64 {
		return func(tenant, window int, at float64) float64 {
			if tenant == 0 {
				return 3
			}
			return others(tenant, window, at)
		}
	}
	if1 := func(yes bool, x float64) float64 {
		if yes {
			return x
		}
		return 0
	}
	for _, s := range []scenario{
		{"all want everything", 10, always(1), 1, 0.98},
		{"alone", 1, always(2), 1, 1},
		{"others use a tenth of their part", 10, hog(always(0.01)), 0.98, 0.98},
		{"others come late", 10, hog(func(_, _ int, at float64) float64 { return if1(at >= 0.5, 1) }), 1, 0.48},
		{"it leaves", 10, func(tenant, _ int, at float64) float64 { return if1((tenant == 0) == (at < 0.3), 3) }, 1, 0.68},
		{"others flap", 11, hog(func(tenant, _ int, at float64) float64 { return if1((int(at*10)+tenant)%2 == 0, 0.25) }), 1, 0.95},
		{"others come in every second window", 10, hog(func(_, window int, _ float64) float64 { return if1(window%2 == 0, 1) }),
			0.98, 0.97},
		{"others want more now and then", 10, hog(func(tenant, window int, _ float64) float64 {
			return 0.03 + if1((tenant+window)%4 == 0, 0.12)
		}), 0.98, 0.94},
	} {
		t.Run(s.name, func(t *testing.T) {
			used, part := s.play()
			t.Logf("used %.3f, least part %.3f", used, part)
			if used < s.used || part < s.part {
				t.Errorf("used %.3f and the least part is %.3f, want %.3f and %.3f", used, part, s.used, s.part)
			}
		})
	}
}

func (s *scenario) play() (used, part float64) {
	const limit, length, windows = 1000, 100, 10
	r := rand.New(rand.NewPCG(5, 6)) // The expected figures were measured on exactly this traffic.
	shop := harness{accounts: map[int]*Account{}}
	got, could := int64(0), int64(0)
	part = 1
	for window := range windows {
		x := instance{make([]int64, s.tenants), make([]int64, s.tenants), limit}
		waits, has := make([]float64, s.tenants), make([]int64, s.tenants)
		for ms := range length {
			for _, i := range r.Perm(s.tenants) {
				n := math.Floor(s.demand(i, window, float64(ms)/length)*limit/length + r.Float64())
				waits[i] += n
				x.wants[i] += int64(n)
				q := Request{Window: int64(window + 1), Elapsed: escrow.Millis(ms), Length: length, Limit: limit, Weight: One, Cost: 1}
				for ; waits[i] >= 1 && shop.take(i, q).Allowed; waits[i]-- {
					has[i]++
				}
			}
		}
		for i := range x.weights {
			x.weights[i] = 1
		}
		if window < 2 { // no tenant is known yet
			continue
		}
		got, could = got+sum(has), could+min(limit, sum(x.wants))
		for i, share := range x.fill() {
			if share > 0 {
				part = min(part, float64(has[i])/float64(share))
			}
		}
	}
	return float64(got) / float64(could), part
}

// A tenant that was active in the previous window gets its fair share of the rest of the window
// whenever it arrives, whatever a greedy tenant did before.
func TestLateJoiner(t *testing.T) {
	for passed := escrow.Millis(0); passed < 100; passed += 9 {
		s := harness{accounts: map[int]*Account{}}
		q := Request{Window: 1, Length: 100, Limit: 1000, Weight: One, Cost: 1}
		for range 2 {
			for tenant := range 5 {
				s.take(tenant, q)
			}
			q.Window++
		}
		for ; q.Elapsed < passed; q.Elapsed++ {
			for s.take(0, q).Allowed {
			}
		}
		n := 0
		for s.take(1, q).Allowed {
			n++
		}
		if want := 200*(100-int(passed))/100 - 2; n < want {
			t.Errorf("who comes after %d %% of the window gets %d, want at least %d", passed, n, want)
		}
	}
}

// A tenant that sends its demand as one large request gets no more than its fair share over many
// windows. The others get their fair shares, or 90% of them if they never retry.
func TestNearlyEverything(t *testing.T) {
	for _, cost := range []escrow.Credits{100, 500, 900} {
		for _, greedy := range []int{1, 9} {
			// requests per ms of the other tenants; with 1, each wants exactly its fair share
			t.Run(fmt.Sprint(cost, "/", greedy), func(t *testing.T) {
				r := testenv.Rand(0)
				s := harness{accounts: map[int]*Account{}}
				// The first window, in which no tenant is expected yet, and the debt that is left after the last
				// one may each give tenant 0 ten shares. That is little in so many windows.
				const windows = 400
				has := make([]float64, 10)
				for window := range windows {
					for ms := range 100 {
						for _, i := range r.Perm(10) {
							q := Request{
								Window: int64(window + 1), Elapsed: escrow.Millis(ms), Length: 100, Limit: 1000, Weight: One, Cost: 1,
							}
							if i == 0 {
								q.Cost = cost
							}
							for n := 0; n < greedy && s.take(i, q).Allowed; n++ {
								has[i] += float64(q.Cost)
							}
						}
					}
				}
				for i, n := range has {
					n /= 100 * windows
					if i == 0 && n > 1.1 || i > 0 && n < 0.89 || i > 0 && greedy > 1 && n < 0.98 {
						t.Errorf("tenant %d has %.2f of its part", i, n)
					}
				}
			})
		}
	}
}

// Tenants with occasional requests are admitted even beside a greedy tenant.
func TestOccasional(t *testing.T) {
	for gap := 1; gap <= 3; gap++ {
		r := testenv.Rand(0)
		s := harness{accounts: map[int]*Account{}}
		asked, admitted := 0, 0
		for window := range 60 {
			when := r.IntN(100)
			for ms := range 100 {
				q := Request{Window: int64(window + 1), Elapsed: escrow.Millis(ms), Length: 100, Limit: 1000, Weight: One, Cost: 1}
				for s.take(0, q).Allowed {
				}
				if ms == when && window >= gap {
					asked++
					if s.take(1+window%gap, q).Allowed {
						admitted++
					}
				}
			}
		}
		if admitted*100 < asked*95 {
			t.Errorf("a request in every %d. window: %d of %d were admitted", gap, admitted, asked)
		}
	}
}

// A new weight applies from the tenant's next request.
func TestWeightChange(t *testing.T) {
	s := harness{accounts: map[int]*Account{}}
	q := Request{Window: 1, Length: 100, Limit: 90, Weight: One, Cost: 1}
	has := map[int]int{}
	for rebuilt := true; rebuilt; {
		rebuilt = false
		for tenant := range 2 {
			q.Weight = One
			if tenant == 1 && has[0]+has[1] >= 30 {
				q.Weight = 2 * One
			}
			if s.take(tenant, q).Allowed {
				has[tenant]++
				rebuilt = true
			}
		}
	}
	if has[0] < 29 || has[0] > 31 || has[0]+has[1] != 90 {
		t.Errorf("weights 1 and 2 got %v of 90", has)
	}
}

// BenchmarkTake measures one request per iteration, from tenants in random order.
func BenchmarkTake(b *testing.B) {
	for _, tenants := range []int{10, 10_000, 1_000_000} {
		b.Run(fmt.Sprintf("tenants=%d", tenants), func(b *testing.B) {
			r := rand.New(rand.NewPCG(1, 1))
			var p Allocator
			accounts := make([]Account, tenants)
			q := Request{Window: 1, Elapsed: 300, Length: 1000, Limit: 1 << 40, Weight: One, Cost: 1}
			for i := range accounts {
				p.Take(&accounts[i], &q)
			}
			b.ReportAllocs()
			for b.Loop() {
				p.Take(&accounts[r.IntN(tenants)], &q)
			}
		})
	}
}
