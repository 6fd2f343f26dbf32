package cli

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// A realNode is what `tkcoord serve` runs, in this process, on free ports.
type realNode struct {
	*server.Server
	t    testing.TB
	log  *output
	cfg  server.Config
	quit func() // returns after Run has returned
	stop func() // calls quit and closes the node
}

// newNode returns a node that has not started. It will join the cluster through the given nodes.
func newNode(t testing.TB, id, cluster string, join ...*realNode) *realNode {
	t.Helper()
	o := defaultServeOptions()
	o.nodeID, o.cluster, o.data = id, cluster, t.TempDir()
	o.grpc, o.raft, o.gossip, o.http = ports.Must(t), ports.Must(t), ports.Must(t), ports.Must(t)
	o.tuning.Gossip.Timing, o.tuning.Gossip.JoinRetry = loopbackTiming, 50*time.Millisecond
	for _, n := range join {
		o.join = append(o.join, n.Node().Addresses().Gossip)
	}
	n := &realNode{t: t, log: &output{}}
	var err error
	n.cfg, err = o.serverConfig(textLog(n.log))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("node %s said:\n%s", id, n.log)
		}
	})
	return n
}

// start opens and runs the node, on its previous ports if it has run before.
func (n *realNode) start() *realNode {
	n.t.Helper()
	var err error
	n.Server, err = server.Open(n.cfg)
	if err != nil {
		n.t.Fatal(err)
	}
	at := n.Node().Addresses()
	n.cfg.GRPCAddress, n.cfg.RaftAddress, n.cfg.HTTPAddress, n.cfg.Node.Gossip.Bind = at.GRPC, at.Raft, at.HTTP, at.Gossip
	p, ended := n.Server, make(chan error, 1)
	ctx, cancel := context.WithCancel(context.Background())
	go func() { ended <- p.Run(ctx) }()
	n.quit = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			n.t.Errorf("run: %v", err)
		}
	})
	quit := n.quit
	n.stop = sync.OnceFunc(func() {
		quit()
		if err := p.Close(); err != nil {
			n.t.Errorf("close: %v", err)
		}
	})
	n.t.Cleanup(n.stop)
	return n
}

// bootstrapNodes bootstraps a cluster of the nodes, with the given policies.
func bootstrapNodes(t testing.TB, policies []policy.Policy, nodes ...*realNode) {
	t.Helper()
	f := transport.BootstrapConfig{Settings: fsm.DefaultSettings(), Policies: policies}
	for _, n := range nodes {
		f.Nodes = append(f.Nodes, n.cfg.GRPCAddress)
	}
	if _, err := nodes[0].Node().Bootstrap(t.Context(), f); err != nil {
		t.Fatal(err)
	}
}

func (n *realNode) status() *tkcoordv1.StatusResponse {
	n.t.Helper()
	s, err := tkcoordv1.NewAdminClient(dialPlain(n.t, n.cfg.GRPCAddress)).Status(n.t.Context(), &tkcoordv1.StatusRequest{})
	if err != nil {
		n.t.Fatal(err)
	}
	return s
}

// startAlone starts an uninitialized node and returns its HTTP address.
func startAlone(t testing.TB) string {
	t.Helper()
	return newNode(t, "alone", "e2e").start().cfg.HTTPAddress
}

func stopAll(nodes []*realNode) {
	var all sync.WaitGroup
	for _, n := range nodes {
		n.Kill() // no node remains to take over leadership
		all.Go(n.stop)
	}
	all.Wait()
}

// votersOf returns the names of the voters and of the non-voters.
func votersOf(s *tkcoordv1.StatusResponse) (voters, others string) {
	var v, o []string
	for _, m := range s.Members {
		if m.Voter {
			v = append(v, m.NodeId)
		} else {
			o = append(o, m.NodeId)
		}
	}
	slices.Sort(v)
	return strings.Join(v, " "), strings.Join(o, " ")
}

// Five nodes are bootstrapped, and a sixth joins as a non-voter. Each of the six serves edges and
// operators and names the leader. A restarted node keeps its membership.
func TestSixNodes(t *testing.T) {
	t.Parallel() // it mostly waits
	nodes := []*realNode{newNode(t, "n1", "e2e").start()}
	for _, id := range []string{"n2", "n3", "n4", "n5"} {
		nodes = append(nodes, newNode(t, id, "e2e", nodes[0]).start())
	}
	t.Cleanup(func() { stopAll(nodes) })
	ready := func() {
		t.Helper()
		for _, n := range nodes {
			within(t, "all are ready", func() bool { return n.Node().CheckJoined() == nil })
		}
	}
	bootstrapNodes(t, nil, nodes...)
	ready()
	id := nodes[0].status().ClusterId
	nodes = append(nodes, newNode(t, "n6", "e2e", nodes[3]).start())
	ready()
	for _, n := range nodes {
		within(t, "all see the six", func() bool {
			s := n.status()
			if s.ClusterId != id {
				t.Fatalf("%s is of cluster %q, others of %q", s.NodeId, s.ClusterId, id)
			}
			v, o := votersOf(s)
			return v == "n1 n2 n3 n4 n5" && o == "n6" && s.Leader.GetAddress() != ""
		})
	}
	const week = 7 * 86_400_000 // The window began an hour ago, so it lasts for the whole test.
	applied, err := tkcoordv1.NewAdminClient(dialPlain(t, nodes[5].cfg.GRPCAddress)).ApplyPolicies(t.Context(),
		&tkcoordv1.ApplyPoliciesRequest{
			Put: []*tkcoordv1.Policy{
				{
					Name: "p", Strategy: "fixedWindow", Limit: 1000, MaxKeys: 10,
					Cadence: &tkcoordv1.Cadence{Kind: "fixed", PeriodMs: week, AnchorMs: time.Now().Add(-time.Hour).UnixMilli() % week},
				},
			},
		})
	if err != nil {
		t.Fatalf("apply policies at the sixth: %v", err)
	}
	everyNodeAnswers(t, nodes, applied.Version, 0)

	leader := slices.IndexFunc(nodes, (*realNode).leads)
	for _, n := range []*realNode{nodes[5], nodes[0], nodes[max(leader, 1)]} {
		// the first node has no join addresses
		n.stop()
		n.start()
		ready()
	}
	for _, n := range nodes {
		s := n.status()
		if v, o := votersOf(s); s.ClusterId != id || v != "n1 n2 n3 n4 n5" || o != "n6" {
			t.Errorf("after the restarts, %s has the voters %q and the non-voters %q in cluster %q; want those of before in %q",
				s.NodeId, v, o, s.ClusterId, id)
		}
	}
	everyNodeAnswers(t, nodes, applied.Version, 6)
}

func (n *realNode) leads() bool { return n.Node().Status().Leading }

// awaitLeaderIndex waits until one of the nodes leads, and returns its index.
func awaitLeaderIndex(t testing.TB, nodes []*realNode) (i int) {
	t.Helper()
	within(t, "a node leads", func() bool {
		i = slices.IndexFunc(nodes, (*realNode).leads)
		return i >= 0
	})
	return i
}

// everyNodeAnswers asks each node for one more credit than the previous node granted. A request
// that is lost in an election is retried.
func everyNodeAnswers(t *testing.T, nodes []*realNode, version uint64, granted int64) {
	t.Helper()
	for _, n := range nodes {
		conn := dialPlain(t, n.cfg.GRPCAddress)
		granted++
		var header metadata.MD
		var leader *realNode
		within(t, n.cfg.Node.ID+" answers an edge between two elections", func() bool {
			changed := n.Node().LeaderChanged()
			known, ok := n.Node().Leader()
			if !ok || known.Address == "" {
				return false
			}
			leader = nodes[slices.IndexFunc(nodes, func(n *realNode) bool { return n.cfg.Node.ID == known.ID })]
			res, err := tkcoordv1.NewEdgeClient(conn).Exchange(t.Context(), &tkcoordv1.ExchangeRequest{
				EdgeId: "e", Incarnation: 1, Seq: uint64(granted),
				LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "p", Key: "k", Need: granted, Want: granted}},
			}, grpc.Header(&header))
			if err == nil && res.LeaseResponses[0].Granted != granted {
				t.Fatalf("%v at %s, want %d granted", res, n.cfg.Node.ID, granted)
			}
			select {
			case <-changed:
				return false
			default:
			}
			if err != nil && !isLeaderMissed(err) {
				t.Fatalf("exchange at %s: %v", n.cfg.Node.ID, err)
			}
			return err == nil
		})
		if got := header.Get(reason.LeaderHeader); !slices.Equal(got, []string{leader.cfg.GRPCAddress}) {
			t.Errorf("%s names the leader %q, want %s", n.cfg.Node.ID, got, leader.cfg.GRPCAddress)
		}
		var p *tkcoordv1.GetPoliciesResponse
		var err error
		within(t, n.cfg.Node.ID+" answers an operator", func() bool {
			p, err = tkcoordv1.NewAdminClient(conn).GetPolicies(t.Context(), &tkcoordv1.GetPoliciesRequest{})
			return !isLeaderMissed(err)
		})
		if err != nil || p.Version < version || p.Policies[0].Counters.GrantedTotal != granted {
			t.Fatalf("policies at %s: %v, %v; want version %d with %d granted", n.cfg.Node.ID, p, err, version, granted)
		}
	}
}

// Nodes of a cluster with another name or ID are not admitted, and both sides report why.
func TestForeignNodesStayOut(t *testing.T) {
	t.Parallel()
	ours := newNode(t, "n1", "ours").start()
	bootstrapNodes(t, nil, ours)
	within(t, "it is ready", func() bool { return ours.Node().CheckJoined() == nil })
	t.Run("name", func(t *testing.T) {
		theirs := newNode(t, "n2", "theirs", ours).start()
		within(t, "it says why", func() bool {
			return strings.Contains(theirs.log.String(), "do cluster name and secret key agree?")
		})
		if code, _ := httpGet(t, theirs.cfg.HTTPAddress, "/readyz"); code != http.StatusServiceUnavailable {
			t.Errorf("/readyz of the stranger: %d", code)
		}
	})
	t.Run("identity", func(t *testing.T) {
		theirs := newNode(t, "n3", "ours").start() // a cluster of the same name
		bootstrapNodes(t, nil, theirs)
		within(t, "it is ready", func() bool { return theirs.Node().CheckJoined() == nil })
		theirs.stop()
		theirs.cfg.Node.Gossip.Join = []string{ours.Node().Addresses().Gossip}
		theirs.start()
		for _, n := range []*realNode{ours, theirs} {
			within(t, n.cfg.Node.ID+" says why", func() bool {
				return strings.Contains(n.log.String(), "another cluster of the same name")
			})
			within(t, n.cfg.Node.ID+" is ready", func() bool { return n.Node().CheckJoined() == nil })
			if members := n.status().Members; len(members) != 1 {
				t.Errorf("%s has the members %v, want only itself", n.cfg.Node.ID, members)
			}
		}
	})
	if v, o := votersOf(ours.status()); v != "n1" || o != "" {
		t.Errorf("members %q and %q, want n1 alone", v, o)
	}
}
