package testcluster

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// runAtSites runs a test on virtual time, with a cluster of the given number of voters. sites has a letter for each of
// them, and for each node that the test adds.
func runAtSites(t *testing.T, voters int, sites string, test func(*Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test(NewCluster(t, "", WithNodes(voters), WithSites(strings.Split(sites, "")...),
			WithServerConfig(func(cfg *server.Config) { cfg.Node.DeadAfter = 20 * time.Second })))
	})
}

// wantVoters gives the leader time for its changes, and compares the sites of the voters with want.
func (c *Cluster) wantVoters(want string) {
	c.t.Helper()
	time.Sleep(5 * time.Second)
	var sites []string
	for _, m := range c.Leader().server.Node().Members() {
		if m.Voter {
			sites = append(sites, m.Site)
		}
	}
	slices.Sort(sites)
	if got := strings.Join(sites, ""); got != want {
		c.t.Fatalf("the voters are at the sites %q, want %q", got, want)
	}
}

// remove removes a node as tkcoord operator member remove does, and stops it.
func (c *Cluster) remove(n *Node) {
	c.t.Helper()
	var err error
	c.await("remove "+n.Name, func() error {
		err = c.Leader().server.Node().Remove(c.t.Context(), n.Name)
		if errors.Is(err, transport.ErrNotLeader) {
			return err
		}
		return nil
	})
	if err != nil {
		c.t.Fatal(err)
	}
	n.Kill()
}

// A cluster grows to three and five voters at three sites, and then has a leader without the site of its first one.
func TestGrowthAcrossSites(t *testing.T) {
	runAtSites(t, 1, "abcaab", func(c *Cluster) {
		for _, want := range []string{"a", "abc", "abc", "abc", "aabbc"} {
			c.AddNode()
			c.wantVoters(want)
		}
		for _, i := range []int{0, 3, 4} {
			c.Nodes[i].Kill()
		}
		c.ApplyPolicies("version: 2\npolicies: {api: {limit: 1, period: 1h}}")
	})
}

// 2 + 1 + 1 voters depend on their first site, so one of its nodes gives up its vote until a fifth node joins.
func TestFourVotersAtThreeSites(t *testing.T) {
	runAtSites(t, 5, "aabbcb", func(c *Cluster) {
		c.remove(c.Nodes[3])
		c.wantVoters("abc")
		c.AddNode()
		c.wantVoters("aabbc")
	})
}

// The nodes of a second site get no vote, but are ready, and take over the votes of the nodes that are removed.
func TestMoveToAnotherSite(t *testing.T) {
	runAtSites(t, 3, "aaabbb", func(c *Cluster) {
		for range 3 {
			c.AddNode()
		}
		c.wantVoters("aaa")
		for range 3 { // Each removal is likely to change the leader, and the next one follows at once.
			old := slices.DeleteFunc(c.running(), func(n *Node) bool { return n.config.Node.Site != "a" })
			c.remove(old[max(0, slices.Index(old, c.Leader()))])
		}
		c.wantVoters("bbb")
	})
}

// A spare that the leader still considers healthy gets no vote if it can no longer take one.
func TestOnlyARespondingSpareIsPromoted(t *testing.T) {
	for name, disable := range map[string]func(*Node){
		"killed":      (*Node).Kill,
		"isolated":    (*Node).Isolate,
		"stopping":    func(n *Node) { n.server.Node().AnnounceStop() },
		"never votes": func(n *Node) { n.Kill(); n.config.Node.NeverVotes = true; n.start() },
	} {
		t.Run(name, func(t *testing.T) {
			runAtSites(t, 3, "abcd", func(c *Cluster) {
				spare := c.AddNode()
				c.wantVoters("abc")
				leaving := c.followerAmong(c.Nodes[:3])
				disable(spare)
				c.remove(leaving)
				c.wantVoters(strings.Replace("abc", leaving.config.Node.Site, "", 1))
			})
		})
	}
}

// A spare that has lost its disk and restarted does not get a vote for its former server.
func TestFormerServerOfASpareIsNotPromoted(t *testing.T) {
	runAtSites(t, 3, "abcd", func(c *Cluster) {
		spare := c.AddNode()
		c.wantVoters("abc")
		leaving, former := c.followerAmong(c.Nodes[:3]), spare.server.Node().OwnServerID()
		spare.Kill()
		empty := c.newNode().config.Node
		spare.config.Node.DataDir, spare.config.Node.OpenDisk = empty.DataDir, empty.OpenDisk
		spare.start()
		c.remove(leaving)
		for _, m := range c.Leader().server.Node().Members() {
			if m.ServerID == former && m.Voter {
				c.t.Errorf("the former server votes: %+v", m)
			}
		}
	})
}

// followerAmong returns the first of the nodes that is not the leader.
func (c *Cluster) followerAmong(nodes []*Node) *Node {
	leader := c.Leader()
	return nodes[slices.IndexFunc(nodes, func(n *Node) bool { return n != leader })]
}

// The leader stops promising survival soon after a voter has failed, and does not change its mind while gossip catches up.
func TestSurvivalEndsWithAVoter(t *testing.T) {
	for name, test := range map[string]struct {
		fail   func(*Node)
		within time.Duration
	}{
		"killed":   {(*Node).Kill, 300 * time.Millisecond},
		"isolated": {(*Node).Isolate, 2100 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			runAtSites(t, 3, "abc", func(c *Cluster) {
				c.wantVoters("abc")
				leader := c.Leader().server.Node()
				if s := leader.SiteSurvival(); !s.Survives {
					c.t.Fatalf("before the failure: %v", s)
				}
				test.fail(c.followerAmong(c.Nodes))
				failedAt := time.Now()
				for time.Sleep(test.within); time.Since(failedAt) < 15*time.Second; time.Sleep(100 * time.Millisecond) {
					if s := leader.SiteSurvival(); s.Survives {
						c.t.Fatalf("%v after the failure: %v", time.Since(failedAt), s)
					}
				}
			})
		})
	}
}

// A node that has lost its leader does not promise survival, although gossip still shows the other voters as alive.
func TestNoSurvivalWithoutALeader(t *testing.T) {
	runAtSites(t, 3, "abc", func(c *Cluster) {
		c.wantVoters("abc")
		follower := c.followerAmong(c.Nodes)
		follower.Isolate()
		node := follower.server.Node()
		for _, hasLeader := node.Leader(); hasLeader; _, hasLeader = node.Leader() {
			time.Sleep(10 * time.Millisecond)
		}
		if s := node.SiteSurvival(); s.GetSurvives() {
			c.t.Errorf("got %v", s)
		}
	})
}

func TestReturningSiteRegainsItsVote(t *testing.T) {
	runAtSites(t, 3, "abca", func(c *Cluster) {
		c.AddNode()
		c.Nodes[2].Kill()
		time.Sleep(time.Minute)
		c.wantVoters("aab")
		c.Nodes[2].Start()
		time.Sleep(time.Minute)
		c.wantVoters("abc")
		for _, n := range c.Nodes {
			if report := n.server.Services().Health(); len(report) > 0 {
				c.t.Errorf("%s has the conditions %v", n.Name, report)
			}
		}
	})
}

// A node with NeverVotes is ready, but takes the vote neither of a removed node nor of its own lost disk.
func TestNodeThatNeverVotes(t *testing.T) {
	runAtSites(t, 3, "abcd", func(c *Cluster) {
		d := c.AddNode()
		d.Restart(func(cfg *server.Config) { cfg.Node.NeverVotes = true })
		c.remove(c.Nodes[2])
		c.wantVoters("ab")
		d.Restart(func(cfg *server.Config) { cfg.Node.NeverVotes = false })
		c.wantVoters("abd")
		d.Restart(func(cfg *server.Config) {
			empty := c.newNode().config.Node
			cfg.Node.DataDir, cfg.Node.OpenDisk, cfg.Node.NeverVotes = empty.DataDir, empty.OpenDisk, true
		})
		c.wantVoters("ab")
		if members := c.Leader().server.Node().Members(); len(members) != 3 || !members[2].NeverVotes {
			c.t.Errorf("the members are %+v", members)
		}
	})
}
