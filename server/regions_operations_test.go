package server_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

const operatedPolicies = `
version: 2
policies:
  daily: {strategy: fixedWindow, limit: 1000, period: 1d, leasing: {}, fleetLeases: true, failOpen: false}
  plain: {strategy: fixedWindow, limit: 1000, period: 1d}
  short: {strategy: fixedWindow, limit: 100, period: 20s, leasing: {}, fleetLeases: true, failOpen: false}
`

// admitAt sends n checks of the key "k" to a node, and returns how many were allowed.
func admitAt(t *testing.T, node *testcluster.Node, policy string, n int) (allowed int) {
	t.Helper()
	client := throttlekitv1.NewRateLimiterClient(node.Conn())
	for range n {
		res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: "k"})
		if err != nil {
			t.Fatalf("%s at %s: %v", policy, node.Name, err)
		}
		if res.Decision.Allowed {
			allowed++
		}
	}
	return allowed
}

// remainingAt charges what is left of the key "k" at a node, and returns how much that was.
func remainingAt(t *testing.T, node *testcluster.Node, policy string) (left int64) {
	t.Helper()
	client := throttlekitv1.NewRateLimiterClient(node.Conn())
	for cost := int64(512); cost > 0; {
		res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: "k", Cost: cost})
		if err == nil && res.Decision.Allowed {
			left += cost
		} else {
			cost /= 2
		}
	}
	return left
}

func wantHealthy(t *testing.T, node *testcluster.Node, want bool) {
	t.Helper()
	res, err := grpc_health_v1.NewHealthClient(node.Conn()).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
	if got := res.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING; err != nil || got != want {
		t.Errorf("health of %s: %v, %v, want serving = %v", node.Name, res, err, want)
	}
}

// wantMismatch checks what a node's status says about its --parent. An empty text means no mismatch.
func wantMismatch(t *testing.T, node *testcluster.Node, text string) {
	t.Helper()
	res, err := tkcoordv1.NewAdminClient(node.Conn()).Status(t.Context(), &tkcoordv1.StatusRequest{})
	got := health.Report(res.GetConditions()).Find(health.ParentMismatch).GetSummary()
	if err != nil || !strings.Contains(got, text) || text == "" && got != "" {
		t.Errorf("mismatch of %s: %q, %v, want %q", node.Name, got, err, text)
	}
}

func withParent(addresses ...string) func(*server.Config) {
	return func(c *server.Config) {
		c.Parent.Addresses = addresses
		c.Parent.Options = []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	}
}

func grpcAddress(n *testcluster.Node) string { return n.Server().Node().Addresses().GRPC }

func changeRegion(t *testing.T, parent *testcluster.Cluster, change, name string) {
	t.Helper()
	req := &tkcoordv1.RegionsChangeRequest{Change: change, Region: name}
	if _, err := tkcoordv1.NewRegionsClient(parent.Conn()).Change(t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

// All nodes of the root are replaced under load. The region finds the new ones without a restart.
func TestRootMovesWithItsCounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies, testcluster.WithNodes(3))
		region := root.NewRegion("eu", testcluster.WithNodes(3))
		e, old := region.NewEdge(), slices.Clone(root.Nodes)
		ctx, stop := context.WithCancel(t.Context())
		var load sync.WaitGroup
		var sent int64
		load.Go(func() {
			for ; ctx.Err() == nil && sent < 900; sent++ {
				for _, policy := range []string{"daily", "plain"} {
					if d, err := e.Limiter(policy).Check(t.Context(), "k", 1); err != nil || !d.Allowed {
						t.Errorf("request %d under %s: %+v, %v", sent, policy, d, err)
					}
				}
				time.Sleep(400 * time.Millisecond)
			}
		})
		moved := []*testcluster.Node{root.AddNode(), root.AddNode(), root.AddNode()}
		if err := root.Leader().Server().Node().Transfer(t.Context(), moved[0].Name); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		for _, n := range old {
			if err := root.Leader().Server().Node().Remove(t.Context(), n.Name); err != nil {
				t.Fatal(err)
			}
			n.Stop()
			time.Sleep(time.Second)
		}
		stop()
		load.Wait()
		if err := e.Close(); err != nil {
			t.Error(err)
		}
		for i, policy := range []string{"daily", "plain"} {
			if left := remainingAt(t, region.Nodes[i], policy); sent+left != 1000 {
				t.Errorf("%s: %d admitted during the move and %d afterwards, want 1000 together", policy, sent, left)
			}
		}
		for _, n := range region.Nodes {
			wantMismatch(t, n, "")
		}
	})
}

func TestDrainedRegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies)
		region := newFarRegion(root, "eu")
		node, e := region.Nodes[0], region.NewEdge()
		useEdge := func(n int) {
			for i := range n {
				if !e.Limiter("plain").Allow(t.Context(), "k", 1) {
					t.Fatalf("request %d of the edge was denied", i)
				}
				time.Sleep(20 * time.Millisecond)
			}
		}
		holdings := func() (unspent int64) {
			res, err := tkcoordv1.NewRegionsClient(root.Conn()).Get(t.Context(), &tkcoordv1.RegionsGetRequest{Holdings: true})
			if err != nil {
				t.Fatal(err)
			}
			for _, h := range res.Regions[0].Holdings {
				unspent += h.Unspent
			}
			return unspent
		}
		time.Sleep(20 * time.Second)
		admitted := admitAt(t, node, "daily", 80)
		useEdge(19)
		admitAt(t, root.Nodes[0], "plain", 1) // A key that two sites use gets an escrow instead of a home.
		useEdge(130)
		if holdings() == 0 {
			t.Fatal("before the drain, the region holds no credits")
		}
		wantHealthy(t, node, true)

		changeRegion(t, root, "drain", "eu")
		time.Sleep(3 * time.Second)
		wantHealthy(t, node, false)
		useEdge(150)
		admitted += admitAt(t, node, "daily", 60)
		time.Sleep(10 * time.Second)
		if unspent := holdings(); unspent != 0 || admitted != 140 {
			t.Errorf("the drained region holds %d credits, and has admitted %d of 140 requests", unspent, admitted)
		}
		region.Partition()
		time.Sleep(20 * time.Second)
		atRoot := root.Nodes[0]
		got := fmt.Sprint(remainingAt(t, atRoot, "daily"), remainingAt(t, atRoot, "plain"), remainingAt(t, atRoot, "short"))
		if got != "860 700 100" {
			t.Errorf("without the region, the root admits %s, want 860 700 100", got)
		}

		region.Heal()
		changeRegion(t, root, "undrain", "eu")
		time.Sleep(30 * time.Second)
		wantHealthy(t, node, true)
		changeRegion(t, root, "remove", "eu")
		time.Sleep(3 * time.Second)
		wantHealthy(t, node, false)
	})
}

func TestNewRegionIsNotReadyUntilItJoins(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies)
		region := root.NewRegion("eu")
		node := region.Nodes[0]
		node.Restart(withParent("198.18.9.9:7700"))
		time.Sleep(5 * time.Second)
		wantHealthy(t, node, true) // A region that is cut off still serves the keys that are at home there.
		changeRegion(t, region, "leave", "")
		time.Sleep(time.Second)
		wantHealthy(t, node, false)
		node.Restart(withParent(grpcAddress(root.Nodes[0])))
		time.Sleep(2 * time.Second)
		wantHealthy(t, node, true)
	})
}

func TestNodeOfARegionWithTheWrongParent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies)
		region, other := root.NewRegion("eu", testcluster.WithNodes(3)), root.NewRegion("us")
		odd := region.Nodes[2]
		for _, tc := range []struct {
			parent []string
			says   string
		}{
			{nil, "has no --parent"},
			{[]string{grpcAddress(other.Nodes[0])}, "belongs to another cluster"},
			{[]string{"198.18.9.9:7700"}, "does not reach the parent"},
		} {
			odd.Restart(withParent(tc.parent...))
			time.Sleep(15 * time.Second)
			wantMismatch(t, odd, tc.says)
			wantHealthy(t, odd, false)
			leader := region.Leader().Server().Node()
			term := leader.Status().Term
			err := leader.Transfer(t.Context(), odd.Name) // It fails if leadership comes back before it has looked.
			time.Sleep(2 * time.Second)
			if region.Leader() == odd || leader.Status().Term < term+2 {
				t.Errorf("the node that %s has not taken leadership and passed it on: %v", tc.says, err)
			}
			for _, n := range region.Nodes[:2] {
				wantMismatch(t, n, "")
				wantHealthy(t, n, true)
				if got := admitAt(t, n, "plain", 3); got != 3 {
					t.Errorf("%s admits %d of 3 requests while a node %s", n.Name, got, tc.says)
				}
			}
		}
		odd.Restart(withParent("198.18.9.9:7700", grpcAddress(root.Nodes[0])))
		time.Sleep(15 * time.Second)
		wantMismatch(t, odd, "")
		wantHealthy(t, odd, true)
	})
}

func TestRootWithAParentByMistake(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies)
		region := root.NewRegion("eu")
		root.Nodes[0].Restart(withParent(grpcAddress(region.Nodes[0])))
		time.Sleep(5 * time.Second)
		wantMismatch(t, root.Nodes[0], "the flag is ignored")
		wantHealthy(t, root.Nodes[0], true)
		p := &tkcoordv1.Policy{Name: "d/", Kind: "domain"}
		req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{p}}
		if _, err := tkcoordv1.NewAdminClient(root.Conn()).ApplyPolicies(t.Context(), req); err != nil {
			t.Errorf("applying a policy at the root: %v", err)
		}
		if got := admitAt(t, region.Nodes[0], "daily", 50); got != 50 {
			t.Errorf("the region admits %d of 50 requests", got)
		}
		if left := remainingAt(t, root.Nodes[0], "daily"); left != 950 {
			t.Errorf("the root admits %d more, want 950", left)
		}
	})
}

func TestMiddleRegionChangesItsParent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, operatedPolicies)
		eu, us := root.NewRegion("eu"), root.NewRegion("us")
		paris := eu.NewRegion("paris").Nodes[0]
		before := admitAt(t, paris, "daily", 10)
		changeRegion(t, us, "add", "eu")
		eu.Nodes[0].Restart(withParent(grpcAddress(us.Nodes[0])))
		changeRegion(t, eu, "leave", "")
		time.Sleep(10 * time.Second)
		wantHealthy(t, eu.Nodes[0], true)
		if left := remainingAt(t, paris, "daily"); before != 10 || left != 990 {
			t.Errorf("the region below has admitted %d before the change and %d after it, want 10 and 990", before, left)
		}
	})
}
