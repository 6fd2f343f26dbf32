package servertest

import (
	"log/slog"
	"net/http"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A Cluster is a running tkcoord cluster that belongs to one test.
type Cluster struct {
	// Nodes lists the nodes of the cluster, including the stopped ones. It must not be modified.
	Nodes []*Node

	t     testing.TB
	inner *testcluster.Cluster
}

// An Option configures a cluster.
type Option struct{ inner testcluster.Option }

// WithNodes sets the number of nodes. The default is 1. A cluster needs 3 nodes to survive the
// loss of one.
func WithNodes(n int) Option { return Option{testcluster.WithNodes(n)} }

// WithRoundTrip sets the round-trip time between a region and its parent. The default is 0. It has no
// effect on a root.
func WithRoundTrip(d time.Duration) Option { return Option{testcluster.WithRoundTrip(d)} }

// WithLogger sets the logger of the nodes and of the SDK clients. By default they log nothing.
func WithLogger(logger *slog.Logger) Option { return Option{testcluster.WithLogger(logger)} }

// WithJournal gives each node a journal, which [Cluster.Journal] reads.
func WithJournal() Option { return Option{testcluster.WithJournal()} }

func unwrapOptions(opts []Option) (inner []testcluster.Option) {
	for _, opt := range opts {
		inner = append(inner, opt.inner)
	}
	return inner
}

func wrapCluster(t testing.TB, inner *testcluster.Cluster) *Cluster {
	c := &Cluster{t: t, inner: inner}
	for _, n := range inner.Nodes {
		c.Nodes = append(c.Nodes, &Node{Name: n.Name, t: t, inner: n})
	}
	return c
}

// NewCluster starts a cluster and waits until all of its nodes serve. policies is the text of a
// policy file, in any format that "tkcoord policy apply" accepts, or empty for no policies. The
// cluster is stopped when the test ends.
func NewCluster(t testing.TB, policies string, opts ...Option) *Cluster {
	t.Helper()
	return wrapCluster(t, testcluster.NewCluster(t, policies, unwrapOptions(opts)...))
}

// NewRegion starts a cluster that is a region of c, and waits until the region has received the
// policies of c. The name must be a DNS label, such as "eu". The region does not inherit the
// options of c.
func (c *Cluster) NewRegion(name string, opts ...Option) *Cluster {
	c.t.Helper()
	return wrapCluster(c.t, c.inner.NewRegion(name, unwrapOptions(opts)...))
}

// ApplyPolicies adds the policies in the text of a policy file, and replaces those that have the
// same names. Other policies stay. It waits until the running nodes of the cluster and of its
// regions have the change; SDK clients learn of it asynchronously. Policies that are applied to a
// region are local to that region.
func (c *Cluster) ApplyPolicies(policies string) {
	c.t.Helper()
	c.inner.ApplyPolicies(policies)
}

// Leader waits until a running node is the leader, and returns that node.
func (c *Cluster) Leader() *Node {
	c.t.Helper()
	return c.Nodes[slices.Index(c.inner.Nodes, c.inner.Leader())]
}

// Now waits until a node is the leader, and returns the time on its cluster clock, which decides when
// windows end. After an election, that clock can be a little behind time.Now.
func (c *Cluster) Now() time.Time {
	c.t.Helper()
	return c.inner.Now()
}

// Journal waits until the running nodes have written the lines of all committed commands. It returns the
// lines of all nodes, each of which is a JSON object, sorted and without repeats. The cluster must have a
// leader, and the option [WithJournal].
func (c *Cluster) Journal() []string {
	c.t.Helper()
	return c.inner.Journal()
}

// Partition cuts the cluster off from its clients, its parent and its regions until Heal is
// called. The nodes still reach each other. As in a real partition, requests time out instead of
// being refused.
func (c *Cluster) Partition() { c.inner.Partition() }

// PartitionFromParent cuts a region off from its parent until Heal is called. The clients and the other
// regions still reach both clusters.
func (c *Cluster) PartitionFromParent() {
	c.t.Helper()
	c.inner.PartitionFromParent()
}

// Heal ends all partitions, including those of the cluster's parent and regions. Clients can take
// several seconds to reconnect.
func (c *Cluster) Heal() { c.inner.Heal() }

// NewEdge returns an SDK client of the cluster with the default configuration. The client is closed
// when the test ends. Each call returns an independent client, like a separate instance of a
// service.
func (c *Cluster) NewEdge() *edge.Edge {
	c.t.Helper()
	return c.inner.NewEdge()
}

// EdgeConfig returns the SDK's default configuration with the addresses of the cluster, the dial
// option that reaches them, and a new edge ID. To add dial options, append to DialOptions. The
// caller must close the edge that it opens with this configuration.
func (c *Cluster) EdgeConfig() edge.Config { return c.inner.EdgeConfig() }

// Conn returns a new connection to the cluster's gRPC services, such as RateLimiter and Admin. The
// connection uses any running node, and is closed when the test ends. It connects on first use.
func (c *Cluster) Conn(opts ...grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	return c.inner.Conn(opts...)
}

// EnvoyConn returns a new connection to the cluster's implementation of Envoy's rate limit
// service. It waits until a node accepts the connection, which is closed when the test ends.
func (c *Cluster) EnvoyConn(opts ...grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	return c.inner.EnvoyConn(opts...)
}

// HTTPClient returns a new client that can reach the HTTP API of the nodes at their [Node.APIURL]. Its
// connections are closed when the test ends.
func (c *Cluster) HTTPClient() *http.Client { return c.inner.HTTPClient() }

// A Node is one member of a Cluster. It keeps its data when it is stopped or killed.
type Node struct {
	// Name is the ID of the node: "n1", "n2" and so on.
	Name string

	t     testing.TB
	inner *testcluster.Node
}

// Start starts a node that was stopped or killed, and does nothing if the node is running. If a
// majority of the nodes is then running, Start waits until all of them are ready.
//
// As in production, a cluster whose nodes were all down for more than seven days continues on its
// old time. To let more time pass, start the nodes in between.
func (n *Node) Start() {
	n.t.Helper()
	n.inner.Start()
}

// Stop shuts the node down gracefully, as SIGTERM does: the node transfers its leadership and
// returns its unspent credits. Stop does nothing if the node is down.
func (n *Node) Stop() {
	n.t.Helper()
	n.inner.Stop()
}

// Kill crashes the node: its connections are reset, and the credits that it holds are lost. Kill
// does nothing if the node is down.
func (n *Node) Kill() {
	n.t.Helper()
	n.inner.Kill()
}

// Conn is like [Cluster.Conn], but the connection uses only this node.
func (n *Node) Conn(opts ...grpc.DialOption) *grpc.ClientConn {
	n.t.Helper()
	return n.inner.Conn(opts...)
}

// APIURL returns the base URL of the node's HTTP API, which only [Cluster.HTTPClient] can reach.
func (n *Node) APIURL() string { return n.inner.APIURL() }
