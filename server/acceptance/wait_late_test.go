//go:build slow

package acceptance

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

func TestLateTurnIsNotUsed(t *testing.T) {
	policies := policyFile(map[string]string{"leaky": waitSpecs["leaky"], "credits": "limit: 0, period: never"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		var lag atomic.Int64 // It delays the next admission on its way to the edge.
		delay := func(
			ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			err := invoke(ctx, method, req, res, conn, opts...)
			time.Sleep(100 * time.Millisecond) // A constant latency makes no turn late.
			if charged, ok := res.(*tkcoordv1.ChargeResponse); ok && charged.GetDecision().GetAllowed() {
				time.Sleep(time.Duration(lag.Swap(0)))
			}
			return err
		}
		e := openEdge(t, c, func(cfg *edge.Config) { cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(delay)) })
		paced, paid := edge.Part{Limiter: e.Limiter("leaky")}, edge.Part{Limiter: e.Limiter("credits")}
		must(t, topUp(10)(t.Context(), e.Keys(), "credits", ""))
		must(t, edge.WaitAll(t.Context(), paced))
		for i, step := range []struct {
			parts     []edge.Part
			lag, want time.Duration
		}{
			{[]edge.Part{paced}, 0, 500 * time.Millisecond},
			{[]edge.Part{paced}, 200 * time.Millisecond, time.Second},
			{[]edge.Part{paced, paid}, 200 * time.Millisecond, time.Second},
		} {
			begin := time.Now()
			lag.Store(int64(step.lag))
			if err := edge.WaitAll(t.Context(), step.parts...); err != nil || time.Since(begin).Round(50*time.Millisecond) != step.want {
				t.Errorf("step %d: got %v after %v, want %v", i, err, time.Since(begin), step.want)
			}
		}
		if d, err := paid.Limiter.Peek(t.Context(), ""); err != nil || d.Remaining != 9 {
			t.Errorf("the balance is %d (%v), want 9, because the late turn is given back", d.Remaining, err)
		}
	})
}

// The client has no earlier response, or only an old one, with which it could compare the late one.
func TestLateTurnIsNotUsedByANewOrIdleClient(t *testing.T) {
	runOnNode(t, policyFile(map[string]string{"leaky": waitSpecs["leaky"]}), func(t *testing.T, c *testcluster.Cluster) {
		var lag, admissions atomic.Int64
		delay := func(
			ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			err := invoke(ctx, method, req, res, conn, opts...)
			if charged, ok := res.(*tkcoordv1.ChargeResponse); ok && charged.GetDecision().GetAllowed() {
				admissions.Add(1)
				time.Sleep(time.Duration(lag.Swap(0)))
			}
			return err
		}
		e := openEdge(t, c, func(cfg *edge.Config) { cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(delay)) })
		for i, step := range []struct {
			idle, lag time.Duration
			want      int64
		}{
			{0, 150 * time.Millisecond, 2},
			{10 * time.Minute, 150 * time.Millisecond, 2},
			{2 * time.Minute, 50 * time.Millisecond, 1},
		} {
			time.Sleep(step.idle)
			lag.Store(int64(step.lag))
			must(t, e.Limiter("leaky").Wait(t.Context(), "k", 1))
			if got := admissions.Swap(0); got != step.want {
				t.Errorf("step %d: the request has had %d turns, want %d", i, got, step.want)
			}
		}
	})
}

// The replies to several turns arrive together after a link has stalled. The workers are at a region's node or at a follower.
func TestTurnsThatALinkHasDelayedAreNotUsed(t *testing.T) {
	const recipe = "strategy: leakyBucket, limit: 5, period: 1200ms, maxDelay: 30s"
	for _, site := range []string{"region", "follower"} {
		t.Run(site, func(t *testing.T) {
			runOnCluster(t, policyFile(map[string]string{"api": recipe}), func(t *testing.T, root *testcluster.Cluster) {
				c := root
				node := c.Nodes[slices.IndexFunc(c.Nodes, func(n *testcluster.Node) bool { return n != c.Leader() })]
				cut := node.Isolate
				if site == "region" {
					c = root.NewRegion("eu", testcluster.WithNodes(1), testcluster.WithRoundTrip(200*time.Millisecond))
					node, cut = c.Nodes[0], c.PartitionFromParent
				}
				time.Sleep(5 * time.Second)
				calls, clock, charges := make(chan time.Time, 1000), new(nodeclient.NodeClock), tkcoordv1.NewChargesClient(node.Conn())
				call := func(ctx context.Context, attempt nodeclient.Attempt) (*tkcoordv1.ChargeResponse, error) {
					return attempt(ctx, charges)
				}
				undo := func(ctx context.Context, r *nodeclient.Receipt) { _, _ = charges.Undo(ctx, r.Undo) } // The link may be cut.
				losses := new(nodeclient.LostTurns)
				parts := []*tkcoordv1.ChargePart{{Policy: "api", Key: "k", Cost: 1}}
				req := &tkcoordv1.ChargeRequest{Parts: parts, WaitMs: new(int64(60_000))}
				admitted, stop := startWorkers(t, 15, func(ctx context.Context, _ int) error {
					_, err := (&nodeclient.WaitingClient{Call: call, Poll: call, Undo: undo, Clock: clock, Losses: losses}).Charge(ctx, req)
					if err == nil {
						calls <- time.Now()
					}
					return err
				})
				time.Sleep(12 * time.Second)
				if n := admitted.Load(); n < 49 {
					t.Errorf("without a stall, only %d of 50 turns were used", n)
				}
				for _, stall := range []time.Duration{300 * time.Millisecond, 500 * time.Millisecond, 800 * time.Millisecond} {
					cut()
					time.Sleep(stall)
					c.Heal()
					time.Sleep(5 * time.Second)
				}
				stop()
				close(calls)
				var times []time.Time
				for at := range calls {
					times = append(times, at)
					if len(times) > 5 && at.Sub(times[len(times)-6]) < time.Second {
						t.Errorf("call %d is the last of 6 within %v", len(times), at.Sub(times[len(times)-6]))
					}
				}
			})
		})
	}
}
