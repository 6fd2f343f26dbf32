package nodelease

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
)

// Clients that use exactly their limit through three nodes are not denied. Remaining counts down exactly
// unless the key is leased.
func TestExactlyTheLimit(t *testing.T) {
	for name, tt := range map[string]struct {
		policy policy.Policy
		exact  bool
	}{
		"a rule of Envoy":                  {windows(100, time.Hour), true},
		"a busy rule of Envoy":             {windows(1000, time.Hour), false},
		"federated with the default batch": {federated(100, time.Hour, 0), true},
		"federated with a batch":           {federated(100, time.Hour, 30), false},
		"batches":                          {leased(100, time.Hour, policy.Leasing{Batch: 30}), false},
	} {
		p, limit := tt.policy, int64(tt.policy.Limit)
		inCluster(t, func(t *testing.T, c *cluster) {
			c.SetLatency(time.Millisecond)
			nodes := []*node{c.holder("n1"), c.holder("n2"), c.holder("n3")}
			for i := range limit + 3 {
				node := nodes[min(i%5, 2)]
				if i > limit*3/4 {
					node = nodes[0] // The other nodes are left with their credits.
				}
				d, err := node.check(t.Context(), decide.EarnedCredits, fsm.Part{Policy: p.Name, Key: "k", Cost: 1})
				if err != nil {
					t.Fatal(err)
				}
				left := max(0, limit-i-1)
				if d.Allowed != (i < limit) || !d.Allowed && d.Reason != strategy.ReasonLimit ||
					d.Remaining < left || tt.exact && d.Remaining != left {
					t.Fatalf("%s, request %d: %+v", name, i+1, d)
				}
				time.Sleep(time.Millisecond)
			}
			if _, strict := c.counts(); tt.exact != (int64(strict) == limit+3) {
				t.Errorf("%s: %d of %d requests were strict checks", name, strict, limit+3)
			}
		}, p)
	}
}

// The checks of a key that cannot be leased cost the node no session, no table entry and no allocation in its edge.
func TestUnleasableKeysBypassTheEdge(t *testing.T) {
	for _, p := range []policy.Policy{windows(100, time.Minute), windows(300, time.Hour)} {
		inCluster(t, func(t *testing.T, c *cluster) {
			n, limit := c.holder("n1"), int64(p.Limit)
			for range 100 {
				d, err := n.check(t.Context(), decide.EarnedCredits, fsm.Part{Policy: p.Name, Key: "k", Cost: 1})
				if err != nil || !d.Allowed {
					t.Fatalf("got %+v, %v", d, err)
				}
			}
			parts := []policy.Part{{Policy: &p, Key: "k", Cost: 1}}
			decisions := []strategy.Decision{{Allowed: true, Limit: limit, Remaining: limit - 1}}
			allocations := testing.AllocsPerRun(100, func() {
				n.Spend(parts)
				n.RecordAdmission(parts, decisions)
				n.CorrectRemaining(parts[0], &decisions[0], 0)
			})
			if opened := n.edge.Load() != nil; opened || allocations != 0 {
				t.Errorf("limit %d: the node has opened its edge: %v; a check makes %v allocations", limit, opened, allocations)
			}
		}, p)
	}
}

// A limit that is too small to be leased in a long window is leased in a short one.
func TestSmallLimitOfAShortWindowIsLeased(t *testing.T) {
	p := windows(390, time.Second)
	inCluster(t, func(t *testing.T, c *cluster) {
		n := c.holder("n1")
		for range 1000 {
			if d, err := n.check(t.Context(), decide.EarnedCredits, fsm.Part{Policy: p.Name, Key: "k", Cost: 1}); err != nil || !d.Allowed {
				t.Fatalf("got %+v, %v", d, err)
			}
			time.Sleep(5 * time.Millisecond)
		}
		if _, strict := c.counts(); strict > 250 {
			t.Errorf("%d of 1000 requests were strict checks, want at most 250", strict)
		}
	}, p)
}

// A stack is decided locally only if the node has credits for all of its parts. Otherwise it goes through
// the log as a whole.
func TestCheckAll(t *testing.T) {
	team, user := leased(100, time.Minute, policy.Leasing{Batch: 10}), windows(3, time.Minute)
	user.Name = "user"
	inCluster(t, func(t *testing.T, c *cluster) {
		node := c.holder("n1")
		red, blue := fsm.Part{Policy: team.Name, Key: "red", Cost: 1}, fsm.Part{Policy: team.Name, Key: "blue", Cost: 2}
		ann := fsm.Part{Policy: user.Name, Cost: 2}
		for i, tt := range []struct {
			parts    []fsm.Part
			allowed  bool
			commands int // so far
		}{
			{[]fsm.Part{red, blue}, true, 1}, {[]fsm.Part{red, blue}, true, 1},
			{[]fsm.Part{red, ann}, true, 2}, {[]fsm.Part{red, ann}, false, 3},
		} {
			v, err := node.check(t.Context(), decide.ConfiguredCredits, tt.parts...)
			if _, n := c.counts(); err != nil || v.Allowed != tt.allowed || n != tt.commands {
				t.Errorf("request %d: %+v, %v after %d commands", i, v, err, n)
			}
			synctest.Wait()
		}
		if err := node.Close(); err != nil || c.out("red") != 3 {
			t.Errorf("Close = %v, with %d charged for 3 admitted requests", err, c.out("red"))
		}
	}, team, user)
}

// The keys of a CheckMany for which the node has no credits share one command. Each used to wait
// for a log entry of its own, so that a check of a thousand new keys timed out although they had
// been charged.
func TestNewKeysShareOneCommand(t *testing.T) {
	p := leased(100, time.Hour, policy.Leasing{Batch: 10})
	inCluster(t, func(t *testing.T, c *cluster) {
		n := c.holder("n1")
		c.decide(n, p, "leased", 2)
		r := &decide.Request{Charge: fsm.Charge{Mode: fsm.ModeEach}, Credits: decide.ConfiguredCredits}
		for _, key := range []string{"new", "leased", "other", "new", "leased"} {
			r.Parts = append(r.Parts, fsm.Part{Policy: p.Name, Key: key, Cost: 2})
		}
		res, err := n.decider.Decide(t.Context(), r)
		var left []int64
		for _, d := range res.Decisions {
			left = append(left, d.Remaining)
		}
		if _, strict := c.counts(); err != nil || strict != 2 || !slices.Equal(left, []int64{98, 96, 98, 96, 94}) {
			t.Errorf("%v are left after %d commands (%v), want the keys charged in order by one more command", left, strict, err)
		}
	}, p)
}

// A leased policy without windows is strict, and so is every policy after Close.
func TestStrictPolicies(t *testing.T) {
	p := leased(100, time.Hour, policy.Leasing{Batch: 30})
	rate := strategy.Params{Name: strategy.GCRA, Limit: 100, Period: 1e6, Burst: 100}
	gcra := policy.Policy{Name: "gcra", Strategy: rate.Name, Rate: rate, MaxKeys: 10, Leasing: p.Leasing}
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		c.decide(holder, p, "k", 5)
		c.decide(holder, gcra, "k", 5)
		if d := c.decide(holder, gcra, "k", 1); d.Remaining != 94 {
			t.Errorf("gcra: %+v, want 94 remaining", d)
		}
		if err := errors.Join(holder.Close(), holder.Close()); err != nil || c.out("k") != 5 {
			t.Errorf("Close = %v, with %d credits out; want the 5 that were used", err, c.out("k"))
		}
		if d := c.decide(holder, p, "k", 1); !d.Allowed || d.Remaining != 94 {
			t.Errorf("after Close: %+v", d)
		}
		if _, strict := c.counts(); strict != 4 {
			t.Errorf("%d strict checks, want 4", strict)
		}
	}, p, gcra)
}

// While the cluster is unreachable, the node spends its credits. After that, a federated policy denies
// requests with the reason UNAVAILABLE, and other policies return errors.
func TestClusterUnreachable(t *testing.T) {
	fed, two := federated(100, time.Minute, 3), leased(100, time.Minute, policy.Leasing{Batch: 3})
	two.Name = "two"
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		c.decide(holder, fed, "k", 1)
		c.decide(holder, two, "k", 1)
		c.SetFailure(errDown)
		for range 3 {
			if !c.decide(holder, fed, "k", 1).Allowed || !c.decide(holder, two, "k", 1).Allowed {
				t.Error("a request is denied although the node has credits")
			}
		}
		if d := c.decide(holder, fed, "k", 1); d.Allowed || d.Reason != strategy.ReasonUnavailable || d.RetryAfter != 1000 {
			t.Errorf("federated, cut off: %+v", d)
		}
		if d, err := holder.checkOne(t.Context(), &two, "k", 1); err == nil {
			t.Errorf("leased, cut off: %+v, want an error", d)
		}
		c.SetFailure(nil)
		if d := c.decide(holder, fed, "k", 1); !d.Allowed {
			t.Errorf("with the cluster back: %+v", d)
		}
	}, fed, two)
}

// A new batch size takes effect at the next lease request, and a new mode at once. A check under a deleted
// policy fails.
func TestPolicyChanges(t *testing.T) {
	p := leased(100, time.Hour, policy.Leasing{Batch: 3})
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		expectOut := func(want ...escrow.Credits) {
			t.Helper()
			c.apply(fsm.Policies{Put: []policy.Policy{p}})
			for i, w := range want {
				if d := c.decide(holder, p, "k", 1); !d.Allowed || c.out("k") != w {
					t.Errorf("check %d: %+v with %d credits out, want %d", i, d, c.out("k"), w)
				}
			}
		}
		expectOut(4, 4)
		p.Leasing.Batch = 5
		expectOut(4, 9, 9)
		p.Leasing = policy.Leasing{}
		expectOut(10, 11)
		c.apply(fsm.Policies{Delete: []string{"p"}})
		if d, err := holder.checkOne(t.Context(), &p, "other", 1); reason.Of(err) != reason.UnknownPolicy || d.Allowed {
			t.Errorf("deleted: %+v, %v", d, err)
		}
	}, p)
}

// Leased and strict checks together never exceed the limit in a window, and they reach the limit if
// there is enough demand.
func TestNodesShareOneLimit(t *testing.T) {
	p := leased(100, time.Second, policy.Leasing{Batch: 7, LowWater: 3, ReturnIdleAfter: 50})
	inCluster(t, func(t *testing.T, c *cluster) {
		c.SetLatency(time.Millisecond)
		nodes := []*node{c.holder("n1"), c.holder("n2"), c.holder("n3")}
		var mu sync.Mutex
		admitted := map[int64]int64{} // by the end of the window
		var work sync.WaitGroup
		stop := make(chan struct{})
		for i, n := range nodes {
			for j := range 4 {
				work.Go(func() {
					r := rand.New(rand.NewPCG(uint64(i), uint64(j)))
					for {
						select {
						case <-stop:
							return
						default:
						}
						cost := 1 + r.Int64N(3)
						var d strategy.Decision
						var err error
						if r.IntN(10) == 0 {
							d, err = n.check(t.Context(), decide.NoCredits, fsm.Part{Policy: p.Name, Key: "k", Cost: cost})
						} else {
							d, err = n.checkOne(t.Context(), &p, "k", cost)
						}
						if err != nil {
							t.Error(err)
							return
						}
						if d.Allowed {
							mu.Lock()
							admitted[d.ResetAt] += cost
							mu.Unlock()
						}
						time.Sleep(time.Duration(1+r.IntN(10)) * time.Millisecond)
					}
				})
			}
		}
		time.Sleep(5500 * time.Millisecond)
		close(stop)
		work.Wait()
		full := 0
		for end, n := range admitted {
			if n > 100 {
				t.Errorf("%d admitted in the window that ends at %d", n, end)
			}
			if n >= 98 { // a cost of 3 may not fit
				full++
			}
		}
		if full < 4 {
			t.Errorf("%v: few windows were used up", admitted)
		}
	}, p)
}

// Leased checks need only one log entry for each batch.
func TestLeasedCostsFewEntries(t *testing.T) {
	p := leased(10_000, time.Hour, policy.Leasing{Batch: 100})
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		for range 1000 {
			c.decide(holder, p, "k", 1)
		}
		if x, s := c.counts(); x > 12 || s != 1 {
			t.Errorf("%d exchanges and %d strict checks for 1000 checks in batches of 100", x, s)
		}
	}, p)
}

// In the last moments of a window, credits arrive too late to be spent. Checks then go through the
// log and are not denied.
func TestEndOfWindow(t *testing.T) {
	p := leased(100, time.Second, policy.Leasing{Batch: 10})
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		for i := range 200 {
			if d := c.decide(holder, p, "k", 1); !d.Allowed {
				t.Fatalf("check %d, %v: %+v far below the limit", i, time.Now(), d)
			}
			time.Sleep(time.Second - 200*time.Microsecond)
		}
	}, p)
}

// Abandon returns no credits.
func TestAbandon(t *testing.T) {
	p := leased(100, time.Hour, policy.Leasing{Batch: 30})
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		c.decide(holder, p, "k", 5)
		c.SetFailure(errDown)
		start := time.Now()
		holder.Abandon()
		if n := c.out("k"); n != 35 || time.Since(start) != 0 {
			t.Errorf("%d are out after %v, want the batch at once", n, time.Since(start))
		}
	}, p)
}

// With the sizing eoq, a node requests the batch sizes that the contract's learner computes.
func TestLedgerLearnsSizes(t *testing.T) {
	const length = 10 * time.Second
	p := leased(1e6, length, policy.Leasing{Batch: 1, Sizing: policy.EOQ, OrderCost: 20, StrandPenalty: 1})
	inCluster(t, func(t *testing.T, c *cluster) {
		holder := c.holder("n1")
		time.Sleep(time.Second)
		for window, want := range []int64{1, 3, 4, 5, 6, 7, 8, 9, 10, 10, 11, 12, 13} {
			for i := range 100 {
				if d := c.decide(holder, p, "k", 1); i == 0 && int64(c.out("k")) != 1+want {
					t.Errorf("window %d: %+v with %d credits out, want a batch of %d", window, d, c.out("k"), want)
				}
			}
			time.Sleep(length)
		}
	}, p)
}
