package testcluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// waitTimeout bounds every wait for the cluster. It only ends a test that would otherwise hang.
const waitTimeout = time.Minute

// A Cluster is a running tkcoord cluster that belongs to one test.
type Cluster struct {
	// Nodes lists the nodes of the cluster, including the stopped ones. It must not be modified.
	Nodes []*Node

	t       testing.TB
	name    string
	options options
	network *network
	parent  *Cluster // parent is nil unless the cluster is a region.
	// edges has the running edge processes of the cluster.
	edges []*EdgeProcess
	// journals has the path of the journal of each node that the cluster has had.
	journals []string
}

// A network is shared by a root cluster, its regions and all their clients.
type network struct {
	*memnet.Network
	client   *memnet.Host
	clusters []*Cluster
	// edges is the number of edge processes that have been started.
	edges int
}

// clientIP is the address of all clients. It is a loopback address because the nodes offer the
// Fleet and Monitor services without a secret only to local callers.
const clientIP = "127.0.0.1"

// An Option configures a cluster.
type Option func(*options)

type options struct {
	nodes                    int
	roundTrip, nodeRoundTrip time.Duration
	logger                   *slog.Logger
	hasJournal               bool
	sites                    []string
	configure                []func(*server.Config)
}

// WithNodes sets the number of nodes. The default is 1. A cluster needs 3 nodes to survive the
// loss of one.
func WithNodes(n int) Option {
	return func(o *options) { o.nodes = n }
}

// WithSites sets the site of each node in turn, including those of Cluster.AddNode. By default, a
// node has no site.
func WithSites(sites ...string) Option {
	return func(o *options) { o.sites = sites }
}

// WithRoundTrip sets the round-trip time between a region and its parent. The default is 0. It has no
// effect on a root.
func WithRoundTrip(d time.Duration) Option {
	return func(o *options) { o.roundTrip = d }
}

// WithNodeRoundTrip sets the round-trip time between the nodes of the cluster, which is how long a
// commit takes. The default is 0.
func WithNodeRoundTrip(d time.Duration) Option {
	return func(o *options) { o.nodeRoundTrip = d }
}

// WithLogger sets the logger of the nodes and of the SDK clients. By default they log nothing.
func WithLogger(logger *slog.Logger) Option {
	return func(o *options) { o.logger = logger }
}

// WithServerConfig calls configure on the configuration of each node before the node first starts.
func WithServerConfig(configure func(*server.Config)) Option {
	return func(o *options) { o.configure = append(o.configure, configure) }
}

// NewCluster starts a cluster and waits until all of its nodes serve. policies is the text of a
// policy file, in any format that "tkcoord policy apply" accepts, or empty for no policies. The
// cluster is stopped when the test ends.
func NewCluster(t testing.TB, policies string, opts ...Option) *Cluster {
	t.Helper()
	c := newRoot(t)
	c.start(c.parse(policies), opts)
	return c
}

// newRoot returns a cluster without nodes in a new network.
func newRoot(t testing.TB) *Cluster {
	links := memnet.New(memnet.Config{})
	t.Cleanup(awaitBackgroundTimers)
	return &Cluster{t: t, name: "test", network: &network{Network: links, client: links.NewHost(clientIP)}}
}

// NewRegion starts a cluster that is a region of c, and waits until the region has received the
// policies of c. The name must be a DNS label, such as "eu". The region does not inherit the
// options of c.
func (c *Cluster) NewRegion(name string, opts ...Option) *Cluster {
	c.t.Helper()
	c.propose("add region "+name, fsm.ChangeRegion{Action: fsm.AddRegion, Name: name})
	region := &Cluster{t: c.t, name: name, network: c.network, parent: c}
	region.start(nil, opts)
	return region
}

// createNodes configures the nodes of a new cluster without starting them.
func (c *Cluster) createNodes(opts []Option) {
	c.t.Helper()
	c.options = options{nodes: 1, logger: slog.New(slog.DiscardHandler)}
	for _, opt := range opts {
		opt(&c.options)
	}
	if c.options.nodes < 1 {
		c.t.Fatalf("servertest: a cluster needs at least one node, got %d", c.options.nodes)
	}
	c.network.clusters = append(c.network.clusters, c)
	for range c.options.nodes {
		c.Nodes = append(c.Nodes, c.newNode())
	}
	// Cleanup functions run in reverse order, so the nodes stop before their directories are removed.
	c.t.Cleanup(func() {
		for _, n := range c.Nodes {
			n.Kill()
		}
	})
}

// start creates the nodes and bootstraps the cluster.
func (c *Cluster) start(policies []policy.Policy, opts []Option) {
	c.t.Helper()
	c.createNodes(opts)
	for _, n := range c.Nodes {
		n.start()
	}

	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	bootstrap := transport.BootstrapConfig{Nodes: c.addresses(grpcPort), Settings: fsm.DefaultSettings(), Policies: policies}
	if _, err := c.Nodes[0].server.Node().Bootstrap(ctx, bootstrap); err != nil {
		c.t.Fatalf("servertest: bootstrap cluster %s: %v", c.name, err)
	}
	c.awaitPolicies()
}

// AddNode starts a new node, and waits until it has joined the cluster and is ready.
func (c *Cluster) AddNode() *Node {
	c.t.Helper()
	n := c.newNode()
	c.Nodes = append(c.Nodes, n)
	c.t.Cleanup(n.Kill)
	n.start()
	c.await("wait for node "+n.Name, n.server.Node().CheckJoined)
	return n
}

// ApplyPolicies adds the policies in the text of a policy file, and replaces those that have the
// same names. Other policies stay. It waits until the running nodes of the cluster and of its
// regions have the change; SDK clients learn of it asynchronously. Policies that are applied to a
// region are local to that region.
func (c *Cluster) ApplyPolicies(policies string) {
	c.t.Helper()
	c.propose("apply policies", fsm.Policies{Put: c.parse(policies), Local: c.parent != nil})
	c.awaitPolicies()
}

// Leader waits until a running node is the leader, and returns that node.
func (c *Cluster) Leader() *Node {
	c.t.Helper()
	var leader *Node
	c.await("elect a leader", func() error {
		for _, n := range c.running() {
			if n.server.Node().Status().Leading {
				leader = n
				return nil
			}
		}
		return errors.New("no running node is the leader")
	})
	return leader
}

// Now waits until a node is the leader, and returns the time on its cluster clock, which decides when
// windows end. After an election, that clock can be a little behind time.Now.
func (c *Cluster) Now() time.Time {
	c.t.Helper()
	return time.UnixMilli(int64(c.Leader().server.Node().ClusterTime()))
}

// Partition cuts the cluster off from its clients, its edges, its parent and its regions until
// Heal is called. The nodes still reach each other. As in a real partition, requests time out instead of
// being refused.
func (c *Cluster) Partition() {
	outside := []string{clientIP}
	for _, p := range c.edges {
		outside = append(outside, p.ip)
	}
	for _, other := range c.network.clusters {
		if other == c {
			continue
		}
		for _, n := range other.Nodes {
			outside = append(outside, n.ip)
		}
	}
	c.cutLinksTo(outside...)
}

// PartitionFromParent cuts a region off from its parent until Heal is called. The clients and the other
// regions still reach both clusters.
func (c *Cluster) PartitionFromParent() {
	c.t.Helper()
	if c.parent == nil {
		c.t.Fatalf("servertest: cluster %s has no parent", c.name)
	}
	for _, n := range c.parent.Nodes {
		c.cutLinksTo(n.ip)
	}
}

// cutLinksTo drops all packets between the nodes of c and the given IP addresses.
func (c *Cluster) cutLinksTo(outside ...string) {
	for _, n := range c.Nodes {
		for _, ip := range outside {
			c.network.SetCut(n.ip, ip, true)
			c.network.SetCut(ip, n.ip, true)
		}
	}
}

// Heal ends all partitions, including those of the cluster's parent and regions. Clients can take
// several seconds to reconnect.
func (c *Cluster) Heal() { c.network.Heal() }

func (c *Cluster) parse(policies string) []policy.Policy {
	c.t.Helper()
	if policies == "" {
		return nil
	}
	file, err := policy.Parse("policies", []byte(policies))
	if err != nil {
		c.t.Fatalf("servertest: %v", err)
	}
	for _, warning := range file.Warnings.List {
		c.t.Logf("servertest: warning: %v", warning)
	}
	return file.Policies
}

// propose commits a command through the leader.
func (c *Cluster) propose(what string, cmd fsm.Command) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	applied, err := c.Leader().server.Node().Propose(ctx, cmd)
	if err := errors.Join(err, applied.Err); err != nil {
		c.t.Fatalf("servertest: %s: %v", what, err)
	}
}

// awaitPolicies waits until the running nodes of c and of its regions are ready and have the
// current policies.
func (c *Cluster) awaitPolicies() {
	c.t.Helper()
	if c.parent != nil {
		want := c.parent.Leader().policyVersion()
		c.await("receive the policies of the parent", func() error {
			if !slices.ContainsFunc(c.running(), func(n *Node) bool { return n.hasMirrored(want) }) {
				return fmt.Errorf("no node has version %d", want)
			}
			return nil
		})
	}
	want := c.Leader().policyVersion()
	for _, n := range c.running() {
		c.await("wait for node "+n.Name, func() error {
			if got := n.policyVersion(); got < want {
				return fmt.Errorf("its policies are at version %d, want %d", got, want)
			}
			return n.server.Node().CheckJoined()
		})
		n.server.Catalog().Policies() // Reading the policies refreshes the node's catalog of them.
	}
	for _, region := range c.network.clusters {
		if region.parent == c && len(region.running()) > 0 {
			region.awaitPolicies()
		}
	}
}

// await polls condition until it returns nil, and fails the test after waitTimeout.
func (c *Cluster) await(what string, condition func() error) {
	c.t.Helper()
	deadline := time.Now().Add(waitTimeout)
	for {
		err := condition()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("servertest: cluster %s: %s: timed out after %v: %v", c.name, what, waitTimeout, err)
		}
		time.Sleep(time.Millisecond)
	}
}

// running returns the nodes that have not been stopped or killed.
func (c *Cluster) running() []*Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *Node) bool { return n.server == nil })
}

// addresses returns the address of the given port on every node.
func (c *Cluster) addresses(port string) []string {
	var addresses []string
	for _, n := range c.Nodes {
		addresses = append(addresses, n.address(port))
	}
	return addresses
}

// awaitBackgroundTimers lets the goroutines finish that Raft and gossip leave waiting for a timeout
// after their shutdown. A synctest bubble stops its clock when the test ends, and would report
// them as deadlocked. On real time they finish by themselves.
func awaitBackgroundTimers() {
	if inBubble() {
		time.Sleep(time.Minute)
	}
}

// inBubble reports whether the caller runs in a synctest bubble. The standard library offers no
// direct test, but synctest.Wait is documented to panic outside of a bubble.
func inBubble() (inside bool) {
	defer func() { inside = recover() == nil }()
	synctest.Wait()
	return true
}
