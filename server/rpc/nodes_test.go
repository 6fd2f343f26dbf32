package rpc_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"go.opentelemetry.io/otel/metric/noop"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// noon is the initial time of the test nodes' clocks, 2026-08-01T12:00:00Z. It is a window boundary
// for every window length that the tests use.
const noon clock.Millis = 1_785_585_600_000

// patientHeartbeat is the heartbeat timeout of the test nodes. It exceeds the default timeout of a call, so that a
// stall of the process that calls survive does not change the leader either. The tests do not normally
// wait for it, because a bootstrap, a transfer and the exit of the leader each start an election at once.
const patientHeartbeat = 5 * time.Second

// within polls cond until it is true. Its timeout is generous, for busy machines, and only ends a
// test that would otherwise hang.
func within(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !cond(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within 30 s: %s", what)
		}
	}
}

// whenAvailable returns the first result of call that does not have the code UNAVAILABLE. It is for
// calls that a node does not repeat by itself when the leader changes.
func whenAvailable[R any](t testing.TB, call func() (R, error)) (res R, err error) {
	t.Helper()
	within(t, "a response other than UNAVAILABLE", func() bool {
		res, err = call()
		return status.Code(err) != codes.Unavailable
	})
	return res, err
}

// testNodes is a cluster of whole nodes. Their clocks stand still until advanceClock is called.
type testNodes struct {
	t       testing.TB
	nodes   []*testNode
	elapsed atomic.Int64 // ms since noon
	said    logBuffer
}

// A testNode is one node of a testNodes cluster.
type testNode struct {
	of   *testNodes
	cfg  transport.NodeConfig
	node *transport.Node
	*server.Server
	network *breakableNetwork
	conn    *grpc.ClientConn
	halt    func()
}

// A breakableNetwork is the network of the operating system, for a node whose connections a test can break.
type breakableNetwork struct {
	// broken ends when the connections that the node has accepted, or will accept, are to be closed.
	broken   context.Context
	breakAll context.CancelFunc
}

func (b *breakableNetwork) Listen(address string) (net.Listener, error) {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return nil, err
	}
	return breakableListener{l, b.broken}, nil
}

// ListenGossip returns no transport, so that gossip opens its own.
func (*breakableNetwork) ListenGossip(string) (none memberlist.Transport, _ error) { return none, nil }

func (*breakableNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

type breakableListener struct {
	net.Listener
	broken context.Context
}

func (l breakableListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		context.AfterFunc(l.broken, func() { _ = conn.Close() }) // The node may have closed it already.
	}
	return conn, err
}

// logBuffer collects the logs of nodes.
type logBuffer struct {
	mu  sync.Mutex // guards buf
	buf bytes.Buffer
}

func (s *logBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.buf.Write(p)
}

func (s *logBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.buf.String()
}

// localTiming returns a gossip configuration that spreads news quickly but does not declare slow
// nodes dead.
func localTiming() *memberlist.Config {
	c := memberlist.DefaultLANConfig()
	c.GossipInterval = 20 * time.Millisecond
	return c
}

// startNodes starts n nodes with the policies in the text of a policy file, and waits until all are
// ready. setup, if not nil, may change the Config of each node.
func startNodes(t testing.TB, n int, policies string, setup func(*server.Config)) *testNodes {
	t.Helper()
	f, err := policy.Parse("test", []byte(policies))
	if err != nil {
		t.Fatal(err)
	}
	c := &testNodes{t: t}
	// NB: Create the directory before registering the cleanup, so that the nodes stop before it is
	// removed.
	dir := t.TempDir()
	t.Cleanup(c.stop)
	for i := range n {
		cfg := transport.DefaultNodeConfig()
		cfg.ID = fmt.Sprintf("n%d", i+1)
		cfg.Cluster, cfg.DataDir, cfg.DigestEvery = "test", filepath.Join(dir, cfg.ID), 0
		cfg.Heartbeat = patientHeartbeat
		cfg.GRPCAddress, cfg.RaftAddress = ports.Must(t), ports.Must(t)
		cfg.Gossip.Bind, cfg.Gossip.Timing, cfg.Gossip.JoinRetry = ports.Must(t), localTiming, 20*time.Millisecond
		for _, other := range c.nodes {
			cfg.Gossip.Join = append(cfg.Gossip.Join, other.node.Addresses().Gossip)
		}
		cfg.Clocks = transport.Clocks{
			Monotonic: func() clock.Nanos { return clock.Nanos(c.elapsed.Load() * 1_000_000) },
			Wall:      func() clock.Millis { return noon + clock.Millis(c.elapsed.Load()) },
		}
		cfg.Fatal = func(err error) { t.Errorf("node: %v", err) }
		cfg.Log = slog.New(slog.NewTextHandler(&c.said, nil)).With("node", cfg.ID)
		node := &testNode{of: c, cfg: cfg}
		c.nodes = append(c.nodes, node)
		node.start(setup)
	}
	bootstrap := transport.BootstrapConfig{Settings: fsm.DefaultSettings(), Policies: f.Policies}
	// If advanceClock ran while the leader sampled the wall clocks, the leader could slow its clock down, and never reach the next
	// time.
	bootstrap.Settings.Rates.Slew = 0
	for _, n := range c.nodes {
		bootstrap.Nodes = append(bootstrap.Nodes, n.cfg.GRPCAddress)
	}
	within(t, "the cluster is bootstrapped", func() bool {
		_, err := c.nodes[0].node.Bootstrap(t.Context(), bootstrap)
		if errors.Is(err, transport.ErrBootstrapAborted) { // A node may have taken more than a second to respond.
			t.Log(err)
			return false
		}
		if err != nil {
			t.Fatal(err)
		}
		return true
	})
	within(t, "all nodes serve, with all policies", func() bool {
		return !slices.ContainsFunc(c.nodes, func(n *testNode) bool {
			return n.node.CheckJoined() != nil ||
				slices.ContainsFunc(f.Policies, func(p policy.Policy) bool { return n.Catalog().Lookup(p.Name) == nil })
		})
	})
	return c
}

// start opens the node and runs it.
func (n *testNode) start(setup func(*server.Config)) {
	t := n.of.t
	t.Helper()
	n.network = new(breakableNetwork)
	n.network.broken, n.network.breakAll = context.WithCancel(context.Background())
	cfg := server.Config{Node: n.cfg, GRPCAddress: n.cfg.GRPCAddress, RaftAddress: n.cfg.RaftAddress, Network: n.network, Monitor: true}
	if setup != nil {
		setup(&cfg)
	}
	whole, err := server.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	n.node, n.Server = whole.Node(), whole
	n.Services().Decider().UseCredits(nil) // These tests cover the path through the leader, so it decides all checks.
	ended := make(chan error, 1)
	go func() { ended <- whole.Run(context.Background()) }()
	n.conn, err = grpc.NewClient("passthrough:///"+n.cfg.GRPCAddress, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: 20 * time.Millisecond,
			}, MinConnectTimeout: 20 * time.Second, // This is the default of gRPC.
		}))
	if err != nil {
		t.Fatal(err)
	}
	n.halt = sync.OnceFunc(func() {
		n.conn.Close()
		whole.Kill()
		if err := errors.Join(<-ended, whole.Close()); err != nil {
			t.Errorf("node %s: %v", n.cfg.ID, err)
		}
	})
}

// crash stops a node abruptly: its connections break, and it does not transfer leadership.
func (n *testNode) crash() {
	n.network.breakAll()
	n.halt()
}

func (c *testNodes) stop() {
	var all sync.WaitGroup
	for _, n := range c.nodes {
		all.Go(n.halt)
	}
	all.Wait()
	if c.t.Failed() {
		c.t.Logf("the nodes said:\n%s", c.said.String())
	}
}

// leader waits until a node is the leader, and returns that node.
func (c *testNodes) leader() (lead *testNode) {
	c.t.Helper()
	within(c.t, "a leader", func() bool {
		i := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.node.Status().Leading })
		if i >= 0 {
			lead = c.nodes[i]
		}
		return i >= 0
	})
	return lead
}

// follower returns a node that does not lead.
func (c *testNodes) follower() *testNode {
	c.t.Helper()
	lead := c.leader()
	for _, n := range c.nodes {
		if n != lead {
			return n
		}
	}
	c.t.Fatal("there is one node only")
	return nil
}

// advanceClock advances all clocks by d, and waits until every replica has applied an entry with
// the new time.
func (c *testNodes) advanceClock(d time.Duration) {
	c.t.Helper()
	to := noon + clock.Millis(c.elapsed.Add(d.Milliseconds()))
	c.leader().node.Tick() // An idle leader would otherwise propose nothing until its next sweep.
	within(c.t, "an entry with the new time", func() bool {
		return !slices.ContainsFunc(c.nodes, func(n *testNode) bool { return n.node.Replica().Clock() < to })
	})
}

func (n *testNode) rate() throttlekitv1.RateLimiterClient {
	return throttlekitv1.NewRateLimiterClient(n.conn)
}
func (n *testNode) fleetClient() throttlekitv1.FleetClient {
	return throttlekitv1.NewFleetClient(n.conn)
}
func (n *testNode) adminClient() tkcoordv1.AdminClient { return tkcoordv1.NewAdminClient(n.conn) }

// expectMetric checks the value of the series with the given name whose labels match a regular
// expression. The node must have an HTTPAddress.
func (n *testNode) expectMetric(name, labels string, want int) {
	t := n.of.t
	t.Helper()
	req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+n.node.Addresses().HTTP+"/metrics", nil))
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	series := regexp.MustCompile(`(?m)^` + name + `\{.*` + labels + `.*$`).Find(must(io.ReadAll(res.Body)))
	if !bytes.HasSuffix(series, fmt.Appendf(nil, " %d", want)) {
		t.Errorf("%s with %s: got %q, want %d", name, labels, series, want)
	}
}

// newCore returns the configuration of a gRPC server on the node s that has a router and services of
// its own. They do no background work, and so run no probes. setup may change the router's
// configuration, from which the services take their catalog and their fail mode.
func newCore(t *testing.T, s *server.Server, setup func(*route.Config)) rpc.Config {
	gate, pools, log := s.Guard().Gate(), s.Guard().Pools(), slog.New(slog.DiscardHandler)
	cfg := route.Config{
		Node: s.Node(), Catalog: s.Catalog(), Gate: gate, Waiters: pools.Waiters, Log: log,
		Undecided: func(int) {}, KeyChanged: func(string, bool) {}, Waited: func(string, string, time.Duration) {},
	}
	setup(&cfg)
	router, fail := route.New(cfg), service.FailClosed
	t.Cleanup(func() { _ = router.Close() })
	if cfg.FailsOpen {
		fail = service.FailOpen
	}
	recorder := must(monitor.NewRecorder(nil, noop.Meter{}))
	services := service.New(service.Config{
		Node: cfg.Node, Catalog: cfg.Catalog, Router: router, Log: log, Gate: gate, Fail: fail, Recorder: recorder,
		Waiters: pools.Waiters, Scans: pools.Scans, MonitorStreams: pools.MonitorStreams,
	})
	return rpc.Config{
		Node: cfg.Node, Catalog: cfg.Catalog, Guard: s.Guard(), Services: services, Router: router, Log: log,
		Recorder: recorder, Traces: cfg.Traces,
	}
}

// ownCore returns the configuration of a gRPC server with the node's own guard and services. It has no router.
func (n *testNode) ownCore() rpc.Config {
	return rpc.Config{Node: n.node, Catalog: n.Catalog(), Guard: n.Guard(), Services: n.Services(), Log: n.cfg.Log}
}

// parseOne returns the only policy of a file.
func parseOne(t testing.TB, file string) policy.Policy {
	t.Helper()
	f, err := policy.Parse("test", []byte(file))
	if err != nil || len(f.Policies) != 1 {
		t.Fatalf("%v, %v; want one policy", f, err)
	}
	return f.Policies[0]
}
