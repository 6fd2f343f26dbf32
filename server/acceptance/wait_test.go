//go:build slow

package acceptance

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// Each of these policies admits 2 requests a second.
var waitSpecs = map[string]string{
	"fixed":   "strategy: fixedWindow, limit: 2, period: 1s",
	"gcra":    "strategy: gcra, limit: 2, period: 1s, burst: 1",
	"bucket":  "strategy: tokenBucket, burst: 2, limit: 2, period: 1s",
	"log":     "strategy: slidingWindowLog, limit: 2, period: 1s",
	"sliding": "strategy: slidingWindow, limit: 2, period: 1s",
	"leaky":   "strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 1m",
	"fair":    "limit: 2, period: 1s, fairShare: true",
	"leased":  "strategy: fixedWindow, limit: 2, period: 1s, leasing: {}, fleetLeases: true, failOpen: false",
}

// runOnNode runs test in parallel with other tests, on virtual time, with one node.
func runOnNode(t *testing.T, policies string, test func(*testing.T, *testcluster.Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, testcluster.NewCluster(t, policies)) })
}

// A waitResult is the outcome of one call of Wait.
type waitResult struct {
	err error
	// after is the time from the start of the first call until this one returned.
	after time.Duration
}

// startWaiters calls Wait n times, each after the previous call has blocked or returned. The function that it
// returns waits for the results.
func startWaiters(ctx context.Context, l *edge.Limiter, key string, n int) (results func() []waitResult) {
	all, start := make([]waitResult, n), time.Now()
	var waiting sync.WaitGroup
	for i := range all {
		waiting.Go(func() {
			err := l.Wait(ctx, key, 1)
			all[i] = waitResult{err, time.Since(start)}
		})
		synctest.Wait()
	}
	return func() []waitResult {
		waiting.Wait()
		return all
	}
}

func TestWaitServesCallersInOrder(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		const callers = 20
		e := c.NewEdge()
		for policy := range waitSpecs {
			sleepUntilMultiple(time.Second)
			before := c.Leader().Server().Node().AppliedIndex()
			all := startWaiters(t.Context(), e.Limiter(policy), "k", callers)()
			for i, r := range all {
				earliest := time.Duration(i-1) * time.Second / 2
				if r.err != nil || r.after < earliest-10*time.Millisecond || i > 0 && r.after < all[i-1].after {
					t.Errorf("%s: caller %d returned %v after %v, want nil after at least %v", policy, i, r.err, r.after, earliest)
				}
			}
			if took := all[callers-1].after; took > 10*time.Second {
				t.Errorf("%s: the callers took %v", policy, took)
			}
			if entries := c.Leader().Server().Node().AppliedIndex() - before; entries > 3*callers {
				t.Errorf("%s: %d callers caused %d log entries", policy, callers, entries)
			}
		}
	})
}

// Serving one caller for each round trip would admit only 20 in a window.
func TestWaitDrainsALongQueue(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: fixedWindow, limit: 100, period: 1s"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewRegion("eu", testcluster.WithRoundTrip(50*time.Millisecond)).NewEdge().Limiter("api")
		sleepUntilMultiple(2 * time.Second)
		all := startWaiters(t.Context(), l, "k", 300)()
		for i, r := range all {
			if r.err != nil || r.after > 3*time.Second {
				t.Fatalf("caller %d returned %v after %v", i, r.err, r.after)
			}
		}
	})
}

func TestWaitFailsAtOnce(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		for policy := range waitSpecs {
			sleepUntilMultiple(time.Second)
			l, start := e.Limiter(policy), time.Now()
			if err := l.Wait(t.Context(), "k", 1000); !errors.Is(err, edge.ErrNeverAllowed) {
				t.Errorf("%s: a cost above the limit: %v", policy, err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 400*time.Millisecond)
			var err error
			for admitted := 0; err == nil && admitted < 5; admitted++ {
				err = l.Wait(ctx, "k", 1)
			}
			cancel()
			if !errors.Is(err, edge.ErrDeadlineTooSoon) || !errors.Is(err, context.DeadlineExceeded) ||
				time.Since(start) > 50*time.Millisecond {
				t.Errorf("%s: a short deadline: %v after %v", policy, err, time.Since(start))
			}
		}
		for _, policy := range []string{"fixed", "gcra", "leaky"} {
			sleepUntilMultiple(time.Second)
			ctx, cancel := context.WithTimeout(t.Context(), 1800*time.Millisecond)
			for i, r := range startWaiters(ctx, e.Limiter(policy), "queue", 8)() {
				isLate := i >= 4
				if errors.Is(r.err, edge.ErrDeadlineTooSoon) != isLate || r.after >= 1800*time.Millisecond {
					t.Errorf("%s: caller %d returned %v after %v", policy, i, r.err, r.after)
				}
			}
			cancel()
		}
		must(t, block(t.Context(), e.Keys(), "fixed", "blocked"))
		if err := e.Limiter("fixed").Wait(t.Context(), "blocked", 1); !errors.Is(err, edge.ErrNeverAllowed) {
			t.Errorf("a blocked key: %v", err)
		}
		if err := e.Limiter("nothing").Wait(t.Context(), "k", 1); !errors.Is(err, edge.ErrUnknownPolicy) {
			t.Errorf("an unknown policy: %v", err)
		}
	})
}

func TestCanceledWaitChargesNothing(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("leaky")
		must(t, l.Wait(t.Context(), "k", 1))
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(200*time.Millisecond, cancel)
		canceled, patient := startWaiters(ctx, l, "k", 3), startWaiters(t.Context(), l, "k", 1)
		for _, r := range canceled() {
			if !errors.Is(r.err, context.Canceled) {
				t.Errorf("a canceled caller returned %v", r.err)
			}
		}
		if r := patient()[0]; r.err != nil || r.after > 510*time.Millisecond {
			t.Errorf("the next caller returned %v after %v, want the next turn", r.err, r.after)
		}
	})
}

func TestLeakyBucketWaits(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		for _, a := range []api{sdk, sdkStack, sdkMeter, envoyRLS, httpCheck, grpcCharge, forwardAuth} {
			check, begin, key := a.newClient(c, 0), time.Now(), strings.ReplaceAll(a.name, " ", "")
			for i, timeout := range []time.Duration{time.Second, time.Second, 200 * time.Millisecond, time.Second} {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				d, err := check(ctx, "leaky", key, 1)
				cancel()
				// The last request gets the turn for which the third could not wait.
				turn := time.Duration(min(i, 2)) * 500 * time.Millisecond
				if d.Allowed != (i != 2) || d.Allowed && time.Since(begin).Round(10*time.Millisecond) != turn {
					t.Errorf("%s: request %d got %+v, %v after %v", a.name, i, d, err, time.Since(begin))
				}
			}
		}
	})
}

func TestWaitNoticesChanges(t *testing.T) {
	runOnNode(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		e, keys := c.NewEdge(), c.NewEdge().Keys()
		l := e.Limiter("small")
		must(t, l.Wait(t.Context(), "k", 10))
		results := startWaiters(t.Context(), l, "k", 5)
		for _, change := range []func(){
			func() { must(t, topUp(1)(t.Context(), keys, "small", "k")) },
			func() {
				c.ApplyPolicies(policyFile(map[string]string{"small": "strategy: fixedWindow, limit: 11, period: 1h"}))
			},
			func() { must(t, setLimit(12)(t.Context(), keys, "small", "k")) },
			func() { must(t, importLimit(13)(t.Context(), keys, "small", "k")) },
			func() { must(t, e.Close()) },
		} {
			time.Sleep(5 * time.Second)
			change()
		}
		for i, r := range results() {
			want := time.Duration(i+1) * 5 * time.Second
			if r.after < want || r.after > want+100*time.Millisecond || (r.err != nil) != (i == 4) ||
				i == 4 && !errors.Is(r.err, edge.ErrClosed) {
				t.Errorf("caller %d returned %v after %v, want %v", i, r.err, r.after, want)
			}
		}
	})
}

func TestWaitInAnOutage(t *testing.T) {
	runOnCluster(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("gcra")
		results := startWaiters(t.Context(), l, "k", 4)
		c.Leader().Kill()
		for i, r := range results() {
			if r.err != nil {
				t.Errorf("caller %d did not outlast a failover: %v", i, r.err)
			}
		}
		results = startWaiters(t.Context(), l, "k", 4)
		c.Leader().Kill()
		for i, r := range results() {
			if !errors.Is(r.err, edge.ErrUnavailable) || r.after > 6*time.Second {
				t.Errorf("caller %d returned %v after %v", i, r.err, r.after)
			}
		}
	})
}

func TestPeekTakesNothing(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		for _, e := range []*edge.Edge{c.NewEdge(), c.NewRegion("eu").NewEdge()} {
			for policy := range waitSpecs {
				sleepUntilMultiple(5 * time.Second)
				l := e.Limiter(policy)
				first, err := l.Peek(t.Context(), "k")
				second, _ := l.Peek(t.Context(), "k")
				if err != nil || !first.Allowed || first.Remaining != first.Limit || second.Remaining != first.Remaining {
					t.Errorf("%s: %+v, %v, and then %+v", policy, first, err, second)
				}
				checked, _ := l.Check(t.Context(), "k", 1)
				if d, err := l.Peek(t.Context(), "k"); err != nil || d.Remaining != checked.Remaining || d.Allowed != (d.Remaining > 0) {
					t.Errorf("%s: %+v, %v after %+v", policy, d, err, checked)
				}
			}
			if _, err := e.Limiter("nothing").Peek(t.Context(), "k"); !errors.Is(err, edge.ErrUnknownPolicy) {
				t.Errorf("an unknown policy: %v", err)
			}
		}
	})
}

func TestPeekOfLeasedKeysAndTokens(t *testing.T) {
	runOnNode(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		spendUntilLeased(t, []client{limiterClient(e)}, "hot", "k", 300)
		time.Sleep(100 * time.Millisecond) // A peek that overtakes a usage report misses that usage.
		if d, err := e.Limiter("hot").Peek(t.Context(), "k"); err != nil || !d.Allowed || d.Remaining != 700 || d.Held == 0 {
			t.Errorf("a leased key: %+v, %v", d, err)
		}
		_, err := e.Meter("tokens").Check(t.Context(), "k", 3)
		must(t, err)
		if d, err := e.Meter("tokens").Peek(t.Context(), "k"); err != nil || !d.Allowed || d.Remaining != 7 {
			t.Errorf("a token budget: %+v, %v", d, err)
		}
	})
}

// Callers of several edges that arrive, give up and cost different amounts together use the whole limit.
func TestWaitUnderContention(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: gcra, limit: 20, period: 1s, burst: 4"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		limiters := []*edge.Limiter{c.NewEdge().Limiter("api"), c.NewEdge().Limiter("api")}
		var admitted atomic.Int64
		var callers sync.WaitGroup
		end := time.Now().Add(5 * time.Second)
		for i := range 40 {
			callers.Go(func() {
				for cost := int64(1 + i%3); time.Now().Before(end); time.Sleep(33 * time.Millisecond) {
					ctx, cancel := context.WithCancel(t.Context())
					giveUp := time.AfterFunc(min(time.Until(end), time.Duration(1+i)*77*time.Millisecond), cancel)
					if err := limiters[i%2].Wait(ctx, "k", cost); err == nil {
						admitted.Add(cost)
					} else if !errors.Is(err, context.Canceled) {
						t.Error(err)
					}
					giveUp.Stop()
					cancel()
				}
			})
		}
		callers.Wait()
		if n := admitted.Load(); n < 97 || n > 104 {
			t.Errorf("%d units were admitted in 5 s, want about 100", n)
		}
	})
}
