package fsm

import (
	"fmt"
	"maps"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// For any sequence of checks, policy changes and restores, no window admits more than the largest
// limit that it had. The test counts only what the decisions say.
func TestSharedBudgetHolds(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m, now := New(), clock.Millis(1000)
		p := fixed("p", 20, 100)
		p.Kind = policy.FairShare
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{p}})
		admitted, largest, end := int64(0), p.Limit, now
		t.Repeat(map[string]func(*rapid.T){
			"check": func(t *rapid.T) {
				cost := rapid.SampledFrom([]int64{1, 1, 3, 18}).Draw(t, "cost")
				var tenants []string
				for range rapid.IntRange(1, 40).Draw(t, "keys") {
					tenants = append(tenants, fmt.Sprint(rapid.IntRange(0, 4).Draw(t, "tenant")))
				}
				for _, d := range one(t, m, now, NewCheck("p", cost, tenants...)).Decisions {
					if reset := clock.Millis(d.ResetAt); reset > end {
						admitted, largest, end = 0, p.Limit, reset
					}
					if d.Allowed {
						admitted += cost
					}
				}
				if admitted > int64(largest) {
					t.Fatalf("%d were admitted until %d, the limit was %d at most", admitted, end, largest)
				}
			},
			"wait": func(t *rapid.T) { now += clock.Millis(rapid.SampledFrom([]int{1, 10, 60, 450}).Draw(t, "ms")) },
			"step": func(t *rapid.T) { one(t, m, now, Step{To: now + 30}); now += 30 },
			"sweep": func(t *rapid.T) {
				one(t, m, now, nil)
				if err := m.CheckConsistency(); err != nil {
					t.Fatal(err)
				}
			},
			"limit": func(t *rapid.T) {
				p.Limit = escrow.Credits(rapid.IntRange(5, 30).Draw(t, "limit"))
				largest = max(largest, p.Limit)
				one(t, m, now, Policies{Put: []policy.Policy{p}})
			},
			"restore": func(*rapid.T) { m = thaw(outer, m.Freeze()) },
		})
	})
}

// In each window, the credits that checks have spent plus those leased to edges are at most the
// window's largest limit. The test counts only what the responses say.
func TestLeasedSharesHold(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m, now := New(), clock.Millis(1000)
		p := fixed("p", 30, 100)
		p.Kind = policy.FairShare
		settings := DefaultSettings()
		settings.MaxLeaseTTL = 60
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: settings})
		one(t, m, now, Policies{Put: []policy.Policy{p}})
		type holding struct {
			edge, tenant string
			window       clock.Millis
		}
		leased := map[holding]escrow.Allotment{}
		// by the end of the window in the policy's cadence
		taken, largest := map[clock.Millis]escrow.Credits{}, map[clock.Millis]escrow.Credits{}
		end := func(at clock.Millis) clock.Millis { return p.Cadence.At(at).End }
		limit := func() { largest[end(now)] = max(largest[end(now)], p.Limit) }
		t.Repeat(map[string]func(*rapid.T){
			"edge": func(t *rapid.T) {
				edge, tenant := rapid.SampledFrom([]string{"e0", "e1"}).Draw(t, "edge"),
					rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "tenant")
				a := LeaseRequest{Policy: "p", Key: tenant}
				var h holding
				for x := range leased {
					if x.edge == edge && x.tenant == tenant && x.window > h.window {
						h = x
					}
				}
				had := leased[h]
				a.Window, a.Used = h.window, had.Used+escrow.Credits(rapid.Int64Range(0, int64(had.Unspent())).Draw(t, "used"))
				a.Returned = had.Returned + escrow.Credits(rapid.Int64Range(0, int64(had.Granted-had.Returned-a.Used)).Draw(t, "returned"))
				a.Need = a.Used + a.Returned + escrow.Credits(rapid.IntRange(0, 9).Draw(t, "need"))
				a.Want = a.Need + escrow.Credits(rapid.IntRange(0, 20).Draw(t, "want"))
				r := one(t, m, now, &Exchange{EdgeID: edge, Incarnation: 1, Seq: m.index + 1, Leases: []LeaseRequest{a}})
				if r.Err != nil || r.Leases[0].Err != nil {
					t.Fatalf("a valid lease request %+v: %v, %+v", a, r.Err, r.Leases)
				}
				limit()
				if h.window > 0 {
					had.Used, had.Returned = a.Used, a.Returned
					leased[h] = had
				}
				resp := r.Leases[0]
				x := leased[holding{edge, tenant, resp.Window.Start}]
				x.Granted = max(x.Granted, resp.Granted)
				leased[holding{edge, tenant, resp.Window.Start}] = x
			},
			"check": func(t *rapid.T) {
				c := NewCheck("p", rapid.SampledFrom([]int64{1, 1, 3, 18}).Draw(t, "cost"),
					rapid.SampledFrom([]string{"a", "b", "d"}).Draw(t, "tenant"))
				limit()
				if d := one(t, m, now, c).Decisions[0]; d.Allowed {
					taken[clock.Millis(d.ResetAt)] += escrow.Credits(c.Parts[0].Cost)
				}
			},
			"wait": func(t *rapid.T) { now += clock.Millis(rapid.SampledFrom([]int{1, 10, 60, 450}).Draw(t, "ms")) },
			"step": func(t *rapid.T) {
				now += clock.Millis(rapid.SampledFrom([]int{10, 60, 450}).Draw(t, "ms"))
				one(t, m, now, Step{To: now})
			},
			"sweep": func(*rapid.T) { one(t, m, now, nil) },
			"limit": func(t *rapid.T) {
				limit()
				p.Limit = escrow.Credits(rapid.IntRange(5, 40).Draw(t, "limit"))
				one(t, m, now, Policies{Put: []policy.Policy{p}})
			},
			"restore": func(*rapid.T) { m = thaw(outer, m.Freeze()) },
			"": func(t *rapid.T) {
				out := maps.Clone(taken)
				for h, a := range leased {
					if h.window > 0 {
						out[end(h.window)] += a.Granted - a.Returned
					}
				}
				for w, n := range out {
					if n > largest[w] {
						t.Fatalf("%d are outstanding in the window until %d, whose limit was %d: %v and %v",
							n, w, largest[w], taken, leased)
					}
				}
				if err := m.CheckConsistency(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// A tenant that a pattern names exactly gets its fair share of the rest of the first window, whatever
// other tenants have spent before its first request.
func TestNamedTenantsAreExpected(t *testing.T) {
	for _, begins := range []clock.Millis{0, 5000} {
		p := fixed("p", 100, 1000)
		p.Kind, p.Patterns = policy.FairShare, policy.Sizes{"gold": {Weight: 3000}, "x*": {Weight: 9000}}
		m := New()
		apply(t, m, begins, Bootstrap{ClusterID: "c", Settings: DefaultSettings()}, Policies{Put: []policy.Policy{p}})
		admitted := func(tenant string, now clock.Millis) (n int) {
			for apply(t, m, now, NewCheck("p", 1, tenant)).Results[0].Decisions[0].Allowed {
				n++
			}
			return n
		}
		if n := admitted("hog", begins); n < 24 || n > 26 {
			t.Errorf("at once a tenant beside one that weighs 3 is admitted %d of 100", n)
		}
		admitted("hog", begins+500)
		if n := admitted("gold", begins+500); n < 36 {
			t.Errorf("after half of the window the named tenant is admitted %d, half of its part is 37", n)
		}
		m = thaw(t, m.Freeze())
		if err := m.CheckConsistency(); err != nil {
			t.Error(err)
		}
	}
}

// A lease response reports the demand of all tenants. For a tenant that has made no request in this
// window yet, it uses the demand of the previous window.
func TestEdgesLearnDemandOfAllTenants(t *testing.T) {
	p := fixed("p", 100, 1000)
	p.Kind = policy.FairShare
	m := New()
	apply(t, m, 1000, Bootstrap{ClusterID: "c", Settings: DefaultSettings()}, Policies{Put: []policy.Policy{p}})
	seq := uint64(0)
	ask := func(edge, tenant string, expect escrow.Credits, now clock.Millis) LeaseResponse {
		seq++
		x := &Exchange{
			EdgeID: edge, Incarnation: 1, Seq: seq, Leases: []LeaseRequest{{Policy: "p", Key: tenant, Need: 5, Want: 5, Expect: expect}},
		}
		return apply(t, m, now, x).Results[0].Leases[0]
	}
	ask("e0", "a", 30, 1000)
	ask("e1", "a", 10, 1000)
	ask("e1", "b", 50, 1000)
	for _, now := range []clock.Millis{1000, 2000} {
		if o := ask("e0", "b", 20, now).Outlook; o.Demand != 110 || o.Holders != 4 {
			t.Errorf("at %d an edge is told of a demand of %d by %d, want 110 by 4", now, o.Demand, o.Holders)
		}
	}
	if a := ask("e0", "c", 1, 2000); a.Left != 100-a.Granted-5 {
		t.Errorf("an edge is told that %d are left, %d and 5 of 100 are outstanding", a.Left, a.Granted)
	}
}

// A tenant's lease is not renewed while more credits are outstanding than a lowered limit allows.
func TestLoweredLimitEndsTenantLeases(t *testing.T) {
	p := fixed("p", 100, 3_600_000)
	p.Kind = policy.FairShare
	m, now := New(), clock.Millis(3_500_000)
	apply(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()}, Policies{Put: []policy.Policy{p}})
	ask := LeaseRequest{Policy: "p", Key: "a", Need: 40, Want: 40}
	exchange := func() LeaseResponse {
		now++
		return apply(t, m, now, &Exchange{EdgeID: "e", Incarnation: 1, Seq: uint64(now), Leases: []LeaseRequest{ask}}).Results[0].Leases[0]
	}
	ask.Window = exchange().Window.Start
	if a := exchange(); a.Err != nil || a.Granted != 40 || a.TTL == 0 {
		t.Fatalf("under a limit of 100: %+v, want a renewed lease of 40", a)
	}
	p.Limit = 10
	apply(t, m, now, Policies{Put: []policy.Policy{p}})
	if a := exchange(); a.Err != nil || a.TTL != 0 {
		t.Errorf("under a limit of 10: %+v, want no renewal of the lease of 40", a)
	}
}

// If a policy becomes a fair share while it has Fleet leases, their window keeps its end, and no credits of
// the shared budget are leased in that window.
func TestSharingBeginsAfterFleetLeases(t *testing.T) {
	p := fixed("p", 10, 200)
	p.Leasing.ByNodes, p.FleetLeases = true, true
	m := New()
	apply(t, m, 1000, Bootstrap{ClusterID: "c", Settings: DefaultSettings()}, Policies{Put: []policy.Policy{p}},
		&FleetLease{Policy: "p", Key: "a", Wants: 1})
	p = fixed("p", 10, 100)
	p.Kind = policy.FairShare
	apply(t, m, 1010, Policies{Put: []policy.Policy{p}})
	for seq, tt := range []struct {
		now     clock.Millis
		granted escrow.Credits
	}{{1020, 0}, {1199, 0}, {1200, 3}} {
		x := &Exchange{EdgeID: "e", Incarnation: 1, Seq: uint64(seq + 1), Leases: []LeaseRequest{{Policy: "p", Key: "a", Need: 3, Want: 3}}}
		if a := apply(t, m, tt.now, x).Results[0].Leases[0]; a.Granted != tt.granted {
			t.Errorf("at %d an edge is granted %d, want %d: %+v", tt.now, a.Granted, tt.granted, a)
		}
		if err := m.CheckConsistency(); err != nil {
			t.Errorf("at %d: %v", tt.now, err)
		}
	}
}
