package testcluster

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// isolate cuts n off from all other nodes and from the clients. To them, n looks like a process that
// was stopped: its connections stay open, and their data is delivered after Heal.
func (n *Node) isolate() {
	n.setLinks(true, clientIP)
	for _, other := range n.cluster.Nodes {
		if other != n {
			n.setLinks(true, other.ip)
		}
	}
}

// timeUntilDecided calls decide until it admits a request. It returns how long that took, and the
// number of calls that failed or were denied.
func timeUntilDecided(ctx context.Context, decide func(context.Context) bool) (took time.Duration, failures int) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	begin := time.Now()
	for !decide(ctx) && ctx.Err() == nil {
		failures++
		time.Sleep(10 * time.Millisecond)
	}
	return time.Since(begin), failures
}

// Every kind of client gets its next decision just over a second after the leader has fallen silent.
// Raft's timers are random, and in rare trials they start an election that fails, so the test judges
// the medians.
func TestSilentLeaderIsReplaced(t *testing.T) {
	for _, nodes := range []int{3, 5} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { testSilentLeader(t, NewCluster(t, idlePolicies, WithNodes(nodes))) })
		})
	}
}

func testSilentLeader(t *testing.T, c *Cluster) {
	const trials = 15
	clients := []string{"Check at a follower", "strict check of the SDK", "lease of the SDK"}
	took, failures := make([][]time.Duration, len(clients)), make([][]int, len(clients))
	for trial := range trials {
		follower, strict, leased := throttlekitv1.NewRateLimiterClient(c.followers()[0].Conn()), c.NewEdge(), c.NewEdge()
		key := "before"
		decide := []func(context.Context) bool{
			func(ctx context.Context) bool {
				res, err := follower.Check(ctx, &throttlekitv1.CheckRequest{Policy: "smooth", Key: key, Cost: 1})
				return err == nil && res.Decision.Allowed
			},
			func(ctx context.Context) bool {
				return strict.Limiter("smooth").Allow(ctx, key, 1)
			},
			func(ctx context.Context) bool {
				return leased.Limiter("daily").Allow(ctx, key, 1)
			},
		}
		for _, d := range decide {
			timeUntilDecided(t.Context(), d) // The clients connect and find the leader.
		}
		time.Sleep(time.Duration(trial%2) * 500 * time.Millisecond) // Every other trial begins on an idle log.
		key = "after"
		c.Leader().isolate()
		var wait sync.WaitGroup
		for i, d := range decide {
			wait.Go(func() {
				after, failed := timeUntilDecided(t.Context(), d)
				took[i], failures[i] = append(took[i], after), append(failures[i], failed)
			})
		}
		wait.Wait()
		c.Heal()
		_, _ = strict.Close(), leased.Close() // Their credits do not matter.
		time.Sleep(2 * time.Second)
	}
	for i, name := range clients {
		slices.Sort(took[i])
		slices.Sort(failures[i])
		t.Logf("%s: %v, failed calls %v", name, took[i], failures[i])
		if median := took[i][trials/2]; median > 1250*time.Millisecond {
			t.Errorf("%s: the median is %v, want at most 1.25 s", name, median)
		}
		// The outcome of a forwarded Check is unknown, so it is denied. The SDK retries by itself.
		if median := failures[i][trials/2]; i > 0 && median > 0 {
			t.Errorf("%s: %d calls failed in the median, want none", name, median)
		}
	}
}

// A short silence of the leader, or a long one that only a minority observes, causes no election.
func TestLeaderSurvivesSilences(t *testing.T) {
	runOnThreeNodes(t, func(t *testing.T, c *Cluster) {
		leader, followers := c.Leader(), c.followers()
		term := leader.status().Term
		endure := func(what string, d time.Duration) {
			t.Helper()
			time.Sleep(d)
			c.Heal()
			time.Sleep(time.Second)
			for _, n := range c.Nodes {
				if got := n.status().Term; got != term {
					t.Fatalf("%s for %v: node %s is in term %d, want %d", what, d, n.Name, got, term)
				}
			}
		}
		for range 10 {
			leader.isolate()
			endure("the idle leader is silent", 870*time.Millisecond)
			mustCheck(t, c, "smooth", "k")
			leader.isolate()
			endure("the busy leader is silent", 990*time.Millisecond)
		}
		for _, n := range followers {
			n.setLinks(true, leader.ip)
			endure("one follower cannot reach the leader", 4*time.Second)
			n.isolate()
			endure("one follower is silent", 4*time.Second)
		}
	})
}
