package testcluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

const idlePolicies = `
version: 2
policies:
  daily: {strategy: fixedWindow, limit: 1000000, period: 24h}
  short: {strategy: fixedWindow, limit: 10, period: 10s}
  smooth: {strategy: gcra, limit: 1000000, period: 1s}
  lock: {concurrency: {limit: 1}}
`

// runOnThreeNodes runs test on virtual time, with a cluster of three nodes that has come to rest.
func runOnThreeNodes(t *testing.T, test func(t *testing.T, c *Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := NewCluster(t, idlePolicies, WithNodes(3))
		time.Sleep(2 * time.Second)
		test(t, c)
	})
}

func (n *Node) status() transport.NodeStatus { return n.server.Node().Status() }

// followers returns the running nodes other than the leader.
func (c *Cluster) followers() (all []*Node) {
	for _, n := range c.running() {
		if n != c.Leader() {
			all = append(all, n)
		}
	}
	return all
}

// setLinks cuts or restores the links between n and the given IP addresses, in both directions.
func (n *Node) setLinks(cut bool, ips ...string) {
	for _, ip := range ips {
		n.cluster.network.SetCut(n.ip, ip, cut)
		n.cluster.network.SetCut(ip, n.ip, cut)
	}
}

func mustCheck(t *testing.T, c *Cluster, policy string, keys ...string) {
	t.Helper()
	req := &throttlekitv1.CheckManyRequest{Policy: policy, Keys: keys, Cost: 1}
	if _, err := throttlekitv1.NewRateLimiterClient(c.Conn()).CheckMany(t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

// A cluster whose keys are live but unused writes only the periodic entry, and sends little more
// than heartbeats.
func TestIdleClusterIsQuiet(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		mustCheck(t, c, "daily", "a", "b", "c")
		time.Sleep(time.Minute) // The replicas are compared once more.
		const seconds = 120
		index, messages := c.Leader().status().LastIndex, c.network.Messages()
		time.Sleep(seconds * time.Second)
		if entries := c.Leader().status().LastIndex - index; entries != 4 {
			t.Errorf("%d entries in %d s, want one every 30 s", entries, seconds)
		}
		rate := (c.network.Messages() - messages) / seconds
		t.Logf("%d messages a second", rate)
		if rate > 60 {
			t.Errorf("%d messages a second, want at most 60", rate)
		}

		index = c.Leader().status().LastIndex
		mustCheck(t, c, "daily", "a")
		time.Sleep(time.Minute)
		compared := false
		for ; index <= c.Leader().status().LastIndex && !compared; index++ {
			_, compared = c.Leader().server.Node().Replica().DigestAt(index)
		}
		if !compared {
			t.Error("the replicas were not compared within a minute of a check")
		}
	})
}

// Followers apply an entry promptly although no other entry follows, and ended windows are swept.
func TestIdleFollowersStayCurrent(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		wantKeys := func(when string, want int) {
			t.Helper()
			for _, n := range c.Nodes {
				n.server.Node().Replica().Query(func(m *fsm.Machine) {
					if keys, _ := m.Sizes(); keys != want {
						t.Errorf("%s: node %s has %d keys, want %d", when, n.Name, keys, want)
					}
				})
			}
		}
		mustCheck(t, c, "short", "a", "b", "c")
		time.Sleep(30 * time.Millisecond)
		wantKeys("after the check", 3)
		time.Sleep(15 * time.Second)
		wantKeys("after the window", 0)
	})
}

// A waiter at a follower gets a lock when the holder's ticket expires, although no command arrives.
func TestIdleLeaderExpiresTickets(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		client := tkcoordv1.NewEdgeClient(c.followers()[0].Conn())
		acquire := func(ticket byte, ttl time.Duration) *tkcoordv1.AcquireResponse {
			res, err := client.Acquire(t.Context(), &tkcoordv1.AcquireRequest{
				Policy: "lock", Ticket: []byte{15: ticket}, N: 1, EdgeId: "e", TtlMs: ttl.Milliseconds(), Wait: true, WaitMs: 15_000,
			})
			if err != nil {
				t.Fatal(err)
			}
			return res
		}
		const ttl = 1700 * time.Millisecond
		begin := time.Now()
		acquire(1, ttl)
		served := acquire(2, 30*time.Second).RetryNow
		if waited := time.Since(begin); !served || waited < ttl || waited > ttl+300*time.Millisecond {
			t.Errorf("served is %v after %v, want true just after %v", served, waited, ttl)
		}
	})
}

// A follower that applies the last entry late still learns the cluster clock, so the clock does not
// fall back if that follower becomes the leader.
func TestIdleFollowersKnowTheClock(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		leader, n := c.Leader(), c.followers()[0]
		wantClock := func(when string) {
			t.Helper()
			if lag := leader.status().Clock - n.status().Clock; lag > 50 {
				t.Errorf("%s: the follower's clock lags by %d ms", when, lag)
			}
		}
		time.Sleep(3 * time.Second)
		n.Kill()
		n.Start()
		wantClock("ready after a restart")

		time.Sleep(3 * time.Second) // The leader connects to the node again.
		n.setLinks(true, leader.ip)
		leader.server.Node().Tick()
		time.Sleep(700 * time.Millisecond)
		c.Heal()
		time.Sleep(2 * time.Second)
		wantClock("after a delayed entry")
	})
}

// A read of an idle cluster describes the present, not the time of the last entry.
func TestIdleViewsAreCurrent(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		time.Sleep(5 * time.Second)
		node := c.Leader().server.Node()
		view := node.CurrentView()
		defer node.Replica().Release(view)
		if view.Now() != node.ClusterTime() {
			t.Errorf("the view is as of %d, the cluster clock is %d", view.Now(), node.ClusterTime())
		}
	})
}
