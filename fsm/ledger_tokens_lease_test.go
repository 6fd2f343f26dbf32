package fsm

import (
	"bytes"
	"fmt"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// tokens returns a token budget policy without a pool.
func tokens(name string, budget escrow.Credits) policy.Policy {
	return fleet(name, "", budget)
}

// Leases and debits share the budget of a key, across all policies of a pool. Edges are granted at
// most what is left, a debit is allowed as long as anything is left, and returned tokens become
// available to all. So a window's overshoot is less than its largest debit.
func TestLeasedTokensAreCounted(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		const budget = 20
		m, now, seq := New(), clock.Millis(0), uint64(0)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		names := []string{"a"}
		if rapid.Bool().Draw(t, "shared") {
			names = []string{"a", "b"}
			one(t, m, now, Policies{Put: []policy.Policy{fleet("a", "a", budget), fleet("b", "a", budget)}})
		} else {
			one(t, m, now, Policies{Put: []policy.Policy{tokens("a", budget)}})
		}
		type place struct{ edge, policy string }
		type block struct {
			escrow.Holding
			told escrow.Credits // the part of Returned that was reported to the cluster
		}
		held := map[place]*block{}
		end := clock.Millis(0) // the end of the current window
		// These totals are for the current window. Tokens that are returned late stay counted as
		// leased.
		var debited, largest, late escrow.Credits
		leased := func() escrow.Credits {
			n := late
			for _, h := range held {
				n += h.Granted - h.told
			}
			return n
		}
		roll := func() {
			if now >= end {
				clear(held)
				debited, largest, late = 0, 0, 0
			}
		}
		name := rapid.SampledFrom(names)
		t.Repeat(map[string]func(*rapid.T){
			"wait": func(t *rapid.T) { now += clock.Millis(rapid.IntRange(1, 40).Draw(t, "ms")) },
			"step": func(t *rapid.T) {
				roll()
				n, left := leased(), end-now
				one(t, m, now, Step{To: now + clock.Millis(rapid.IntRange(1, 250).Draw(t, "by"))})
				now = m.Now()
				if n > 0 && left > 0 {
					end = max(end, now+left) // edges may still spend their tokens
				}
			},
			"exchange": func(t *rapid.T) {
				roll()
				at := place{rapid.SampledFrom([]string{"e", "f"}).Draw(t, "edge"), "a"}
				h := held[at]
				if h == nil {
					h = &block{}
				}
				h.Used += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "used"))
				h.Returned += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "returned"))
				q := h.Request(0, escrow.Credits(rapid.Int64Range(0, 30).Draw(t, "want")))
				seq++
				res := one(t, m, now, &Exchange{EdgeID: at.edge, Incarnation: 1, Seq: seq, Leases: []LeaseRequest{{
					Policy: at.policy, Key: "k", Window: q.Window, Used: q.Used, Returned: q.Returned, Need: q.Want, Want: q.Want,
				}}})
				a := res.Leases[0]
				if a.Err != nil {
					t.Fatal(a.Err)
				}
				if h.Window.Start != a.Window.Start {
					late += h.Granted - h.told
					h = &block{Holding: escrow.Holding{Window: a.Window}}
					q.Want = max(0, q.Want-q.Used-q.Returned)
				}
				h.Window, h.told = a.Window, h.Returned
				held[at] = h
				if now >= end {
					end = a.Window.End
				}
				free := max(0, budget-leased()-debited)
				// A response without a TTL belongs to a recall, during which nothing is granted.
				if more := a.Granted - h.Granted; more != max(0, min(free, q.Want-h.Granted)) && (more != 0 || a.TTL > 0) {
					t.Fatalf("%v with %+v wants %d in all at %d and gets %d more of %d: %+v", at, h, q.Want, now, more, free, a)
				}
				h.Granted = a.Granted
				if a.Left != max(0, budget-leased()-debited) || a.Limit != budget {
					t.Fatalf("%d leased and %d debited of %d: %+v", leased(), debited, budget, a)
				}
			},
			"debit": func(t *rapid.T) {
				roll()
				n := rapid.Int64Range(1, 12).Draw(t, "tokens")
				all := leased()
				d := one(t, m, now, NewDebit(name.Draw(t, "policy"), "k", n)).Decisions[0]
				if d.Allowed != (all+debited < budget) {
					t.Fatalf("a debit with %d leased and %d debited of %d: %+v", all, debited, budget, d)
				}
				if d.Allowed {
					debited += escrow.Credits(n)
					largest = max(largest, escrow.Credits(n))
					end = clock.Millis(d.ResetAt)
				}
			},
			"restore": func(t *rapid.T) {
				var file bytes.Buffer
				if _, err := m.Freeze().WriteTo(&file); err != nil {
					t.Fatal(err)
				}
				var err error
				m, err = Restore(&file)
				if err != nil {
					t.Fatal(err)
				}
			},
			"": func(t *rapid.T) {
				if all := leased(); now < end && all+debited > budget+max(0, largest-1) {
					t.Fatalf("%d leased and %d debited of %d, the largest debit was %d", all, debited, budget, largest)
				}
				if err := m.Check(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// Tokens that were leased under a policy stay counted in its pool when the policy leaves it.
func TestLeasedTokensAndChanges(t *testing.T) {
	for name, change := range map[string][]Command{
		"pool":    {Policies{Put: []policy.Policy{fleet("p", "y", 10)}}},
		"period":  {Policies{Put: []policy.Policy{fixed("p", 10, 50)}}, Policies{Put: []policy.Policy{fleet("p", "p", 10)}}},
		"deleted": {Policies{Delete: []string{"p"}}, Policies{Put: []policy.Policy{fleet("p", "p", 10)}}},
	} {
		t.Run(name, func(t *testing.T) {
			j, seq := newJournal(t, DefaultSettings(), fleet("p", "p", 10), fleet("q", "p", 10)), uint64(0)
			ask := func(a LeaseRequest) LeaseResponse {
				seq++
				a.Policy, a.Key = "p", "k"
				return j.apply(&Exchange{EdgeID: "e", Incarnation: 1, Seq: seq, Leases: []LeaseRequest{a}}).Results[0].Leases[0]
			}
			j.now = 110
			first := ask(LeaseRequest{Need: 8, Want: 8})
			j.apply(NewDebit("q", "k", 2))
			for _, c := range change {
				j.must(c)
			}
			j.now = 120
			if a := ask(LeaseRequest{Window: first.Window.Start, Used: 3, Need: 10, Want: 10}); a.Granted > 8 || a.TTL != 0 {
				t.Errorf("with 5 unspent of the old window: %+v", a)
			}
			if d := j.apply(NewDebit("q", "k", 1)).Results[0].Decisions[0]; d.Allowed {
				t.Errorf("the others got %+v of a budget that was granted", d)
			}
			// The returned tokens reach the pool only if the policy is in it again.
			a := ask(LeaseRequest{Window: first.Window.Start, Used: 3, Returned: 5})
			if n, want := j.drainTokens("q", "k"), map[bool]int{true: 0, false: 5}[name == "pool"]; n != want {
				t.Errorf("after %+v the others got %d tokens, want %d", a, n, want)
			}
		})
	}
}

// However a policy changes while edges hold its tokens, the state stays consistent.
func TestLeasedTokensOutliveChanges(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m, now, seq := New(), clock.Millis(0), uint64(0)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{fleet("p", "p", 10), fleet("q", "p", 12)}})
		federated := fixed("p", 10, 100)
		federated.Leasing.ByNodes, federated.FleetLeases = true, true
		longer := fleet("p", "p", 10)
		longer.Cadence.Period = 150
		forms := []policy.Policy{fleet("p", "p", 10), fleet("p", "y", 8), fleet("p", "z", 10), tokens("p", 10), federated, longer}
		held := map[string]*escrow.Holding{}
		name := rapid.SampledFrom([]string{"p", "q"})
		t.Repeat(map[string]func(*rapid.T){
			"wait": func(t *rapid.T) { now = m.Now() + clock.Millis(rapid.IntRange(0, 60).Draw(t, "ms")) },
			"step": func(t *rapid.T) {
				one(t, m, now, Step{To: m.Now() + clock.Millis(rapid.IntRange(1, 250).Draw(t, "by"))})
			},
			"put": func(t *rapid.T) {
				one(t, m, now, Policies{Put: []policy.Policy{rapid.SampledFrom(forms).Draw(t, "form")}})
			},
			"delete": func(t *rapid.T) {
				one(t, m, now, Policies{Put: forms[:1]})
				one(t, m, now, Policies{Delete: []string{"p"}})
			},
			"debit":   func(t *rapid.T) { one(t, m, now, NewDebit(name.Draw(t, "policy"), "k", 3)) },
			"reserve": func(t *rapid.T) { one(t, m, now, &FleetLease{Policy: "p", Key: "k", Wants: 2}) },
			"exchange": func(t *rapid.T) {
				p := name.Draw(t, "policy")
				h := held[p]
				if h == nil {
					h = &escrow.Holding{}
					held[p] = h
				}
				h.Used += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "used"))
				h.Returned += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "returned"))
				q := h.Request(0, escrow.Credits(rapid.Int64Range(0, 12).Draw(t, "want")))
				seq++
				a := one(t, m, now, &Exchange{EdgeID: "e", Incarnation: 1, Seq: seq, Leases: []LeaseRequest{{
					Policy: p, Key: "k", Window: q.Window, Used: q.Used, Returned: q.Returned, Need: q.Want, Want: q.Want,
				}}}).Leases[0]
				if a.Err != nil {
					return // The policy is deleted, or is not leased.
				}
				if h.Window.Start != a.Window.Start {
					*h = escrow.Holding{}
				}
				h.Window, h.Granted = a.Window, a.Granted
			},
			"": func(t *rapid.T) {
				if err := m.Check(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// The client of a Fleet lease is told when the lease's window ends. The window must last until
// then, even if the policy was a token budget in the meantime.
func TestFleetLeasesOutliveATokenBudget(t *testing.T) {
	const hour = 3_600_000
	p := fixed("p", 10, hour)
	p.Leasing.ByNodes, p.FleetLeases = true, true
	budget := tokens("p", 10)
	budget.Cadence = p.Cadence
	j := newJournal(t, DefaultSettings(), p)
	reserve := func() escrow.Credits {
		return j.apply(&FleetLease{Policy: "p", Key: "k", Wants: 7}).Results[0].FleetGrant.Granted
	}
	first := reserve()
	j.apply(Policies{Put: []policy.Policy{budget}})
	a := j.apply(&Exchange{
		EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 1}},
	}).Results[0].Leases[0]
	j.apply(Policies{Put: []policy.Policy{p}})
	j.now = hour / 2
	if second := reserve(); first != 7 || a.Granted != 1 || second != 2 {
		t.Errorf("%d and %d were reserved of 10 in one window, and %d leased in between", first, second, a.Granted)
	}
}

// A key with leased tokens counts against maxKeys.
func TestTokenLeasingIsBounded(t *testing.T) {
	p := tokens("p", 10)
	p.MaxKeys = 2
	j := newJournal(t, DefaultSettings(), p)
	x := &Exchange{EdgeID: "e", Incarnation: 1, Seq: 1}
	for i := range 3 {
		x.Leases = append(x.Leases, LeaseRequest{Policy: "p", Key: fmt.Sprint(i), Need: 1, Want: 1})
	}
	a := j.apply(x).Results[0].Leases
	if a[0].Err != nil || a[1].Err != nil || a[2].Err == nil {
		t.Errorf("got %v, %v, %v", a[0].Err, a[1].Err, a[2].Err)
	}
	if _, all := j.m.Policies(); all[0].Counters.LiveKeys != 2 {
		t.Errorf("%d keys are counted", all[0].Counters.LiveKeys)
	}
}
