package rpc_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/service"
)

const (
	wideLimit, narrowLimit = 10_000_000, 300
	failoverPolicies       = `version: 2
policies:
  wide: { strategy: fixedWindow, limit: 10000000, period: 1h }
  narrow: { strategy: fixedWindow, limit: 300, period: 1h }
  once: { strategy: fixedWindow, limit: 10000000, period: 1h }
  smooth: { strategy: gcra, limit: 10000000, period: 3660d }
`
)

// counted tallies the responses that callers got under one policy.
type counted struct {
	allowed atomic.Int64
	// undecided counts responses from the fail mode.
	undecided atomic.Int64
}

// When the leader stops, checks pause and then resume. No acknowledged check is lost and none is
// counted twice: the cluster's count equals the allowed checks, plus at most those with an unknown
// outcome. A graceful shutdown leaves no unknown outcomes, and callers with idempotency keys retry
// until they get a decision.
func TestFailoverKeepsCounts(t *testing.T) {
	t.Parallel() // The test mostly waits.
	for _, c := range []struct {
		name string
		end  func(*testNode)
	}{
		{"crash", (*testNode).crash},
		{"shutdown", func(n *testNode) {
			if err := n.node.StepDown(n.of.t.Context()); err != nil {
				n.of.t.Errorf("hand over: %v", err)
			}
			n.halt()
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			nodes := startNodes(t, 3, failoverPolicies, nil)
			lead := nodes.leader()
			counts := map[string]*counted{"wide": {}, "narrow": {}, "smooth": {}, "once": {}}
			stop := make(chan struct{})
			var working sync.WaitGroup
			var survivors []*testNode
			for _, n := range nodes.nodes {
				if n == lead {
					continue
				}
				survivors = append(survivors, n)
				for policy, count := range counts {
					for range 4 {
						working.Go(func() { keepChecking(t, n, policy, count, stop) })
					}
				}
			}
			more := func() bool {
				before := counts["wide"].allowed.Load()
				within(t, "checks are allowed", func() bool { return counts["wide"].allowed.Load() > before+200 })
				return true
			}
			more()
			term := lead.node.Status().Term
			c.end(lead)
			more()
			close(stop)
			working.Wait()
			// On a busy machine the next leader may lose its followers for a moment.
			orderly := c.name == "shutdown" && survivors[0].node.Status().Term == term+1
			for policy, limit := range map[string]int64{"wide": wideLimit, "narrow": narrowLimit, "smooth": wideLimit, "once": wideLimit} {
				res, err := survivors[0].rate().Peek(t.Context(), &throttlekitv1.PeekRequest{Policy: policy, Key: "k"})
				if err != nil {
					t.Fatal(err)
				}
				used, allowed, undecided := limit-res.Decision.Remaining, counts[policy].allowed.Load(), counts[policy].undecided.Load()
				t.Logf("%s: %d used, %d allowed, %d undecided", policy, used, allowed, undecided)
				if policy == "once" {
					undecided = 0
				}
				if used < allowed || used > allowed+undecided || orderly && undecided > 0 {
					t.Errorf("%s: %d used, %d allowed, %d undecided", policy, used, allowed, undecided)
				}
			}
		})
	}
}

// keepChecking checks one key at a node until stop is closed. Under the policy "once", each check
// has an idempotency key and is retried until it is decided.
func keepChecking(t *testing.T, n *testNode, policy string, count *counted, stop <-chan struct{}) {
	req := &throttlekitv1.CheckRequest{Policy: policy, Key: "k"}
	for decided := true; ; {
		select {
		case <-stop:
			if decided || policy != "once" {
				return
			}
		default:
		}
		if decided && policy == "once" {
			req.IdempotencyKey = rand.Text()
		}
		// An election can be slow on a busy machine.
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		res, err := n.rate().Check(ctx, req)
		cancel()
		decided = res.GetDecision().GetResetAt() != 0
		switch d := res.GetDecision(); {
		case err != nil:
			t.Errorf("check: %v", err)
			return
		case d.ResetAt == 0:
			count.undecided.Add(1)
		case d.Allowed:
			count.allowed.Add(1)
		}
	}
}

// A node that cannot reach a leader waits for one, and then applies its fail mode to checks before
// the client's deadline. All other methods return UNAVAILABLE.
func TestFailMode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testFailMode)
}

func testFailMode(t *testing.T) {
	c := testcluster.NewCluster(t, contractPolicies, testcluster.WithNodes(3))
	leader := slices.Index(c.Nodes, c.Leader())
	alone := c.Nodes[(leader+2)%3].Server()
	outdated := newOutdatedCatalog(t, alone)
	c.Nodes[(leader+1)%3].Kill() // The follower goes first, so that no election can succeed.
	c.Nodes[leader].Kill()
	within(t, "no leader is known", func() bool { _, ok := alone.Node().Leader(); return !ok })
	limit := map[string]int64{"window": 5, "spaced": 3, "bucket": 4, "global": 20, "leased": 50}
	var asking sync.WaitGroup // The calls run concurrently, because each one waits for its timeout.
	var undecided atomic.Int64
	for _, fail := range []service.FailMode{service.FailClosed, service.FailOpen} {
		r, f := rpc.NewHandlers(newCore(t, alone, func(c *route.Config) {
			c.FailsOpen, c.Undecided = fail == service.FailOpen, func(n int) { undecided.Add(int64(n)) }
		}))
		for policy, limit := range limit {
			want := &throttlekitv1.Decision{Limit: limit, Reason: throttlekitv1.Reason_REASON_UNAVAILABLE, RemainingIsEstimate: true}
			want.ExactRetryAfterMs = new(decide.UnavailableRetryDelay.Milliseconds())
			if fail == service.FailOpen && policy != "global" { // A federated policy never fails open.
				want.Allowed, want.Remaining, want.ExactRetryAfterMs = true, limit, nil
			}
			// A federated policy denies until the end of its window, which the contract's fields
			// report.
			clearWindow := func(all ...*throttlekitv1.Decision) {
				for _, d := range all {
					if policy == "global" && d.GetResetAt() > 0 && d.RetryAfterMs > d.TrueRetryAfterMs() {
						d.ResetAt, d.RetryAfterMs = 0, 0
					} else if policy == "global" {
						t.Errorf("fail %s: %v, want a denial until the end of the window", fail, d)
					}
				}
			}
			asking.Go(func() {
				res, err := r.CheckMany(shortContext(t), &throttlekitv1.CheckManyRequest{Policy: policy, Keys: []string{"a", "b", "a"}})
				clearWindow(res.GetDecisions()...)
				if err != nil || fmt.Sprint(res.Decisions) != fmt.Sprint([]*throttlekitv1.Decision{want, want, want}) {
					t.Errorf("fail %s: CheckMany of %s: %v, %v, want 3 times %v", fail, policy, res, err, want)
				}
			})
			req := &throttlekitv1.CheckRequest{Policy: policy}
			if policy == "bucket" {
				req.Also = []*throttlekitv1.Part{{Policy: "window"}}
			}
			asking.Go(func() {
				one, err := r.Check(shortContext(t), req)
				clearWindow(one.GetDecision())
				if err != nil || one.Decision.String() != want.String() {
					t.Errorf("fail %s: Check of %s: %v, %v, want %v", fail, policy, one, err, want)
				}
			})
		}
		// A stack with a federated part is never allowed.
		asking.Go(func() {
			r, _ := rpc.NewHandlers(newCore(t, alone, func(c *route.Config) { c.FailsOpen = fail == service.FailOpen }))
			res, err := r.Check(shortContext(t), &throttlekitv1.CheckRequest{
				Policy: "spaced", Also: []*throttlekitv1.Part{{Policy: "global"}},
			})
			if err != nil || res.Decision.Allowed {
				t.Errorf("fail %s: with a federated part: %v, %v", fail, res, err)
			}
		})
		res, err := r.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "window", Cost: 1 << 53})
		if err != nil || res.Decision.Allowed {
			t.Errorf("fail %s: a cost that no policy can have: %v, %v", fail, res, err)
		}
		for name, call := range map[string]func(context.Context) (any, error){
			"Check of a policy that is not here": func(ctx context.Context) (any, error) {
				return r.Check(ctx, &throttlekitv1.CheckRequest{Policy: "none"})
			},
			"Check with a part that is not here": func(ctx context.Context) (any, error) {
				return r.Check(ctx, &throttlekitv1.CheckRequest{Policy: "window", Also: []*throttlekitv1.Part{{Policy: "none"}}})
			},
			"Check of a meter": func(ctx context.Context) (any, error) {
				return r.Check(ctx, &throttlekitv1.CheckRequest{Policy: "tokens"})
			},
			"Peek": func(ctx context.Context) (any, error) {
				return r.Peek(ctx, &throttlekitv1.PeekRequest{Policy: "window"})
			},
			"Forecast": func(ctx context.Context) (any, error) {
				return r.Forecast(ctx, &throttlekitv1.ForecastRequest{Policy: "window"})
			},
			"Debit": func(ctx context.Context) (any, error) {
				return r.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens"})
			},
			"Admit": func(ctx context.Context) (any, error) {
				return r.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "slots"})
			},
			"Release": func(ctx context.Context) (any, error) {
				return r.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: "1-2"})
			},
			"Heartbeat": func(ctx context.Context) (any, error) { return r.Heartbeat(ctx, &throttlekitv1.HeartbeatRequest{}) },
			"Reserve": func(ctx context.Context) (any, error) {
				return f.Reserve(ctx, &throttlekitv1.ReserveRequest{Policy: "global"})
			},
		} {
			asking.Go(func() {
				ctx := shortContext(t)
				if _, err := call(ctx); status.Code(err) != codes.Unavailable || ctx.Err() != nil {
					t.Errorf("fail %s: %s: %v (context: %v), want Unavailable before the deadline", fail, name, err, ctx.Err())
				}
			})
		}
	}
	asking.Wait()
	if n, want := undecided.Load(), int64(2*4*len(limit)); n != want {
		t.Errorf("%d keys were answered by the fail mode as it counts them, want %d", n, want)
	}

	// The fail mode also applies to a policy that the replica has, but the catalog does not have yet.
	r, _ := rpc.NewHandlers(newCore(t, alone, func(c *route.Config) { c.Catalog, c.FailsOpen = outdated, true }))
	if res, err := r.Check(shortContext(t), &throttlekitv1.CheckRequest{Policy: "late"}); err != nil || !res.Decision.Allowed {
		t.Errorf("a policy that came a moment ago: %v, %v, want what the fail mode says", res, err)
	}

	r, _ = rpc.NewHandlers(newCore(t, alone, func(*route.Config) {}))
	begin := time.Now()
	if _, err := r.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "window"}); err != nil {
		t.Error(err)
	}
	if took := time.Since(begin); took < route.DefaultLeaderWait-50*time.Millisecond {
		t.Errorf("a check without a deadline waited %v for a leader, want %v", took, route.DefaultLeaderWait)
	}
}

// newOutdatedCatalog adds the policy "late" to the cluster of s, and returns a catalog that does not have
// it, although the replica of s does.
func newOutdatedCatalog(t *testing.T, s *server.Server) *catalog.Catalog {
	outdated := catalog.New(s.Node().Replica())
	late := policyproto.ToProto(parseOne(t, "version: 2\npolicies: {late: {strategy: fixedWindow, limit: 5, period: 10s}}"))
	must(s.Services().Admin.ApplyPolicies(t.Context(), &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{late}}))
	within(t, "the replica has the policy", func() bool { return s.Catalog().Lookup("late") != nil })
	return outdated
}

// shortContext returns a context with a timeout of two seconds.
func shortContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// A request that exceeds a bound is rejected with the field's name, its size and the bound. An
// unsupported operation is reported in preference to an exceeded bound.
func TestBounds(t *testing.T) {
	t.Parallel() // The test mostly waits.
	c := startNodes(t, 1, contractPolicies, nil)
	n := c.nodes[0]
	long, many := strings.Repeat("k", fsm.MaxKeyLen+1), make([]string, fsm.MaxCheckKeys+1)
	fits := strings.Repeat("k", fsm.MaxKeyLen)
	check := func(policy, key string) func() error {
		return func() error {
			_, err := n.rate().Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: key})
			return err
		}
	}
	checkMany := func(policy string, keys ...string) func() error {
		return func() error {
			_, err := n.rate().CheckMany(t.Context(), &throttlekitv1.CheckManyRequest{Policy: policy, Keys: keys})
			return err
		}
	}
	reserve := func(policy, domain string) func() error {
		return func() error {
			_, err := n.fleetClient().Reserve(t.Context(), &throttlekitv1.ReserveRequest{
				Policy: policy, Caller: &throttlekitv1.Caller{Domain: domain},
			})
			return err
		}
	}
	for _, c := range []struct {
		name string
		call func() error
		code codes.Code
		text string
	}{
		{"the longest key", check("window", fits), codes.OK, ""},
		{"the most keys", checkMany("window", many[1:]...), codes.OK, ""},
		{"too many keys", checkMany("window", many...), codes.InvalidArgument, "keys: got 4097 of them, want at most 4096"},
		{"too many keys, other kind", checkMany("slots", many...), codes.Unimplemented, `policy "slots" does not support checkMany`},
		{"the longest domain", reserve("global", fits), codes.OK, ""},
		{"no policy to reserve of", reserve("none", fits), codes.NotFound, `fleet: no leasable policy "none"`},
		{"a name longer than any", check(strings.Repeat("p", 100_000), "k"), codes.NotFound,
			`unknown policy "` + strings.Repeat("p", policy.MaxNameLen) + `..."; `},
		{"too many heartbeats", func() error {
			_, err := n.rate().Heartbeat(t.Context(), &throttlekitv1.HeartbeatRequest{LeaseIds: many})
			return err
		}, codes.InvalidArgument, "lease_ids: got 4097 of them, want at most 4096"},
		{"a lease id longer than any", func() error {
			_, err := n.rate().Release(t.Context(), &throttlekitv1.ReleaseRequest{LeaseId: long})
			return err
		}, codes.OK, ""},
		{"the most keys of the longest size", checkMany("window", distinct(fsm.MaxCheckKeys)...), codes.OK, ""},
	} {
		err := c.call()
		if s := status.Convert(err); s.Code() != c.code || !strings.HasPrefix(s.Message(), c.text) {
			t.Errorf("%s: %v: %.200s, want %v: %s", c.name, s.Code(), s.Message(), c.code, c.text)
		}
	}
}

// distinct returns n distinct keys of the maximum length.
func distinct(n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("%0*d", fsm.MaxKeyLen, i))
	}
	return all
}

// A new policy can be used through a follower at once, even if the follower's catalog does not have
// it yet. A policy that the leader does not have either is NOT_FOUND.
func TestNewPolicyAtAFollower(t *testing.T) {
	t.Parallel() // The test mostly waits.
	c := startNodes(t, 3, contractPolicies, nil)
	n := c.follower()
	r, _ := rpc.NewHandlers(newCore(t, n.Server, func(c *route.Config) { c.Catalog = newOutdatedCatalog(t, n.Server) }))
	res, err := r.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "late", Key: "k"})
	if err != nil || !res.Decision.Allowed {
		t.Errorf("check: %v, %v", res, err)
	}
	if _, err := r.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "none", Key: "k"}); status.Code(err) != codes.NotFound {
		t.Errorf("check of a policy that nobody has: %v", err)
	}
}
