package testcluster

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server"
)

// A single node adds no member while its state would not fit a follower. With the memory that it names, the cluster grows, and its
// maximum state size then suits the smallest follower.
func TestGrowthNeedsMemoryForAFollower(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const small, large = 184 << 20, 191 << 20
		withMemory := func(bytes int64) func(*server.Config) {
			return func(cfg *server.Config) { cfg.Node.MemoryBytes = bytes }
		}
		c := NewCluster(t, "version: 2\npolicies: {api: {limit: 3, period: month}}", WithNodes(1), WithServerConfig(withMemory(small)))
		first := c.Nodes[0]
		c.propose("raise the maximum state size", fsm.SetBounds{MaxStateBytes: 8 << 20})
		for batch := range 10 {
			keys := make([]string, 500)
			for i := range keys {
				keys[i] = fmt.Sprint("customer-", batch, "-", i)
			}
			c.propose("count keys", fsm.NewCheck("api", 1, keys...))
		}
		second := c.newNode()
		c.Nodes = append(c.Nodes, second)
		t.Cleanup(second.Kill)
		second.start()
		wantRefusal := func(n *Node) {
			t.Helper()
			time.Sleep(time.Minute)
			want := "each node needs 191 MiB of memory to install a snapshot of the present state, and " + n.Name + " has 184 MiB"
			report := first.server.Services().Health()
			isRefusal := func(c *tkcoordv1.Condition) bool { return strings.Contains(c.Summary, want) }
			if members := first.server.Node().Members(); len(members) != 1 || !slices.ContainsFunc(report, isRefusal) {
				t.Fatalf("the members are %+v, and the conditions %v, want %q", members, report, want)
			}
		}
		wantRefusal(second)
		second.Kill()
		withMemory(large)(&second.config)
		second.start()
		wantRefusal(first)

		first.Restart(withMemory(1 << 30))
		c.await("wait for the second node", second.server.Node().CheckJoined)
		_, maxSize := first.server.Node().Replica().StateBytes()
		report := first.server.Services().Health()
		if maxSize != capacity.Replicated.MaxStateSizeFor(large) || report.Has(health.JoinRefused) || report.Has(health.MemoryLow) {
			t.Errorf("the maximum state size is %d, and the conditions are %v", maxSize, report)
		}
	})
}
