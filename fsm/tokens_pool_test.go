package fsm

import (
	"bytes"
	"cmp"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testenv/property"
	"github.com/tkcoord/tkcoord/policy"
	"pgregory.net/rapid"
)

func fleet(name, pool string, budget escrow.Credits) policy.Policy {
	return policy.Policy{
		Name: name, Kind: policy.Meter, Meter: policy.FleetBudget, Pool: pool, Limit: budget, MaxKeys: 100,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 100},
	}
}

// The policies of one pool behave as the ThrottleKit contract specifies, with one counter for each
// pool, key and window. This holds even if policies are deleted and recreated, or the replica is
// restored. Debits of 1 never exceed the largest budget in total. A policy that changes its pool
// also counts in the old pool until the window ends.
func TestPoolIsOneBudget(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := New()
		now := clock.Millis(0)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		type counter struct{ pool, key string }
		served := map[counter]int64{} // in the current window
		type place struct{ now, before string }
		// at holds the pool of each policy. The field before is "" unless the policy has moved in
		// this window.
		at := map[string]place{}
		// gone holds, for each deleted policy, the pool in which it began the window.
		gone := map[string]string{}
		window := clock.Millis(0)
		var budget int64 = 10
		name := rapid.SampledFrom([]string{"a", "b", "c"})
		t.Repeat(map[string]func(*rapid.T){
			"wait": func(t *rapid.T) {
				now += clock.Millis(rapid.IntRange(1, 60).Draw(t, "ms"))
				if now/100 != window {
					window = now / 100
					clear(served)
					clear(gone)
					for n, p := range at {
						at[n] = place{now: p.now}
					}
				}
			},
			"put": func(t *rapid.T) {
				n, pool := name.Draw(t, "name"), rapid.SampledFrom([]string{"x", "y"}).Draw(t, "pool")
				if old, exists := at[n]; exists && old.now != pool {
					if old.before == "" {
						old.before = old.now
					}
					at[n] = place{pool, old.before}
				} else if !exists {
					at[n] = place{pool, gone[n]}
				}
				one(t, m, now, Policies{Put: []policy.Policy{fleet(n, pool, escrow.Credits(budget))}})
			},
			"delete": func(t *rapid.T) {
				n := name.Draw(t, "name")
				if in, exists := at[n]; exists {
					gone[n] = cmp.Or(in.before, in.now)
					delete(at, n)
					one(t, m, now, Policies{Delete: []string{n}})
					for range 70 { // until the sweep has removed the policy
						one(t, m, now, Digest{})
					}
				}
			},
			"debit": func(t *rapid.T) {
				n, key, tokens := name.Draw(t, "name"), rapid.SampledFrom([]string{"", "k"}).Draw(t, "key"),
					rapid.Int64Range(1, 4).Draw(t, "tokens")
				in, exists := at[n]
				res := one(t, m, now, &Debit{Policy: n, Key: key, Tokens: tokens})
				if !exists {
					if res.Err == nil {
						t.Fatalf("%s does not exist and answers %+v", n, res)
					}
					return
				}
				allowed := served[counter{in.now, key}] < budget && (in.before == "" || served[counter{in.before, key}] < budget)
				if allowed {
					served[counter{in.now, key}] += tokens
					if in.before != "" && in.before != in.now {
						served[counter{in.before, key}] += tokens
					}
				}
				if d := res.Decisions[0]; d.Allowed != allowed || d.ResetAt != int64(window+1)*100 {
					t.Fatalf("debit of %d by %s in %+v: %+v, want %v; served %v", tokens, n, in, d, allowed, served)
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
				if err := m.Check(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// maxKeys bounds the keys of a pool, and a key stops counting when its window ends.
func TestPoolIsBounded(t *testing.T) {
	p, q := fleet("p", "x", 10), fleet("q", "x", 10)
	p.MaxKeys, q.MaxKeys = 1, 2
	j := newJournal(t, DefaultSettings(), p, q)
	overflows := func(name, key string) bool {
		return j.apply(&Debit{Policy: name, Key: key, Tokens: 1}).Results[0].Decisions[0].Overflow
	}
	if a, b, c, d := overflows("p", "1"), overflows("p", "2"), overflows("q", "2"), overflows("q", "3"); a || !b || c || !d {
		t.Errorf("the debits overflow: %v, %v, %v, %v, want every second one", a, b, c, d)
	}
	j.now = 100
	for range 70 {
		j.apply()
	}
	if overflows("p", "3") {
		t.Error("a key overflows in the next window")
	}
}

// After a recovery, token budgets stay on hold until every lease of the lost cluster has ended. A
// lease of tokens may last as long as a window.
func TestPoolIsHeldAfterRecovery(t *testing.T) {
	alone := fleet("alone", "", 10)
	alone.Meter = policy.TokenBudget
	j := newJournal(t, DefaultSettings(), alone, fleet("p", "x", 10))
	j.apply(Recover{Generation: 2, To: 20})
	if got, want := j.m.Reopens(), []Reopening{{Policy: "alone", At: 121}, {Policy: "p", At: 121}}; !slices.Equal(got, want) {
		t.Errorf("Reopens() = %v, want %v", got, want)
	}
	for j.now = 120; j.now <= 121; j.now++ {
		if d := j.apply(&Debit{Policy: "p", Key: "k", Tokens: 1}).Results[0].Decisions[0]; d.Allowed != (j.now == 121) {
			t.Errorf("at %d: %+v", j.now, d)
		}
	}
}

// A recovery drops the previous pool of a policy, because the end of that pool's window is a time
// on the lost cluster's clock, which may have been years ahead.
func TestRecoveryEndsThePastPool(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fleet("p", "x", 10), fleet("q", "x", 10))
	j.now = 1_000_000
	j.apply(Policies{Put: []policy.Policy{fleet("p", "y", 10)}})
	j.apply(Recover{Generation: 2, To: 20})
	j.now = 121
	j.apply(&Debit{Policy: "q", Key: "k", Tokens: 10})
	if d := j.apply(&Debit{Policy: "p", Key: "k", Tokens: 1}).Results[0].Decisions[0]; !d.Allowed {
		t.Errorf("p is in another pool than q since the last window, and gets %+v", d)
	}
}

// A policy that has left a pool and is recreated with another window length does not count against
// the policies that have that window length in the old pool.
func TestPastPoolHasOnePeriod(t *testing.T) {
	longer := func(name, pool string) policy.Policy {
		p := fleet(name, pool, 10)
		p.Cadence.Period = 200
		return p
	}
	j := newJournal(t, DefaultSettings(), fleet("p", "x", 10), longer("q", "x"))
	j.apply(Policies{Delete: []string{"p"}})
	j.apply(Policies{Put: []policy.Policy{longer("p", "y")}})
	for _, name := range []string{"p", "q"} {
		if d := j.apply(&Debit{Policy: name, Key: "k", Tokens: 10}).Results[0].Decisions[0]; !d.Allowed {
			t.Errorf("%s: %+v", name, d)
		}
	}
}
