package rpc_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/service"
)

const boundPolicies = `version: 2
policies:
  shop-api: { strategy: fixedWindow, limit: 1000, period: 1h }
  bank-api: { strategy: fixedWindow, limit: 1000, period: 1h }
  shop-db: { concurrency: { limit: 100 } }
  bank-db: { concurrency: { limit: 100 } }
  lock: { concurrency: { limit: 1 } }
`

// expectReached checks that err is the refusal of a caller at a bound, and that a node has logged it.
func (c *testNodes) expectReached(t *testing.T, err error, caller string, name bound.Name) {
	t.Helper()
	expectCode(t, fmt.Sprintf("%s beyond its %s", caller, name), err, codes.ResourceExhausted)
	if reason.Of(err) != reason.Exhausted || !strings.Contains(err.Error(), name.Flag()) {
		t.Fatalf("got %v, want the reason %s and the flag %s", err, reason.Exhausted, name.Flag())
	}
	line := regexp.MustCompile(fmt.Sprintf(`its part of a bound.* caller="?%s"? bound=%s .*flag=%s\n`, caller, name, name.Flag()))
	if !line.MatchString(c.said.String()) {
		t.Errorf("no node has logged a line that matches %s", line)
	}
}

// used returns how many units of a bound the node reports as used.
func (n *testNode) used(name bound.Name) int {
	pools := n.node.Bounds().Pools()
	return pools[slices.IndexFunc(pools, func(s bound.Status) bool { return s.Bound == name })].Used
}

func ticketID(i int) []byte { return append(make([]byte, 15), byte(i)) }

// A caller that has reached its part of the maximum state size does not affect another one. The calls
// go through a follower, so the leader learns their callers from the relay.
func TestMaxStateSizeIsDividedByCaller(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 3, boundPolicies, func(c *server.Config) { c.Fail = service.FailOpen })
	ctx, follower := t.Context(), c.follower()
	// The maximum state size is far smaller than the API accepts, so that a few calls exhaust it.
	maxSize := 0
	raiseBudget := func(t *testing.T) {
		t.Helper()
		maxSize += 32 << 10
		if applied, err := c.leader().node.Propose(ctx, fsm.SetBounds{MaxStateBytes: maxSize}); err != nil || applied.Err != nil {
			t.Fatal(err, applied.Err)
		}
	}
	// exhaust calls take until it fails, and returns the number of the failed call and its error.
	exhaust := func(take func(who string, i int) error) (i int, err error) {
		for ; i < 100; i++ {
			if err := take("shop", i); err != nil {
				return i, err
			}
		}
		return i, nil
	}
	conns := map[string]*grpc.ClientConn{
		"shop": follower.as(certs.of("shop", access.Edge, "shop-*")), "bank": follower.as(certs.of("bank", access.Edge, "bank-*")),
	}
	for _, tt := range []struct {
		records string
		take    func(who string, i int) error
	}{
		{"sessions", func(who string, i int) error {
			req := &tkcoordv1.ExchangeRequest{EdgeId: fmt.Sprint(i), Incarnation: 1, Seq: 1}
			_, err := tkcoordv1.NewEdgeClient(conns[who]).Exchange(ctx, req)
			return err
		}},
		{"responses", func(who string, i int) error {
			req := &throttlekitv1.CheckRequest{Policy: who + "-api", IdempotencyKey: fmt.Sprint(i)}
			_, err := throttlekitv1.NewRateLimiterClient(conns[who]).Check(ctx, req)
			return err
		}},
		{"tickets", func(who string, i int) error {
			req := &tkcoordv1.AcquireRequest{EdgeId: "pod", Policy: who + "-db", Ticket: ticketID(i), N: 1, TtlMs: 30_000}
			_, err := tkcoordv1.NewEdgeClient(conns[who]).Acquire(ctx, req)
			return err
		}},
		{"slots", func(who string, _ int) error {
			_, err := throttlekitv1.NewRateLimiterClient(conns[who]).Admit(ctx, &throttlekitv1.AdmitRequest{Policy: who + "-db"})
			return err
		}},
	} {
		t.Run(tt.records, func(t *testing.T) {
			raiseBudget(t)
			before := c.leader().node.Bounds().Refusals(fsm.StateBound)
			refused, err := exhaust(tt.take)
			c.expectReached(t, err, "shop", fsm.StateBound)
			expectCode(t, "bank", tt.take("bank", 0), codes.OK)
			if n := c.leader().node.Bounds().Refusals(fsm.StateBound) - before; n != 1 || refused == 0 {
				t.Errorf("the leader has counted %d refusals after %d calls, want 1", n, refused)
			}
			raiseBudget(t)
			expectCode(t, "shop after the maximum was raised", tt.take("shop", refused), codes.OK)
		})
	}

	t.Run("callers of a region", func(t *testing.T) {
		raiseBudget(t)
		_, err := tkcoordv1.NewRegionsClient(follower.as(certs.of("ann", access.Operator))).Change(ctx,
			&tkcoordv1.RegionsChangeRequest{Change: "add", Region: "eu"})
		expectCode(t, "adding the region", err, codes.OK)
		conn := follower.as(certs.of("eu", access.Region))
		follower.joinAsRegion(t, conn, "eu")
		forward := func(who string, i int) error {
			req := &tkcoordv1.AcquireRequest{EdgeId: "pod", Policy: "shop-db", Ticket: ticketID(i), N: 1, TtlMs: 30_000}
			sent := encodeCall(&incoming.Caller{Identity: access.Identity{Name: who}, Via: incoming.ByCertificate}, req)
			reply, err := forwardAsRegion(t, conn, "eu", sent)
			if err != nil {
				t.Fatal(err)
			}
			return rpcerr.Public(errorIn(reply), follower.cfg.Log)
		}
		_, refusal := exhaust(forward)
		c.expectReached(t, refusal, "shop through region eu", fsm.StateBound)
		expectCode(t, "another caller of the region", forward("bank", 0), codes.OK)
		_, refusal = exhaust(func(_ string, i int) error { return forward(fmt.Sprint("caller", i), i) })
		expectCode(t, "a further invented caller", refusal, codes.ResourceExhausted)
		_, err = throttlekitv1.NewRateLimiterClient(conns["bank"]).Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "bank-db"})
		expectCode(t, "a caller of the root", err, codes.OK)
	})
}

// A caller that has reached its part of a bound of the node does not affect another one, and gets its
// units back when its connections, streams and calls end.
func TestNodeBoundsAreDividedByCaller(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		bound  bound.Name
		limits guard.Limits
		role   access.Role
		// hold takes one unit until ctx ends. It returns earlier only with the error that refuses it.
		hold func(ctx context.Context, conn *grpc.ClientConn, i int) error
	}{
		{"connections", guard.Limits{Connections: 10}, access.Edge, holdWatch},
		{"streams", guard.Limits{Streams: 10}, access.Edge, holdWatch},
		{"monitor_streams", guard.Limits{MonitorStreams: 10}, access.Reader, func(ctx context.Context, conn *grpc.ClientConn, _ int) error {
			return drainStream(throttlekitv1.NewMonitorClient(conn).Watch(ctx, &throttlekitv1.WatchRequest{}))
		}},
		{"waiters", guard.Limits{Waiters: 10}, access.Edge, func(ctx context.Context, conn *grpc.ClientConn, i int) (err error) {
			req := &tkcoordv1.AcquireRequest{
				EdgeId: "pod", Policy: "lock", Ticket: ticketID(i), N: 1, TtlMs: 30_000, Wait: true, WaitMs: 15_000,
			}
			for err == nil {
				_, err = tkcoordv1.NewEdgeClient(conn).Acquire(ctx, req)
			}
			return err
		}},
	} {
		t.Run(string(tt.bound), func(t *testing.T) {
			t.Parallel()
			certs := newCertificates(t)
			c := startSecure(t, certs, 1, boundPolicies, func(c *server.Config) { c.Limits = tt.limits })
			n, owner := c.nodes[0], c.nodes[0].as(certs.of("owner", access.Edge))
			_, err := tkcoordv1.NewEdgeClient(owner).Acquire(t.Context(),
				&tkcoordv1.AcquireRequest{EdgeId: "pod", Policy: "lock", Ticket: ticketID(0), N: 1, TtlMs: 30_000})
			expectCode(t, "taking the lock", err, codes.OK)
			_ = owner.Close()
			within(t, "nothing is used", func() bool { return n.used(tt.bound) == 0 })

			var conns []*grpc.ClientConn
			hold := func(cert *pki.TLS) {
				conn, i := n.as(cert), len(conns)
				conns = append(conns, conn)
				go tt.hold(t.Context(), conn, i)
				within(t, "the unit is taken", func() bool { return n.used(tt.bound) == i+1 })
			}
			shop := certs.of("shop", tt.role)
			for range 8 {
				hold(shop)
			}
			refused := n.as(shop)
			err = tt.hold(t.Context(), refused, 100)
			_ = refused.Close()
			c.expectReached(t, err, "shop", tt.bound)
			hold(certs.of("bank", tt.role))
			for _, conn := range conns {
				_ = conn.Close()
			}
			within(t, "all units are released", func() bool { return n.used(tt.bound) == 0 })
		})
	}
}

func holdWatch(ctx context.Context, conn *grpc.ClientConn, _ int) error {
	return drainStream(tkcoordv1.NewEdgeClient(conn).Watch(ctx, &tkcoordv1.WatchRequest{EdgeId: "pod"}))
}

// drainStream reads a stream that was opened with the result err, and returns the error that ends it.
func drainStream[T any](stream grpc.ServerStreamingClient[T], err error) error {
	for err == nil {
		_, err = stream.Recv()
	}
	return err
}

// Without authentication all clients are one caller, whose streams must not keep out those of nodes.
func TestAnonymousStreamsDoNotBlockTheRelay(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 3, boundPolicies, func(c *server.Config) { c.Limits.Streams = 5 })
	leader := c.leader()
	for range 4 {
		go holdWatch(t.Context(), leader.conn, 0)
	}
	within(t, "the streams are open", func() bool { return leader.used("streams") == 4 })
	c.expectReached(t, holdWatch(t.Context(), leader.conn, 0), "anonymous", "streams")
	res, err := throttlekitv1.NewRateLimiterClient(c.follower().conn).Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "bank-api"})
	if err != nil || !res.Decision.Allowed {
		t.Errorf("a check at a follower: %v, %v", res, err)
	}
}
