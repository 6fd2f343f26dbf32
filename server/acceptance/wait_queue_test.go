//go:build slow

package acceptance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server"
)

// These tests cover the rules of the leader's queues; see docs/decisions/waiting.md.

// startWorkers has n workers call wait in a loop. It returns the number of their admissions, and a function that stops them.
func startWorkers(t *testing.T, n int, wait func(ctx context.Context, worker int) error) (admitted *atomic.Int64, stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	admitted = new(atomic.Int64)
	var workers sync.WaitGroup
	for i := range n {
		workers.Go(func() {
			for ctx.Err() == nil {
				if err := wait(ctx, i); err == nil {
					admitted.Add(1)
				} else if ctx.Err() == nil {
					t.Errorf("worker %d: %v", i, err)
					return
				}
			}
		})
	}
	return admitted, func() {
		cancel()
		workers.Wait()
		time.Sleep(time.Second) // The requests are withdrawn in the background.
	}
}

// waitingFor returns the function for startWorkers that waits for one unit of the key "k".
func waitingFor(l *edge.Limiter) func(context.Context, int) error {
	return func(ctx context.Context, _ int) error { return l.Wait(ctx, "k", 1) }
}

// waitOverHTTP waits for one unit of the key "k" in a single call at a node.
func waitOverHTTP(ctx context.Context, c *testcluster.Cluster, node *testcluster.Node, policy string) error {
	d, err := postJSON(ctx, c.HTTPClient(), node.APIURL()+"/v1/check", fmt.Sprintf(`{"policy": %q, "key": "k", "wait_ms": 10000}`, policy))
	if err == nil && !d.Allowed {
		err = fmt.Errorf("denied: %+v", d)
	}
	return err
}

func openEdge(t *testing.T, c *testcluster.Cluster, configure func(*edge.Config)) *edge.Edge {
	cfg := c.EdgeConfig()
	configure(&cfg)
	e, err := edge.Open(t.Context(), cfg)
	must(t, err)
	t.Cleanup(func() { _ = e.Close() }) // The cluster may be down.
	return e
}

func TestWaitersUseALeakyBucketFully(t *testing.T) {
	for rate, seconds := range map[int64]int64{5: 40, 100: 5, 1000: 2} {
		t.Run(fmt.Sprint(rate), func(t *testing.T) {
			logs := raftLogs{}
			specs := map[string]string{"api": fmt.Sprintf("strategy: leakyBucket, limit: %d, period: 1s, maxDelay: 1s", rate)}
			runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) {
				admitted, stop := startWorkers(t, 150, waitingFor(c.NewEdge().Limiter("api")))
				defer stop()
				time.Sleep(time.Second)
				before, index := admitted.Load(), logEntries(c)
				time.Sleep(time.Duration(seconds) * time.Second)
				got, commands := admitted.Load()-before, int64(logs.countCommands(t, c, index))
				t.Logf("%d of %d turns were used, with %d commands", got, rate*seconds, commands)
				if got*100 < rate*seconds*99 || got > rate*seconds+1 || commands > got*3/2 {
					t.Error("want 99 to 100 % of the turns, and about one command for each")
				}
			}, testcluster.WithServerConfig(logs.capture))
		})
	}
}

// The callers wait through all nodes and two APIs. Those of the SDK wait for longer than one call lasts.
func TestWaitersKeepTheirOrder(t *testing.T) {
	for name, fault := range map[string]func(*testcluster.Node){
		"no fault": nil, "killed leader": (*testcluster.Node).Kill, "stopped leader": (*testcluster.Node).Stop,
	} {
		t.Run(name, func(t *testing.T) {
			runOnCluster(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
				const callers = 50
				l, followers, served := c.NewEdge().Limiter("leaky"), followersOf(c), make(chan int, callers)
				var waiting sync.WaitGroup
				for i := range callers {
					waiting.Go(func() {
						wait := func() error { return l.Wait(t.Context(), "k", 1) }
						if i < 12 && i%3 < 2 {
							wait = func() error { return waitOverHTTP(t.Context(), c, followers[i%3], "leaky") }
						}
						if err := wait(); err != nil {
							t.Errorf("caller %d: %v", i, err)
						}
						served <- i
					})
					time.Sleep(time.Millisecond)
				}
				if fault != nil {
					time.Sleep(1200 * time.Millisecond)
					fault(c.Leader())
				}
				waiting.Wait()
				var order []int
				for range callers {
					order = append(order, <-served)
				}
				if fault != nil { // The new leader's first turn goes to the caller that finds it first.
					order = slices.Delete(order, 3, 4)
				}
				if !slices.IsSorted(order) {
					t.Errorf("the callers were served in the order %v", order)
				}
			})
		})
	}
}

func TestWaitersDelayNoOtherCall(t *testing.T) {
	runOnCluster(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		follower := followersOf(c)[0]
		for name, site := range map[string]*testcluster.Cluster{"follower": c, "region": c.NewRegion("eu")} {
			node := follower
			if site != c {
				node = site.Nodes[0]
			}
			ctx, cancel := context.WithCancel(t.Context())
			var waiting sync.WaitGroup
			for range 40 {
				waiting.Go(func() { _ = waitOverHTTP(ctx, site, node, "leaky") }) // Most are canceled.
				time.Sleep(time.Millisecond)
			}
			begin := time.Now()
			d, err := postJSON(t.Context(), site.HTTPClient(), node.APIURL()+"/v1/check", `{"policy": "leaky", "key": "other"}`)
			if !d.Allowed || time.Since(begin) > 20*time.Millisecond {
				t.Errorf("%s: a check of another key got %+v, %v after %v", name, d, err, time.Since(begin))
			}
			cancel()
			waiting.Wait()
			if err := waitOverHTTP(t.Context(), site, node, "leaky"); err != nil || time.Since(begin) > 520*time.Millisecond {
				t.Errorf("%s: after the others had left, a caller got %v after %v", name, err, time.Since(begin))
			}
			time.Sleep(time.Second)
		}
	})
}

// Twenty callers arrive just before the end of the quota's window. Their checks wait by default.
func TestWaitersAreChargedAtTheirTurns(t *testing.T) {
	const paced, quota = "strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 30s", "strategy: fixedWindow, limit: 10, period: 5s"
	policies := policyFile(map[string]string{"paced": paced, "quota": quota, "both": paced + ", windows: {quota: {" + quota + "}}"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		for _, parts := range [][]edge.Part{
			{{Limiter: e.Limiter("both")}},
			{{Limiter: e.Limiter("paced")}, {Limiter: e.Limiter("quota")}},
		} {
			sleepUntilMultiple(5 * time.Second)
			begin := time.Now()
			time.Sleep(4700 * time.Millisecond)
			var windows [4]atomic.Int64
			var callers sync.WaitGroup
			for range 20 {
				callers.Go(func() {
					if d, _ := edge.CheckAll(t.Context(), parts...); d.Allowed {
						windows[time.Since(begin)/(5*time.Second)].Add(1)
					}
				})
			}
			callers.Wait()
			if got := [...]int64{windows[0].Load(), windows[1].Load(), windows[2].Load()}; got != [...]int64{2, 10, 8} {
				t.Errorf("with %d parts, the windows had %v calls", len(parts), got)
			}
		}
	})
}

func TestLargeCostDoesNotStarve(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: tokenBucket, limit: 20, period: 1s, burst: 20"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		_, stop := startWorkers(t, 5, waitingFor(c.NewEdge().Limiter("api")))
		defer stop()
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		must(t, c.NewEdge().Limiter("api").Wait(ctx, "k", 10))
	})
}

func TestStackOfTwoBusyKeysIsServed(t *testing.T) {
	for name, spec := range map[string]string{
		"leaky": "strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s", "gcra": "strategy: gcra, limit: 5, period: 1s, burst: 1",
	} {
		t.Run(name, func(t *testing.T) {
			runOnNode(t, policyFile(map[string]string{"a": spec, "b": spec}), func(t *testing.T, c *testcluster.Cluster) {
				e := c.NewEdge()
				ofA, stopA := startWorkers(t, 3, waitingFor(e.Limiter("a")))
				defer stopA()
				time.Sleep(70 * time.Millisecond)
				ofB, stopB := startWorkers(t, 3, waitingFor(e.Limiter("b")))
				defer stopB()
				var longest time.Duration
				stacks, stop := startWorkers(t, 1, func(ctx context.Context, _ int) error {
					defer func(begin time.Time) { longest = max(longest, time.Since(begin)) }(time.Now())
					return edge.WaitAll(ctx, edge.Part{Limiter: e.Limiter("a"), Key: "k"}, edge.Part{Limiter: e.Limiter("b"), Key: "k"})
				})
				time.Sleep(20 * time.Second)
				used := min(ofA.Load(), ofB.Load()) + stacks.Load()
				stop()
				t.Logf("%d stacks waited for up to %v, and each key had at least %d of 100 turns", stacks.Load(), longest, used)
				// A key without a burst loses up to one turn while a stack keeps its place.
				if longest > 1200*time.Millisecond || used < 78 {
					t.Error("want about a second, and at most one lost turn for each stack")
				}
			})
		})
	}
}

func TestSlowKeyDoesNotHoldUpASharedOne(t *testing.T) {
	policies := policyFile(map[string]string{
		"shared": "strategy: gcra, limit: 20, period: 1s, burst: 2", "user": "strategy: gcra, limit: 1, period: 5s, burst: 1",
	})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		singles, stop := startWorkers(t, 3, waitingFor(e.Limiter("shared")))
		defer stop()
		stacks, stop := startWorkers(t, 10, func(ctx context.Context, _ int) error {
			return edge.WaitAll(ctx, edge.Part{Limiter: e.Limiter("shared"), Key: "k"}, edge.Part{Limiter: e.Limiter("user"), Key: "ann"})
		})
		defer stop()
		time.Sleep(18 * time.Second)
		if singles.Load() < 350 || stacks.Load() != 4 {
			t.Errorf("%d single requests and %d stacks were admitted, want about 356 and 4", singles.Load(), stacks.Load())
		}
	})
}

// While a stack waits for the shared key, another request takes the unit of its slow key.
func TestStackGivesUpItsPlaceForALongerWait(t *testing.T) {
	policies := policyFile(map[string]string{
		"shared": "strategy: gcra, limit: 1, period: 1s, burst: 1", "user": "strategy: gcra, limit: 1, period: 1m, burst: 1",
	})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		shared, user := e.Limiter("shared"), e.Limiter("user")
		must(t, shared.Wait(t.Context(), "k", 1))
		_, stop := startWorkers(t, 1, func(ctx context.Context, _ int) error {
			return edge.WaitAll(ctx, edge.Part{Limiter: shared, Key: "k"}, edge.Part{Limiter: user, Key: "ann"})
		})
		defer stop()
		time.Sleep(100 * time.Millisecond)
		must(t, user.Wait(t.Context(), "ann", 1))
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		must(t, shared.Wait(ctx, "k", 1))
	})
}

// The first waiter needs more than the key has left, so smaller requests would fit.
func TestRequestsBehindALargeWaiter(t *testing.T) {
	policies := policyFile(map[string]string{"api": "limit: 10, period: day", "spare": "limit: 10, period: day"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("api")
		must(t, l.Wait(t.Context(), "k", 5))
		_, stop := startWorkers(t, 1, func(ctx context.Context, _ int) error { return l.Wait(ctx, "k", 8) })
		defer stop()
		time.Sleep(time.Second)
		charge := func(waitMs int64, parts ...*tkcoordv1.ChargePart) strategy.Decision {
			req := &tkcoordv1.ChargeRequest{Parts: parts, WaitMs: &waitMs}
			res, err := tkcoordv1.NewChargesClient(c.Leader().Conn()).Charge(t.Context(), req)
			must(t, err)
			return wire.DecisionFromProto(res.Decision)
		}
		small := &tkcoordv1.ChargePart{Policy: "api", Key: "k", Cost: 1}
		if d := charge(1000, small); d.Allowed || d.RetryAfter < time.Hour.Milliseconds() {
			t.Errorf("a later waiter got %+v, want the retry time of the first", d)
		}
		if d := charge(0, small); !d.Allowed {
			t.Errorf("a request that does not wait got %+v", d)
		}
		small.Alternative = true
		if d := charge(1000, small, &tkcoordv1.ChargePart{Policy: "spare", Key: "k", Cost: 1, Alternative: true}); !d.Allowed {
			t.Errorf("a waiter with a free alternative got %+v", d)
		}
	})
}

func TestWaitersThatFitShareAnEntry(t *testing.T) {
	logs := raftLogs{}
	runWithSlowCommits(t, map[string]string{"api": "limit: 100, period: 5s"}, func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("api")
		sleepUntilMultiple(5 * time.Second)
		time.Sleep(20 * time.Millisecond) // The cluster clock lags by the time of a commit.
		must(t, l.Wait(t.Context(), "k", 100))
		results := startWaiters(t.Context(), l, "k", 150)
		time.Sleep(4900 * time.Millisecond)
		index := logEntries(c)
		time.Sleep(200 * time.Millisecond)
		if entries, commands := logEntries(c)-index, logs.countCommands(t, c, index); entries > 3 || commands < 100 || commands > 102 {
			t.Errorf("a window's 100 turns took %d commands in %d entries", commands, entries)
		}
		results()
	}, testcluster.WithServerConfig(logs.capture))
}

func TestWaitingAndBlocks(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: gcra, limit: 1, period: 1s, blockFor: 20s"})
	runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		l, begin := c.NewEdge().Limiter("api"), time.Now()
		for _, node := range c.Nodes {
			must(t, waitOverHTTP(t.Context(), c, node, "api"))
			must(t, l.Wait(t.Context(), "k", 1))
		}
		if d, _ := l.Check(t.Context(), "k", 1); d.Reason != edge.ReasonBlocked || time.Since(begin) > 6*time.Second {
			t.Errorf("a check got %+v after %v, want the first block", d, time.Since(begin))
		}
		if r := startWaiters(t.Context(), l, "k", 1)()[0]; r.err != nil || r.after.Round(time.Second) != 20*time.Second {
			t.Errorf("a caller returned %v after %v, want the end of the block", r.err, r.after)
		}
	})
}

func TestWaitersSitOutAPause(t *testing.T) {
	runOnCluster(t, policyFile(waitSpecs), func(t *testing.T, root *testcluster.Cluster) {
		for key, e := range map[string]*edge.Edge{"root": root.NewEdge(), "region": root.NewRegion("eu").NewEdge()} {
			for policy := range waitSpecs {
				sleepUntilMultiple(2 * time.Second)
				results := startWaiters(t.Context(), e.Limiter(policy), key, 6)
				time.Sleep(200 * time.Millisecond)
				must(t, e.Limiter(policy).Pause(t.Context(), key, "4"))
				time.Sleep(time.Second)
				s, err := e.Keys().Get(t.Context(), policy, key)
				must(t, err)
				for _, r := range results() {
					if r.after >= 4200*time.Millisecond {
						s.Waiting--
					}
					if r.err != nil || r.after > 200*time.Millisecond && r.after < 4200*time.Millisecond || r.after > 7*time.Second {
						t.Errorf("%s at the %s: a caller returned %v after %v", policy, key, r.err, r.after)
					}
				}
				if s.Waiting != 0 {
					t.Errorf("%s at the %s: the number of waiting requests was off by %d", policy, key, s.Waiting)
				}
			}
		}
	})
}

func TestReservationsWait(t *testing.T) {
	policies := policyFile(map[string]string{"tokens": "limit: 100, period: month", "leaky": waitSpecs["leaky"]})
	runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		reserve := func(ctx context.Context, cost int64) (*edge.Reservation, error) {
			return edge.ReserveAll(ctx, edge.ReserveOptions{MaxWait: time.Minute},
				edge.Part{Limiter: e.Limiter("tokens"), Cost: cost}, edge.Part{Limiter: e.Limiter("leaky"), Final: true})
		}
		first, err := reserve(t.Context(), 80)
		must(t, err)
		const work = 12_300 * time.Millisecond
		time.AfterFunc(work, func() { must(t, first.Settle(t.Context(), 10, 1)) })
		begin := time.Now()
		if second, err := reserve(t.Context(), 80); second.ID == "" || time.Since(begin).Round(50*time.Millisecond) != work {
			t.Errorf("got %+v, %v after %v, want a reservation at the settlement", second.Decision, err, time.Since(begin))
		}
		// This caller leaves after it has been charged, and before its turn.
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(480*time.Millisecond, cancel)
		_, err = reserve(ctx, 5)
		time.Sleep(time.Second)
		if d, _ := e.Limiter("tokens").Peek(t.Context(), ""); !errors.Is(err, context.Canceled) || d.Remaining != 10 {
			t.Errorf("after the error %v, %d tokens are left, want 10", err, d.Remaining)
		}
	})
}

func TestRepeatedCallFindsItsAdmission(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		charges := tkcoordv1.NewChargesClient(c.Conn())
		req := &tkcoordv1.ChargeRequest{
			Parts: []*tkcoordv1.ChargePart{{Policy: "leaky", Key: "k", Cost: 1}}, WaitMs: new(int64(60_000)), IdempotencyKey: "once",
		}
		first, err := charges.Charge(t.Context(), req)
		must(t, err)
		defer startWaiters(t.Context(), c.NewEdge().Limiter("leaky"), "k", 5)()
		time.Sleep(200 * time.Millisecond)
		req.WaitMs = new(int64(20))
		again, err := charges.Charge(t.Context(), req)
		if shift := again.GetWait().GetProceedByMs() - first.Wait.ProceedByMs; !again.GetDecision().GetAllowed() || max(shift, -shift) > 1 {
			t.Errorf("got %v, %v, want the turn of %v", again, err, first)
		}
	})
}

func TestWaitersNeverFailOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		failOpen := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = "open" })
		policies := policyFile(map[string]string{"api": "strategy: leakyBucket, limit: 1, period: 2s, maxDelay: 1m"})
		c := testcluster.NewCluster(t, policies, testcluster.WithNodes(3), failOpen)
		l, followers := openEdge(t, c, func(cfg *edge.Config) { cfg.Fail = edge.FailOpen }).Limiter("api"), followersOf(c)
		inRegion := httpCheck.newClient(c.NewRegion("eu", failOpen), 0)
		must(t, l.Wait(t.Context(), "k", 1))
		var callers sync.WaitGroup
		for name, isAdmitted := range map[string]func() bool{
			"Wait": func() bool {
				queued := l.Wait(t.Context(), "k", 1)
				return queued == nil || l.Wait(t.Context(), "k", 1) == nil // The second wait begins during the outage.
			},
			"queued Allow": func() bool { return l.Allow(t.Context(), "k", 1) },
			"wait_ms":      func() bool { return waitOverHTTP(t.Context(), c, followers[0], "api") == nil },
			"queued check in a region": func() bool {
				d, _ := inRegion(t.Context(), "api", "k", 1)
				return d.Allowed
			},
			"queued check": func() bool {
				d, _ := postJSON(t.Context(), c.HTTPClient(), followers[0].APIURL()+"/v1/check", `{"policy": "api", "key": "k"}`)
				return d.Allowed
			},
		} {
			callers.Go(func() {
				if isAdmitted() {
					t.Errorf("%s has failed open", name)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)
		c.Leader().Kill()
		followers[1].Kill()
		callers.Wait()
	})
}

func TestWaitersAreBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		policies := policyFile(map[string]string{
			"api": "strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 2200ms, windows: {quota: {limit: 3, period: 1s}}",
		})
		c := testcluster.NewCluster(t, policies, testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.Waiters = 20 }))
		l := c.NewEdge().Limiter("api")
		for round := range 2 { // The second round needs the places that the first has freed.
			all := startWaiters(t.Context(), l, fmt.Sprint(round), 30)()
			if all[15].err != nil || !errors.Is(all[29].err, edge.ErrExhausted) {
				t.Errorf("round %d: the results are %v", round, all)
			}
		}
		// Requests that wait by default are denied at once if the bucket is full.
		var checks sync.WaitGroup
		for i := range 30 {
			checks.Go(func() {
				begin := time.Now()
				if d, err := l.Check(t.Context(), "flood", 1); err != nil || d.Allowed != (i < 5) || !d.Allowed && time.Since(begin) > 0 {
					t.Errorf("check %d got %+v, %v after %v", i, d, err, time.Since(begin))
				}
			})
			time.Sleep(time.Millisecond)
		}
		checks.Wait()
	})
}

func TestImpossibleWaitsAreRefused(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, root *testcluster.Cluster) {
		c := root.NewRegion("eu")
		c.ApplyPolicies("version: 2\npolicies:\n  own: {limit: 5, period: 1h}\n")
		for name, change := range map[string]func(*tkcoordv1.ChargeRequest){
			"negative wait": func(req *tkcoordv1.ChargeRequest) { req.WaitMs = new(int64(-1)) },
			"long poll":     func(req *tkcoordv1.ChargeRequest) { req.PollMs = new(int64(10_001)) },
			"only a stamp":  func(req *tkcoordv1.ChargeRequest) { req.WaitMs, req.ArrivalUs = nil, 1 },
			"each":          func(req *tkcoordv1.ChargeRequest) { req.Mode = tkcoordv1.ChargeMode_CHARGE_MODE_EACH },
			"test":          func(req *tkcoordv1.ChargeRequest) { req.Mode = tkcoordv1.ChargeMode_CHARGE_MODE_TEST },
			"incurred":      func(req *tkcoordv1.ChargeRequest) { req.Parts[0].Incurred = true },
			"two clusters": func(req *tkcoordv1.ChargeRequest) {
				req.Parts = append(req.Parts, &tkcoordv1.ChargePart{Policy: "own", Cost: 1})
			},
		} {
			req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "log", Cost: 1}}, WaitMs: new(int64(1000))}
			change(req)
			if res, err := tkcoordv1.NewChargesClient(c.Conn()).Charge(t.Context(), req); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%s: got %v, %v", name, res, err)
			}
		}
		if d, err := root.NewEdge().Limiter("log").Peek(t.Context(), ""); d.Remaining != 2 {
			t.Errorf("got %+v, %v, want nothing charged", d, err)
		}
	})
}

func TestWaiterGetsLeasedCredits(t *testing.T) {
	runOnCluster(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		spendUntilLeased(t, []client{limiterClient(c.NewEdge())}, "hot", "k", 300)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		must(t, c.NewEdge().Limiter("hot").Wait(ctx, "k", 700))
	})
}

func TestWithdrawalEndsAnOpenPoll(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		charge := func(waitMs, pollMs, arrival int64) *tkcoordv1.ChargeResponse {
			res, err := tkcoordv1.NewChargesClient(c.Conn()).Charge(t.Context(), &tkcoordv1.ChargeRequest{
				Parts: []*tkcoordv1.ChargePart{{Policy: "gcra", Cost: 1}}, WaitMs: &waitMs, PollMs: &pollMs, ArrivalUs: arrival,
			})
			must(t, err)
			return res
		}
		charge(0, 0, 0)
		arrival := charge(5000, 0, 0).Wait.ArrivalUs
		time.AfterFunc(100*time.Millisecond, func() { charge(0, 0, arrival) })
		if res := charge(5000, 5000, arrival); res.Decision.Allowed || res.Wait.Queued {
			t.Errorf("the poll got %v", res)
		}
		time.Sleep(time.Second)
	})
}

func TestFreeAlternativeIsNotHeldUp(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		defer startWaiters(t.Context(), c.NewEdge().Limiter("gcra"), "k", 5)()
		const body = `{"policy": "gcra", "key": "k", "also": [{"policy": "log", "key": "k"}], "any_of": true, "wait_ms": 100}`
		if d, err := postJSON(t.Context(), c.HTTPClient(), c.Nodes[0].APIURL()+"/v1/check", body); !d.Allowed {
			t.Errorf("got %+v, %v", d, err)
		}
	})
}

func TestTopUpWakesOnlyTheWaitersThatItCovers(t *testing.T) {
	logs, specs := raftLogs{}, map[string]string{"api": "limit: 1, period: month, then: credits", "credits": "limit: 0, period: never"}
	runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		admitted, stop := startWorkers(t, 50, waitingFor(e.Limiter("api")))
		defer stop()
		time.Sleep(time.Second)
		index := logEntries(c)
		must(t, topUp(3)(t.Context(), e.Keys(), "credits", "k"))
		time.Sleep(100 * time.Millisecond)
		if commands := logs.countCommands(t, c, index); admitted.Load() != 4 || commands > 8 {
			t.Errorf("%d requests were admitted, and the top-up has caused %d commands", admitted.Load(), commands)
		}
	}, testcluster.WithServerConfig(logs.capture))
}

func TestUnlimitedRequestWaitsBehindNobody(t *testing.T) {
	policies := policyFile(map[string]string{"api": "limit: 1, period: 1m, plans: {top: {unlimited: true}}"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("api")
		must(t, l.Pause(t.Context(), "k", "30"))
		defer startWaiters(t.Context(), l, "k", 1)()
		const body = `{"policy": "api", "key": "k", "plan": "top", "wait_ms": 2000}`
		if d, err := postJSON(t.Context(), c.HTTPClient(), c.Nodes[0].APIURL()+"/v1/check", body); !d.Allowed {
			t.Errorf("got %+v, %v", d, err)
		}
	})
}
