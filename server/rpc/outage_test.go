package rpc_test

import (
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/service"
)

// TestCallerCannotTriggerFailOpen: on a healthy cluster, a node that fails open never admits a check without a decision, however
// short the deadline is.
func TestCallerCannotTriggerFailOpen(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 3, contractPolicies, nil)
	for _, n := range []*testNode{c.leader(), c.follower()} {
		// This service runs no probes, which could time out on a slow machine.
		r, _ := rpc.NewHandlers(newCore(t, n.Server, func(c *route.Config) { c.FailsOpen = true }))
		for timeout := time.Duration(0); timeout < 2*time.Millisecond; timeout += 100 * time.Microsecond {
			for _, also := range [][]*throttlekitv1.Part{nil, {{Policy: "window"}}} {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				one, _ := r.Check(ctx, &throttlekitv1.CheckRequest{Policy: "spaced", Also: also})
				many, _ := r.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "spaced", Keys: []string{"a"}})
				cancel()
				for _, d := range append(many.GetDecisions(), one.GetDecision()) {
					if d.GetAllowed() && d.ResetAt == 0 {
						t.Fatalf("a check with a deadline of %v was admitted without a decision", timeout)
					}
				}
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), 0)
		res, err := r.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens"})
		cancel()
		// On a busy machine, the decision may be ready before the node looks at the deadline.
		if isDecided := res.GetDecision().GetResetAt() != 0; !isDecided {
			expectCode(t, "an expired Debit at "+n.cfg.ID, err, codes.DeadlineExceeded)
		}
	}
}

// An outage ends when a probe reaches the leader, whether that is another node or the node itself.
func TestProbesReachTheLeader(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 2, contractPolicies, nil)
	leader, n := c.leader(), c.follower()
	var isLinked atomic.Bool
	startRouter := func(mayDial func() bool) *route.Router {
		r := newCore(t, n.Server, func(c *route.Config) {
			c.FailsOpen = true
			c.Dial = func(ctx context.Context, address string) (net.Conn, error) {
				if !mayDial() {
					return nil, net.ErrClosed
				}
				return n.network.Dial(ctx, address)
			}
		}).Router
		var running sync.WaitGroup
		running.Go(func() { r.Run(t.Context()) })
		t.Cleanup(running.Wait)
		return r
	}
	linked, unlinked := startRouter(isLinked.Load), startRouter(func() bool { return false })
	hasOutage := func(r *route.Router) bool { return r.HealthFacts().UnreachedFor > 0 }
	within(t, "the probes fail", func() bool { return hasOutage(linked) && hasOutage(unlinked) })
	isLinked.Store(true)
	within(t, "a probe reaches the other node", func() bool { return !hasOutage(linked) })
	within(t, "a probe reaches the node itself", func() bool {
		_ = leader.node.Transfer(t.Context(), n.cfg.ID) // This fails if n already leads. Other failures are retried.
		return !hasOutage(unlinked)
	})
}

// TestFailOpenWithShortDeadlines: a node detects an outage by itself, although no caller waits for long.
func TestFailOpenWithShortDeadlines(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, contractPolicies, testcluster.WithNodes(3),
			testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen }))
		leader := slices.Index(c.Nodes, c.Leader())
		limiter := throttlekitv1.NewRateLimiterClient(c.Nodes[(leader+2)%3].Conn())
		c.Nodes[(leader+1)%3].Kill() // The follower goes first, so that no election can succeed.
		c.Nodes[leader].Kill()
		time.Sleep(2 * time.Second) // The next probe begins within 0.5 s, and times out after 1 s.
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		res, err := limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: "spaced"})
		if err != nil || !res.Decision.Allowed || res.Decision.ResetAt != 0 {
			t.Errorf("Check = %v, %v; want an admission by the fail mode", res, err)
		}
	})
}
