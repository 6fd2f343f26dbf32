package edge

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// A fleet is an in-memory cluster of a few nodes, which edges reach over gRPC.
type fleet struct {
	*cluster
	nodes map[string]*node
	// delay returns the one-way delay of an Acquire RPC.
	delay func() time.Duration
	// lone, if not nil, names the edge whose permit requests do not reach the cluster.
	lone atomic.Pointer[string]
	// ahead is the offset of the cluster clock, in ms.
	ahead atomic.Int64

	// releaseDelay returns the delay before a ReleaseTicket is applied. The default is the delay of
	// Acquire.
	releaseDelay func() time.Duration

	mu sync.Mutex // guards the rest
	// leader is the leader that nodes announce to edges.
	leader string
	// refuse makes followers reject requests instead of forwarding them.
	refuse  bool
	changed chan struct{}
	names   []string // policies that changed
}

// A node is one gRPC endpoint of the fleet.
type node struct {
	tkcoordv1.UnimplementedEdgeServer
	f      *fleet
	name   string
	lis    *bufconn.Listener
	server *grpc.Server
	calls  int // guarded by f.mu
	// silent makes the node ignore the requests of Decide streams.
	silent bool
}

func newFleet(t *testing.T, policies ...policy.Policy) *fleet {
	f := &fleet{nodes: map[string]*node{}, changed: make(chan struct{}), delay: func() time.Duration { return time.Millisecond }}
	now := func() clock.Millis { return fakecluster.WallClock() + clock.Millis(f.ahead.Load()) }
	f.cluster = newCluster(t, now, fsm.DefaultSettings(), policies...)
	f.releaseDelay = func() time.Duration { return f.delay() }
	for i := range 3 {
		n := &node{f: f, name: fmt.Sprint("n", i+1), lis: bufconn.Listen(1 << 16), server: grpc.NewServer(
			grpc.WaitForHandlers(true), // No handler may outlive the test.
			grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
		)}
		tkcoordv1.RegisterEdgeServer(n.server, n)
		f.nodes[n.name] = n
		var serving sync.WaitGroup
		serving.Go(func() { _ = n.server.Serve(n.lis) })
		t.Cleanup(func() {
			n.server.Stop()
			serving.Wait()
		})
	}
	return f
}

// config returns the configuration of an edge that knows the named nodes.
func (f *fleet) config(names ...string) Config {
	cfg := quietConfig()
	cfg.Addresses = names
	cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, name string) (net.Conn, error) {
		n := f.nodes[name]
		if n == nil {
			return nil, fmt.Errorf("no route to %s", name)
		}
		return n.lis.DialContext(ctx)
	})}
	return cfg
}

// lead makes the named node the leader.
func (f *fleet) lead(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.leader = name
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *fleet) calls(name string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.nodes[name].calls
}

func (n *node) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	n.f.mu.Lock()
	n.calls++
	leader, refuse := n.f.leader, n.f.refuse
	n.f.mu.Unlock()
	if refuse && leader != n.name {
		return nil, wire.Error(codes.Unavailable, "not the leader", reason.NotLeader, map[string]string{reason.LeaderKey: leader})
	}
	if leader != "" {
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.LeaderHeader, leader))
	}
	return n.f.exchange(ctx, req)
}

func (n *node) Decide(stream tkcoordv1.Edge_DecideServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		n.f.mu.Lock()
		n.calls++
		n.f.mu.Unlock()
		if n.silent {
			continue
		}
		res, err := n.f.Decide(stream.Context(), req, nil)
		if err == nil {
			err = stream.Send(res)
		}
		if err != nil {
			return err
		}
	}
}

func (n *node) Watch(_ *tkcoordv1.WatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.WatchResponse]) error {
	for {
		n.f.mu.Lock()
		changed := n.f.changed
		m := &tkcoordv1.WatchResponse{Leader: &tkcoordv1.Leader{Address: n.f.leader}, ChangedPolicies: n.f.names}
		n.f.mu.Unlock()
		n.f.Query(func(state *fsm.Machine) { m.PolicyVersion, m.ClusterId = state.PolicyVersion(), state.ClusterID() })
		if err := stream.Send(m); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-stream.Context().Done():
			return nil
		}
	}
}

func openEdge(t *testing.T, cfg Config) *Edge {
	t.Helper()
	e, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := e.Close(); err != nil {
			t.Errorf("Close: %v", err)
		}
	})
	return e
}

func TestFollowsTheLeader(t *testing.T) {
	for _, refuse := range []bool{false, true} {
		t.Run(fmt.Sprint("refuse=", refuse), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, perWindow("p", 1000, time.Hour))
				f.leader, f.refuse = "n2", refuse
				l := openEdge(t, f.config("n1")).Limiter("p") // The edge learns of the other nodes from n1.
				for i := range 10 {
					if d, err := l.Check(t.Context(), fmt.Sprint("k", i), 1); err != nil || !d.Allowed {
						t.Fatalf("check %d: %+v, %v", i, d, err)
					}
				}
				if f.calls("n2") < 9 || f.calls("n1") > 2 {
					t.Errorf("%d calls to n1 and %d to the leader n2", f.calls("n1"), f.calls("n2"))
				}
				f.lead("n3")
				synctest.Wait()
				if d, err := l.Check(t.Context(), "other", 1); err != nil || !d.Allowed || f.calls("n3") != 1 {
					t.Errorf("%+v, %v, %d calls to the new leader", d, err, f.calls("n3"))
				}
			})
		})
	}
}

// TestNodesFail checks that the edge continues with any node that responds, and avoids a leader
// address that only other nodes can reach.
func TestNodesFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, perWindow("p", 1000, time.Hour))
		f.leader = "10.0.0.1:7700" // unreachable from here
		f.nodes["n1"].server.Stop()
		f.nodes["n3"].server.Stop()
		e := openEdge(t, f.config("n1", "n2", "n3"))
		for i := range 10 {
			if d, err := e.Limiter("p").Check(t.Context(), fmt.Sprint("k", i), 1); err != nil || !d.Allowed {
				t.Fatalf("check %d: %+v, %v", i, d, err)
			}
		}
		if s := e.Stats(); s.Failures > 10 || s.Unreachable {
			t.Errorf("%+v, want few failures", s)
		}
	})
}

// TestSilentNode checks that a node that accepts connections but never responds costs only one
// attempt.
func TestSilentNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, perWindow("p", 1000, time.Hour))
		cfg := f.config("n1", "n2")
		cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, name string) (net.Conn, error) {
			if name == "n1" {
				here, there := net.Pipe()
				t.Cleanup(func() { _ = there.Close() })
				return here, nil
			}
			return f.nodes[name].lis.DialContext(ctx)
		})}
		e := openEdge(t, cfg)
		if e.Stats().Failures == 0 { // The edge happened to start with n2.
			e.nodes.mu.Lock()
			e.nodes.next, e.nodes.leader = 0, ""
			e.nodes.mu.Unlock()
		}
		start := time.Now()
		if d, err := e.Limiter("p").Check(t.Context(), "k", 1); err != nil || !d.Allowed || time.Since(start) > 2*cfg.AttemptTimeout {
			t.Errorf("%+v, %v after %v", d, err, time.Since(start))
		}
		if s := e.Stats(); s.Unreachable || e.nodes.address() != "n2" {
			t.Errorf("%+v, want the edge to use n2", s)
		}
	})
}

// A commitSpy records whether a stream was committed to its first attempt, which gRPC does when
// Context is called.
type commitSpy struct {
	grpc.ClientStream
	isCommitted bool
}

func (s *commitSpy) Context() context.Context {
	s.isCommitted = true
	return s.ClientStream.Context()
}

func TestDecideStreamIsNotRetriedByGRPC(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var spy commitSpy
		intercept := func(
			ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := open(ctx, desc, conn, method, opts...)
			if err != nil || method != tkcoordv1.Edge_Decide_FullMethodName {
				return stream, err
			}
			spy.ClientStream = stream
			return &spy, nil
		}
		cfg := newFleet(t, perWindow("p", 1000, time.Hour)).config("n1")
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithStreamInterceptor(intercept))
		if _, err := openEdge(t, cfg).nodes.openDecide(t.Context(), "n1"); err != nil || !spy.isCommitted {
			t.Errorf("openDecide returned %v and committed the stream: %v; want no error and true", err, spy.isCommitted)
		}
	})
}

// A request that ends by its caller's deadline says nothing about the node. A request that exceeds
// AttemptTimeout makes the edge use another node.
func TestCallerDeadlineIsNotBlamedOnNode(t *testing.T) {
	requests := map[string]func(context.Context, *Edge) error{
		"Acquire": func(ctx context.Context, e *Edge) error {
			_, err := (&Semaphore{edge: e, policy: "p"}).newTicket("", 1, true).send(ctx, 0)
			return err
		},
		"Meter.Check": func(ctx context.Context, e *Edge) error {
			_, err := e.Meter("p").Check(ctx, "k", 1)
			return err
		},
	}
	for name, request := range requests {
		for timeout, wantBlame := range map[time.Duration]bool{0: false, time.Millisecond: false, 600 * time.Millisecond: true} {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, semaphore("p", 1))
				f.leader = "n2"
				cfg := f.config("n1", "n2", "n3")
				cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(neverRespondExceptToExchange))
				for _, n := range f.nodes {
					n.silent = true
				}
				e := openEdge(t, cfg)
				defer e.Abandon() // No node responds to the undo of the check.
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				if err := request(ctx, e); err == nil {
					t.Fatalf("%s succeeded without a response", name)
				}
				e.nodes.mu.Lock()
				defer e.nodes.mu.Unlock()
				if blamed := e.nodes.avoided == "n2"; blamed != wantBlame {
					t.Errorf("%s with a timeout of %v: leader blamed = %v, want %v", name, timeout, blamed, wantBlame)
				}
			})
		}
	}
}

func neverRespondExceptToExchange(
	ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if method == tkcoordv1.Edge_Exchange_FullMethodName {
		return invoke(ctx, method, req, res, conn, opts...)
	}
	<-ctx.Done()
	return status.FromContextError(ctx.Err()).Err()
}

// TestWatchReportsPolicyChanges checks that the Watch stream clears a cached denial when the policy
// changes, without an exchange.
func TestWatchReportsPolicyChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, perWindow("p", 1, time.Hour))
		f.leader = "n1"
		l := openEdge(t, f.config("n1")).Limiter("p")
		for _, want := range []bool{true, false} {
			if d, err := l.Check(t.Context(), "k", 1); err != nil || d.Allowed != want {
				t.Fatalf("%+v, %v, want allowed %v", d, err, want)
			}
		}
		f.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 5, time.Hour)}})
		f.names = []string{"p"}
		if d, err := l.Check(t.Context(), "k", 1); err != nil || d.Allowed || d.Source != FromRefusal {
			t.Fatalf("before the edge learns of the change: %+v, %v", d, err)
		}
		f.lead("n1")
		synctest.Wait()
		if d, err := l.Check(t.Context(), "k", 1); err != nil || !d.Allowed {
			t.Errorf("after the change: %+v, %v", d, err)
		}
	})
}

// TestOpenWhileUnreachable checks that Open succeeds, and returns soon, if the cluster is
// unreachable.
func TestOpenWhileUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		cfg := f.config("nowhere")
		start := time.Now()
		e := openEdge(t, cfg)
		if took := time.Since(start); took > cfg.AttemptTimeout {
			t.Errorf("Open took %v", took)
		}
		time.Sleep(cfg.UnavailableAfter + time.Second)
		if !e.Stats().Unreachable {
			t.Error("the cluster is not marked unreachable")
		}
	})
}

// The Decide stream does not share its connection with the RPCs that renew leases and locks.
func TestDecideHasItsOwnConnection(t *testing.T) {
	cfg := quietConfig()
	cfg.Addresses = []string{"127.0.0.1:1"}
	n, err := newNodePool(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = n.close() }()
	address, _, err := n.pick()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, _ = n.openDecide(ctx, address) // The call fails, after it has created its connection.
	if len(n.conns) != 2 {
		t.Errorf("the pool has %d connections, want 2", len(n.conns))
	}
}

// TestNodesAreBounded checks that connections to former leaders are closed.
func TestNodesAreBounded(t *testing.T) {
	cfg := quietConfig()
	cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	cfg.Addresses = []string{"dns:///a:1", "b:1"}
	n, err := newNodePool(cfg)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 100 {
		n.followLeader(fmt.Sprint("leader-", i))
		if at, _, err := n.pick(); err != nil || at != n.leader {
			t.Fatalf("pick() = %q, %v after %q was named", at, err, n.leader)
		}
		if len(n.conns) > maxConns {
			t.Fatalf("%d connections", len(n.conns))
		}
	}
	if err := n.close(); err != nil || len(n.conns) != 0 {
		t.Errorf("close: %v, %d connections are left", err, len(n.conns))
	}
	if _, _, err := n.pick(); !errors.Is(err, ErrClosed) {
		t.Errorf("pick() after close: %v", err)
	}
}
