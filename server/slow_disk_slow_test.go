//go:build slow

package server_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// If every node is slow only while it leads, the transfers become rare.
func TestLeadershipDoesNotGoRound(t *testing.T) {
	t.Parallel()
	runWithSlowDisks(t, "three nodes", 3, func(t *testing.T, c *slowCluster) {
		electionsIn := func(d time.Duration) uint64 {
			term := c.term()
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(500 * time.Millisecond) {
				c.setSync(0, c.followers()...)
				c.setSync(150*time.Millisecond, c.Leader())
			}
			return c.term() - term
		}
		if first, later := electionsIn(4*time.Minute), electionsIn(2*time.Minute); first < 3 || later > 2 {
			t.Errorf("%d elections in the first four minutes and %d in the next two, want several and then at most two", first, later)
		}
	})
}

// An idle leader confirms its suspicion by itself, so that the next requests find a fast leader.
func TestIdleSlowLeaderTransfers(t *testing.T) {
	t.Parallel()
	runWithSlowDisks(t, "five nodes", 5, func(t *testing.T, c *slowCluster) {
		slow := []*testcluster.Node{c.Leader(), c.followers()[0]}
		c.setSync(150*time.Millisecond, slow...)
		c.Leader().Server().Node().Tick()
		time.Sleep(15 * time.Second)
		if slices.Contains(slow, c.Leader()) {
			t.Errorf("%s leads with a slow disk", c.Leader().Name)
		}
		c.wantSlow("idle", slow...)
	})
}

// The leader stays if a transfer would not help, or would be undone.
func TestSlowLeaderStays(t *testing.T) {
	t.Parallel()
	const d = 400 * time.Millisecond
	for name, tt := range map[string]struct {
		nodes  int
		damage func(*slowCluster)
	}{
		"all disks are slow":         {3, func(c *slowCluster) { c.setSync(d, c.Nodes...) }},
		"a follower is slow too":     {3, func(c *slowCluster) { c.setSync(d, c.Leader(), c.followers()[0]) }},
		"only a follower is slow":    {3, func(c *slowCluster) { c.setSync(d, c.followers()[0]) }},
		"a follower is down":         {3, func(c *slowCluster) { c.followers()[0].Kill(); c.setSync(d, c.Leader()) }},
		"there is no follower":       {1, func(c *slowCluster) { c.setSync(d, c.Leader()) }},
		"there is only one follower": {2, func(c *slowCluster) { c.setSync(d, c.Leader()) }},
		"the followers are only a little faster": {3, func(c *slowCluster) {
			c.setSync(60*time.Millisecond, c.Nodes...)
			c.setSync(150*time.Millisecond, c.Leader())
		}},
		"the followers are short of space": {3, func(c *slowCluster) {
			c.setFree(lowSpace, c.followers()...)
			c.setSync(d, c.Leader())
		}},
		"the only node with space is too slow to be elected": {3, func(c *slowCluster) {
			c.setSync(time.Second, c.followers()[0])
			c.setFree(lowSpace, c.followers()[1])
			c.loadFor(10 * time.Second)
			c.setFree(lowSpace, c.Leader())
		}},
		"a follower has written nothing": {3, func(c *slowCluster) {
			c.setFree(noSpace, c.followers()[0])
			c.setSync(d, c.Leader())
		}},
		"single writes are slow": {3, func(c *slowCluster) {
			leader := c.Leader()
			for range 3 {
				c.setSync(4*time.Second, leader)
				leader.Server().Node().Tick()
				time.Sleep(time.Second)
				c.setSync(0, leader)
				time.Sleep(10 * time.Second)
			}
			c.wantSlow("after single slow writes")
		}},
	} {
		runWithSlowDisks(t, name, tt.nodes, func(t *testing.T, c *slowCluster) {
			term := c.term()
			tt.damage(c)
			c.loadFor(20 * time.Second)
			if elections := c.term() - term; elections > 0 {
				t.Errorf("there were %d elections", elections)
			}
		})
	}
}

// An operator cannot transfer leadership to a slow node. If that node leads again for another reason, it transfers again without delay.
func TestSlowNodeDoesNotLeadAgain(t *testing.T) {
	t.Parallel()
	runWithSlowDisks(t, "three nodes", 3, func(t *testing.T, c *slowCluster) {
		slow, others := c.Leader(), c.followers()
		c.setSync(200*time.Millisecond, slow) // Its vote then takes longer than a transfer to a fast node may.
		c.loadFor(12 * time.Second)
		if err := c.transfer(slow.Name); reason.Of(err) != reason.TransferFailed || !strings.Contains(err.Error(), "is slow") {
			t.Errorf("a transfer to the slow node: %v", err)
		}
		for range 3 {
			c.setFree(lowSpace, others...)
			time.Sleep(7 * time.Second)
			if c.Leader() != slow {
				t.Fatalf("%s leads, want the only node with disk space", c.Leader().Name)
			}
			c.setFree(plentyOfSpace, others...)
			time.Sleep(3 * time.Second)
			if c.Leader() == slow {
				t.Fatal("the slow node has kept its leadership")
			}
		}
	})
}

// A transfer whose election could not end is refused, and the cluster keeps its leader.
func TestTransferThatNeedsSlowVoteIsRefused(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		runWithSlowDisks(t, fmt.Sprint(nodes, " nodes"), nodes, func(t *testing.T, c *slowCluster) {
			term := c.term()
			c.setSync(1500*time.Millisecond, append(c.followers()[1:], c.Leader())...)
			c.loadFor(15 * time.Second)
			err := c.transfer("")
			if reason.Of(err) != reason.TransferFailed || !strings.Contains(err.Error(), "too slow to store a vote") || c.term() != term {
				t.Errorf("got %v after %d elections", err, c.term()-term)
			}
		})
	}
}

// Stopping a fast node would make every request wait for a slow disk. The slow nodes must still be able to stop for their repair.
func TestOnlySlowNodeIsSafeToStop(t *testing.T) {
	t.Parallel()
	runWithSlowDisks(t, "three nodes", 3, func(t *testing.T, c *slowCluster) {
		leader, followers := c.Leader().Server().Node(), c.followers()
		for _, slow := range followers {
			c.setSync(150*time.Millisecond, slow)
			c.loadFor(7 * time.Second)
			if err := leader.CheckSafeToStop(t.Context(), ""); err == nil || !strings.Contains(err.Error(), slow.Name+" has a slow disk") {
				t.Errorf("stopping the leader beside the slow node %s: %v", slow.Name, err)
			}
			if err := leader.CheckSafeToStop(t.Context(), slow.Name); err != nil {
				t.Errorf("stopping the slow node %s: %v", slow.Name, err)
			}
		}
	})
}

func (c *slowCluster) setFree(bytes int64, nodes ...*testcluster.Node) {
	for _, n := range nodes {
		c.disks[n.Name].free.Store(bytes)
	}
}

// A transfer to any voter avoids the slow one, whichever voter responds first.
func TestTransferAvoidsSlowNode(t *testing.T) {
	t.Parallel()
	for i := range 2 {
		runWithSlowDisks(t, fmt.Sprint("follower ", i), 3, func(t *testing.T, c *slowCluster) {
			slow := c.followers()[i]
			c.setSync(150*time.Millisecond, slow)
			c.loadFor(8 * time.Second)
			for range 4 {
				term := c.term()
				if err := c.transfer(""); err != nil {
					t.Fatal(err)
				}
				time.Sleep(1500 * time.Millisecond)
				if c.Leader() == slow || c.term() != term+1 {
					t.Fatalf("after a transfer, %s leads after %d elections", c.Leader().Name, c.term()-term)
				}
			}
		})
	}
}
