package cli

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpchealth "google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// noon is the time on the clocks of a test cluster: 2026-08-01T12:00:00Z.
const noon clock.Millis = 1_785_585_600_000

const onePolicy = `version: 2
policies:
  api:
    strategy: fixedWindow
    limit: 100
    period: 1m
`

const twoPolicies = `version: 2
policies:
  api:
    limit: 200
    period: 1m
  exports:
    limit: 10
    period: day
`

// A testCluster is a set of loopback nodes that share one fake cluster, so that the output of
// commands is deterministic. Its fields may be set between calls.
type testCluster struct {
	t     testing.TB
	nodes []*testNode

	mu     sync.Mutex           // guards the fields below
	fake   *fakecluster.Cluster // called only with mu held, because its clock reads now
	now    clock.Millis
	leader int    // index of the node that leads, -1 for none
	odd    int    // index of the node whose digest differs, -1 for none
	twice  string // a node that is listed twice, "" for none
	// hashesSlowly is true if no node reports a digest.
	hashesSlowly bool
}

// A testNode implements the gRPC services of one node.
type testNode struct {
	tkcoordv1.UnimplementedAdminServer
	tkcoordv1.UnimplementedEdgeServer
	cluster  *testCluster
	server   *grpc.Server
	listener net.Listener
	health   *grpchealth.Server
	id       string
	at       int
	addr     string
	// calls counts the Admin and Edge calls other than Status. It is guarded by cluster.mu.
	calls          int
	omitsNewLeader bool // omits the new leader from its response to a transfer
	// afterTransfer, if not nil, runs with cluster.mu held after a transfer, and gets the time that the caller has allowed for it.
	afterTransfer func(timeout time.Duration)
	hasSlowDisk   bool
	// before, if not nil, runs before each call that the node accepts.
	before func(method string)
}

// startCluster starts n nodes, of which the first is the leader.
func startCluster(t testing.TB, n int, opts ...grpc.ServerOption) *testCluster {
	t.Helper()
	c := &testCluster{t: t, now: noon, odd: -1}
	c.reset("c0ffee")
	for i := range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		node := &testNode{cluster: c, id: fmt.Sprintf("n%d", i+1), at: i, addr: l.Addr().String(), server: grpc.NewServer(opts...)}
		node.listener, node.health = l, grpchealth.NewServer()
		grpc_health_v1.RegisterHealthServer(node.server, node.health)
		tkcoordv1.RegisterAdminServer(node.server, node)
		tkcoordv1.RegisterEdgeServer(node.server, node)
		c.nodes = append(c.nodes, node)
		go node.server.Serve(l)
		t.Cleanup(node.stop)
	}
	return c
}

// stop makes the node refuse connections. The gRPC server closes only the listeners on which Serve has already begun.
func (n *testNode) stop() {
	n.server.Stop()
	_ = n.listener.Close()
}

// reset replaces the state with that of a new cluster. If id is empty, the cluster is not bootstrapped.
func (c *testCluster) reset(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fake = fakecluster.Must(c.t, fakecluster.Config{ID: id, Clock: func() clock.Millis { return c.now }})
}

// withPolicies applies the policies of a file to the cluster.
func (c *testCluster) withPolicies(file string) *testCluster {
	c.t.Helper()
	f, err := policy.Parse("test", []byte(file))
	if err != nil {
		c.t.Fatal(err)
	}
	c.must(fsm.Policies{Put: f.Policies})
	return c
}

// must applies a command and fails the test if it is rejected.
func (c *testCluster) must(cmd fsm.Command) {
	c.t.Helper()
	if _, err := c.apply(cmd); err != nil {
		c.t.Fatal(err)
	}
}

func (c *testCluster) apply(cmd fsm.Command) (wire.Applied, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.fake.Apply(cmd)
}

// set changes the cluster between calls.
func (c *testCluster) set(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *testCluster) addrs() (all []string) {
	for _, n := range c.nodes {
		all = append(all, n.addr)
	}
	return all
}

// acceptCall accepts a call at the leader and rejects it at other nodes.
func (n *testNode) acceptCall(method string) error {
	c := n.cluster
	c.mu.Lock()
	n.calls++
	leader, before := c.leader, n.before
	c.mu.Unlock()
	if before != nil {
		before(method)
	}
	if leader == n.at {
		return nil
	}
	var metadata map[string]string
	if leader >= 0 {
		metadata = map[string]string{reason.LeaderKey: c.nodes[leader].addr}
	}
	return wire.Error(codes.Unavailable, "not the leader", reason.NotLeader, metadata)
}

func (n *testNode) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if err := n.acceptCall("Exchange"); err != nil {
		return nil, err
	}
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	return n.cluster.fake.Exchange(ctx, req)
}

func (n *testNode) Decide(stream tkcoordv1.Edge_DecideServer) error {
	for {
		req, err := stream.Recv()
		if err == nil {
			err = n.acceptCall("Decide")
		}
		if err != nil {
			return err
		}
		var res *tkcoordv1.DecideResponse
		n.cluster.set(func() { res, err = n.cluster.fake.Decide(stream.Context(), req, nil) })
		if err == nil {
			err = stream.Send(res)
		}
		if err != nil {
			return err
		}
	}
}

// Watch sends the current leader and no further updates.
func (n *testNode) Watch(_ *tkcoordv1.WatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.WatchResponse]) error {
	res := &tkcoordv1.WatchResponse{}
	n.cluster.set(func() {
		res.PolicyVersion = n.cluster.fake.Machine().PolicyVersion()
		if n.cluster.leader >= 0 {
			res.Leader = &tkcoordv1.Leader{NodeId: n.id, Address: n.cluster.nodes[n.cluster.leader].addr, Term: 3}
		}
	})
	if err := stream.Send(res); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}
