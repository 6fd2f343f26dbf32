package fsm

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

func fleet(name, pool string, budget escrow.Credits) policy.Policy {
	p := policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Overdraft: true, Limit: budget, MaxKeys: 100,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 100},
	}
	if pool != name {
		p.Counter = pool
	}
	return p
}

// The policies of one pool have one count for each key and window, which each compares with its own budget. The
// count lasts while the pool has a member, whichever policies join or leave it, also in one change, and
// whether or not the replica is restored. The policy "x" may own the count of the pool "x".
func TestPoolIsOneBudget(t *testing.T) {
	budgets := map[string]int64{"a": 10, "b": 6, "x": 8}
	property.Check(t, func(t *rapid.T) {
		m, now := New(), clock.Millis(0)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		served := map[string]int64{} // by pool, in the current window
		pools := map[string]string{} // by policy
		name := rapid.SampledFrom([]string{"a", "b", "x"})
		t.Repeat(map[string]func(*rapid.T){
			"wait": func(t *rapid.T) {
				before := now
				now += clock.Millis(rapid.IntRange(1, 60).Draw(t, "ms"))
				if now/100 != before/100 {
					clear(served)
				}
			},
			"change": func(t *rapid.T) {
				var c Policies
				for _, n := range rapid.SliceOfNDistinct(name, 1, 3, rapid.ID).Draw(t, "names") {
					if pool := rapid.SampledFrom([]string{"x", "y", ""}).Draw(t, "pool"); pool != "" {
						c.Put, pools[n] = append(c.Put, fleet(n, pool, escrow.Credits(budgets[n]))), pool
					} else if pools[n] != "" {
						c.Delete = append(c.Delete, n)
						delete(pools, n)
					}
				}
				if err := one(t, m, now, c).Err; err != nil {
					t.Fatal(err)
				}
				now++ // A revoked window lasts at least 1 ms.
				maps.DeleteFunc(served, func(pool string, _ int64) bool {
					return now%100 == 0 || !slices.Contains(slices.Collect(maps.Values(pools)), pool)
				})
			},
			"sweep": func(t *rapid.T) { one(t, m, now, Sweep{}) },
			"debit": func(t *rapid.T) {
				n, tokens := name.Draw(t, "name"), rapid.Int64Range(1, 4).Draw(t, "tokens")
				res := one(t, m, now, NewDebit(n, "k", tokens))
				if pools[n] == "" {
					if !errors.Is(res.Err, ErrUnknownPolicy) {
						t.Fatalf("%s does not exist and answers %+v", n, res)
					}
					return
				}
				allowed := served[pools[n]] < budgets[n]
				if allowed {
					served[pools[n]] += tokens
				}
				d := res.Decisions[0]
				if d.Allowed != allowed || d.Remaining != max(0, budgets[n]-served[pools[n]]) || d.ResetAt != int64(now/100+1)*100 {
					t.Fatalf("debit of %d under %s: %+v, want %v; the pools %v have served %v", tokens, n, d, allowed, pools, served)
				}
			},
			"restore": func(t *rapid.T) { m = restoredCopy(t, m) },
			"": func(t *rapid.T) {
				if err := m.Check(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// Only the policy that has the name of its pool is leased, and it does not lease the windows that it has taken
// over from another owner, because they may have an account that its holder has forgotten.
func TestPoolIsLeasedUnderItsName(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fleet("x", "x", 10), fleet("q", "x", 10))
	j.now = 110
	if resp := j.leaseFor("e", "x", 0, 0, 0, 8); resp.Granted != 8 {
		t.Fatalf("the lease under the pool's name: %+v", resp)
	}
	request := func(name string) LeaseResponse {
		leases := []LeaseRequest{{Policy: name, Key: "k", Need: 1, Want: 1}}
		return j.must(&Exchange{EdgeID: "e", Incarnation: 1, Seq: j.m.Index() + 1000, Leases: leases}).Leases[0]
	}
	if resp := request("q"); !errors.Is(resp.Err, ErrUnsupported) {
		t.Errorf("the lease under another name: %+v", resp)
	}
	j.must(Policies{Delete: []string{"x"}})
	j.must(Policies{Put: []policy.Policy{fleet("x", "x", 10)}})
	j.reload()
	if resp := request("x"); !errors.Is(resp.Err, ErrExhausted) {
		t.Errorf("the lease of a window from before the deletion: %+v", resp)
	}
	if n := j.drainTokens("x", "k"); n != 2 {
		t.Errorf("%d tokens were debited beside the 8 leased ones, want 2", n)
	}
	j.now = 200
	if resp := request("x"); resp.Granted != 1 {
		t.Errorf("the lease of the next window: %+v", resp)
	}
}

// A plan asks for consent if a policy gives up a count, but not if a deleted policy can get it back.
func TestPreviewOfAPool(t *testing.T) {
	const other = "\n  q: {limit: 1000, period: 1d, overdraft: true, counter: p}"
	const elsewhere = perDay + ", counter: elsewhere"
	for _, tt := range []struct {
		before, after string
		hasOther      bool
		forgets       bool
	}{
		{poolPerDay, deletion, true, false},
		{poolPerDay, perDay, true, false},
		{poolPerDay, elsewhere, true, true},
		{elsewhere, poolPerDay, true, true},
		{poolPerDay, perDay, false, false},
		{perDay, poolPerDay, false, false},
	} {
		j := newChangeJournal(t, tt.before)
		if tt.hasOther {
			j.must(Policies{Put: policiesOfFile(t, other)})
		}
		j.spend("ann", 30)
		if got := j.preview(tt.after); (len(got) == 1 && got[0].NeedsConsent && got[0].Units == 30) != tt.forgets {
			t.Errorf("%+v: the effects are %+v", tt, got)
		}
		j.change(tt.after)
		if tt.after == deletion {
			j.change(tt.before)
		}
		j.pass(1)
		j.wantLeft("ann", map[bool]int64{true: 1000, false: 970}[tt.forgets])
	}
}

// The policies of a pool share its recovery hold.
func TestPoolIsReopenedTogether(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fleet("p", "x", 10), fleet("q", "x", 10))
	j.must(NewDebit("p", "k", 4))
	j.must(Recover{Generation: 2, To: 20})
	j.now = 21
	j.must(Reopen{Policies: []string{"q"}})
	j.reload()
	if n := j.drainTokens("p", "k"); n != 6 {
		t.Errorf("%d tokens were debited after the other policy was reopened, want 6", n)
	}
}

// maxKeys bounds the keys of a pool, and a key stops counting when its window ends.
func TestPoolIsBounded(t *testing.T) {
	p, q := fleet("p", "x", 10), fleet("q", "x", 10)
	p.MaxKeys, q.MaxKeys = 1, 2
	j := newJournal(t, DefaultSettings(), p, q)
	overflows := func(name, key string) bool {
		return j.apply(NewDebit(name, key, 1)).Results[0].Decisions[0].Overflow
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
	j := newJournal(t, DefaultSettings(), alone, fleet("p", "x", 10))
	j.apply(Recover{Generation: 2, To: 20})
	if got, want := j.m.Reopens(), []Reopening{{Policy: "alone", At: 121}, {Policy: "p", At: 121}}; !slices.Equal(got, want) {
		t.Errorf("Reopens() = %v, want %v", got, want)
	}
	for j.now = 120; j.now <= 121; j.now++ {
		if d := j.apply(NewDebit("p", "k", 1)).Results[0].Decisions[0]; d.Allowed != (j.now == 121) {
			t.Errorf("at %d: %+v", j.now, d)
		}
	}
}

// A policy that has left a pool and is recreated with another window length does not count against
// the policies that have that window length in the old pool.
func TestPoolHasOnePeriod(t *testing.T) {
	longer := func(name, pool string) policy.Policy {
		p := fleet(name, pool, 10)
		p.Cadence.Period = 200
		return p
	}
	j := newJournal(t, DefaultSettings(), fleet("p", "x", 10), longer("q", "x"))
	j.apply(Policies{Delete: []string{"p"}})
	j.apply(Policies{Put: []policy.Policy{longer("p", "y")}})
	for _, name := range []string{"p", "q"} {
		if d := j.apply(NewDebit(name, "k", 10)).Results[0].Decisions[0]; !d.Allowed {
			t.Errorf("%s: %+v", name, d)
		}
	}
}

// A key with a record under one policy of a pool starts from what another policy has counted in the sketch.
func TestPoolSharesItsSketch(t *testing.T) {
	p, q := fleet("p", "x", 10), fleet("q", "x", 10)
	p.MaxKeys, q.MaxKeys = 1, 1
	j := newJournal(t, DefaultSettings(), p, q)
	j.setSize("p", "k", policy.Size{Limit: 12})
	j.must(NewDebit("q", "first", 1))
	j.must(NewDebit("q", "k", 7))
	if n := j.drainTokens("p", "k"); n != 5 {
		t.Errorf("%d tokens were debited after 7 of 12, want 5", n)
	}
}

// The root has the counts of inherited policies, so they join no pool in a region, even if the region repeats them.
func TestInheritedPolicyJoinsNoPool(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fleet("own", "x", 10))
	c := Policies{Put: []policy.Policy{fleet("x", "x", 10)}}
	c.messages = []policyMessage{mustMarshal(&c.Put[0])}
	j.m.changePolicies(c, true)
	j.m.changePolicies(c, false)
	j.apply()
	if err := j.m.checkPools(); err != nil || j.m.lookUpPolicy([]byte("own")).countOwner != "" {
		t.Errorf("the region's own policy counts under the root's: %v", err)
	}
}

// Two parts of a stack that share a count are both counted, also in the sketch.
func TestPoolCountsBothPartsInTheSketch(t *testing.T) {
	p, q := fleet("p", "x", 100), fleet("q", "x", 100)
	p.MaxKeys, q.MaxKeys = 1, 1
	j := newJournal(t, DefaultSettings(), p, q)
	j.must(NewDebit("p", "first", 1))
	j.must(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 10}, {Policy: "q", Key: "k", Cost: 20}}})
	if n := j.drainTokens("p", "k"); n != 70 {
		t.Errorf("%d tokens were debited after 30 of 100, want 70", n)
	}
}

// A holder's totals from before its policy joined a pool belong to an earlier window. If they were refused as
// impossible, the holder would give up its session, and with it the leases of all policies.
func TestHolderFollowsItsPolicyIntoAPool(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 50), fleet("q", "p", 10))
	j.now = 110
	lease := j.leaseFor("e", "p", 0, 0, 0, 8)
	j.now++
	j.must(Policies{Put: []policy.Policy{fleet("p", "p", 10)}})
	if resp := j.leaseFor("e", "p", lease.Window.Start, 4, 0, 8); resp.Err != nil || resp.Window.Start <= lease.Window.Start {
		t.Errorf("after the lease %+v, the holder got %+v", lease, resp)
	}
	if err := j.m.Check(); err != nil {
		t.Error(err)
	}
}

// A key starts from what the sketch of a pool has counted, also after the key's policy has become the only one and has left the pool.
func TestSketchOutlivesItsPool(t *testing.T) {
	p, q, alone := fleet("p", "p", 10), fleet("q", "p", 10), tokens("p", 10)
	p.MaxKeys, q.MaxKeys, alone.MaxKeys = 1, 1, 1
	j := newJournal(t, DefaultSettings(), p, q)
	j.setSize("p", "k", policy.Size{Limit: 12})
	j.must(NewDebit("q", "first", 1))
	j.must(NewDebit("q", "k", 7))
	j.must(Policies{Delete: []string{"q"}})
	j.must(Policies{Put: []policy.Policy{alone}})
	j.reload()
	if n := j.drainTokens("p", "k"); n != 5 {
		t.Errorf("%d tokens were debited after 7 of 12, want 5", n)
	}
}

// The holders of a pool's leased policy can return their credits after that policy was deleted and added again.
func TestHolderReturnsCreditsToARecreatedPolicy(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fleet("p", "p", 10), fleet("q", "p", 10))
	j.now = 110
	lease := j.leaseFor("e", "p", 0, 0, 0, 8)
	j.must(Policies{Delete: []string{"p"}})
	j.must(Policies{Put: []policy.Policy{fleet("p", "p", 10)}})
	if resp := j.leaseFor("e", "p", lease.Window.Start, 3, 0, 10); resp.Err != nil || resp.Granted != 8 || resp.TTL != 0 {
		t.Errorf("the holder of 8 credits got %+v, want no more credits, and a TTL of 0", resp)
	}
	j.leaseFor("e", "p", lease.Window.Start, 3, 5, 0)
	if n := j.drainTokens("q", "k"); n != 7 {
		t.Errorf("%d tokens were debited after the holder has used 3 of 10, want 7", n)
	}
}
