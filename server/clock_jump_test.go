package server_test

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// A lone voter, and a cluster at its start, follow a wall clock that is sixDays ahead, and not one that is tenDays ahead.
const sixDays, tenDays = 6 * 24 * time.Hour, 10 * 24 * time.Hour

// A clockTest is a cluster whose clocks the test moves.
type clockTest struct {
	*testing.T
	cluster *testcluster.Cluster
	// wall and monotonic are added to the clocks of all nodes, in ns.
	wall, monotonic atomic.Int64
}

func runClockTest(t *testing.T, nodes int, f func(*clockTest)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &clockTest{T: t}
		c.cluster = testcluster.NewCluster(t, "version: 2\npolicies:\n  daily: {limit: 3, period: day}\n",
			testcluster.WithNodes(nodes), c.clocks())
		time.Sleep(2 * time.Second)
		f(c)
	})
}

func (c *clockTest) clocks() testcluster.Option {
	return testcluster.WithServerConfig(func(cfg *server.Config) {
		system := cfg.Node.Clocks
		cfg.Node.Clocks = transport.Clocks{
			Wall:      func() clock.Millis { return system.Wall() + clock.Millis(c.wall.Load()/1e6) },
			Monotonic: func() clock.Nanos { return system.Monotonic() + clock.Nanos(c.monotonic.Load()) },
		}
	})
}

// jump moves all wall clocks, and waits long enough for the leader to follow them.
func (c *clockTest) jump(by time.Duration) {
	c.wall.Add(int64(by))
	time.Sleep(8 * time.Second)
}

// want checks by how much the cluster clock has been stepped, and which alarms are raised.
func (c *clockTest) want(stepped time.Duration, alarms ...string) {
	c.Helper()
	s, err := tkcoordv1.NewAdminClient(c.cluster.Leader().Conn()).Status(c.Context(), &tkcoordv1.StatusRequest{})
	if err != nil {
		c.Fatal(err)
	}
	var raised []string
	for _, a := range s.Alarms {
		raised = append(raised, a.Kind)
	}
	if got := time.Until(time.UnixMilli(s.ClockMs)); (got-stepped).Abs() > 30*time.Second || !slices.Equal(raised, alarms) {
		c.Fatalf("the cluster clock is %v ahead, with the alarms %v; want %v and %v", got, raised, stepped, alarms)
	}
}

// admitted returns how many of n checks are allowed.
func (c *clockTest) admitted(n int) (allowed int) {
	c.Helper()
	client := throttlekitv1.NewRateLimiterClient(c.cluster.Leader().Conn())
	for range n {
		d, err := spendByCheck(c.Context(), client, "daily", 1)
		if err != nil {
			c.Fatal(err)
		}
		if d.Allowed {
			allowed++
		}
	}
	return allowed
}

func (c *clockTest) accept(lag time.Duration) error {
	follower := c.cluster.Nodes[(slices.Index(c.cluster.Nodes, c.cluster.Leader())+1)%len(c.cluster.Nodes)]
	_, err := tkcoordv1.NewAdminClient(follower.Conn()).AcceptClock(c.Context(), &tkcoordv1.AcceptClockRequest{LagMs: lag.Milliseconds()})
	return err
}

// restartAll restarts the whole cluster, and lets downtime pass on the wall clocks meanwhile.
func (c *clockTest) restartAll(downtime time.Duration) {
	for _, n := range c.cluster.Nodes {
		n.Kill()
	}
	c.wall.Add(int64(downtime))
	for _, n := range c.cluster.Nodes {
		n.Start()
	}
	time.Sleep(8 * time.Second)
}

func TestClockJumpWaitsUntilClocksAreCorrected(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		before := c.admitted(2)
		c.jump(tenDays)
		c.want(0, transport.AlarmClockJump)
		for _, n := range c.cluster.Nodes {
			n.Kill()
			n.Start()
		}
		time.Sleep(8 * time.Second)
		c.want(0, transport.AlarmClockJump)
		c.restartAll(0)
		c.want(0, transport.AlarmClockJump)
		if got := before + c.admitted(5); got != 3 {
			c.Errorf("%d requests were admitted on one day, want 3", got)
		}
		c.jump(-tenDays)
		c.want(0)
		c.jump(-tenDays)
		c.want(0, transport.AlarmClock)
		if err := c.accept(-tenDays); status.Code(err) != codes.FailedPrecondition {
			c.Errorf("accepting a backward jump: %v", err)
		}
		c.jump(tenDays)
		c.want(0)
	})
}

func TestClockJumpIsAccepted(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		c.admitted(3)
		c.jump(tenDays) // The nodes see the same when all machines were suspended.
		if err := c.accept(tenDays / 2); status.Code(err) != codes.FailedPrecondition {
			c.Errorf("accepting another time than the wall clocks show: %v", err)
		}
		c.want(0, transport.AlarmClockJump)
		if err := c.accept(tenDays); err != nil {
			c.Fatal(err)
		}
		c.want(tenDays)
		if err := c.accept(tenDays); status.Code(err) != codes.FailedPrecondition {
			c.Errorf("accepting twice: %v", err)
		}
		if got := c.admitted(5); got != 3 {
			c.Errorf("%d requests were admitted on the new day, want 3", got)
		}
		var audited []string
		c.cluster.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
			m.Audits(0, func(r *fsm.AuditRecord) bool {
				if r.What == "accept-clock" {
					audited = append(audited, r.Before[:10], r.After[:10])
				}
				return true
			})
		})
		if want := []string{"2000-01-01", "2000-01-11"}; !slices.Equal(audited, want) {
			c.Errorf("the audit log has the dates %v, want %v", audited, want)
		}
		c.cluster.Leader().Kill()
		c.jump(10 * time.Minute)
		time.Sleep(5 * time.Second)
		c.want(tenDays + 10*time.Minute)
	})
}

// Each machine reboots with a wrong clock. By the time that the wrong clocks are the majority, the
// last process that knew the right time is gone.
func TestClockJumpDuringRollingRestart(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		nodes := c.cluster.Nodes
		nodes[0].Kill()
		nodes[0].Start()
		time.Sleep(time.Second)
		nodes[1].Kill()
		nodes[2].Kill()
		c.wall.Add(int64(tenDays))
		nodes[1].Start()
		nodes[2].Start()
		time.Sleep(8 * time.Second)
		c.want(0, transport.AlarmClockJump)
	})
}

func TestSmallClockJumpsAddUp(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		for range 4 {
			c.jump(12 * time.Minute)
			leader := c.cluster.Leader()
			leader.Stop()
			leader.Start()
		}
		c.want(24*time.Minute, transport.AlarmClockJump)
	})
}

func TestClockFollowsDowntime(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		c.restartAll(sixDays)
		c.want(sixDays)

		// One node keeps running while the quorum is lost.
		c.cluster.Nodes[0].Kill()
		c.cluster.Nodes[1].Kill()
		time.Sleep(5 * time.Second)
		c.wall.Add(int64(tenDays))
		c.monotonic.Add(int64(tenDays))
		c.cluster.Nodes[0].Start()
		c.cluster.Nodes[1].Start()
		time.Sleep(10 * time.Second)
		c.want(sixDays + tenDays)

		c.jump(tenDays)
		c.want(sixDays+tenDays, transport.AlarmClockJump)
	})
}

func TestStartAfterMoreThanAWeekNeedsAnOperator(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			runClockTest(t, nodes, func(c *clockTest) {
				c.admitted(2)
				c.restartAll(tenDays)
				c.want(0, transport.AlarmClockJump)
				if got := c.admitted(5); got != 1 {
					c.Errorf("%d more requests were admitted on the old day, want 1", got)
				}
				const advice = "10 days after the cluster last ran"
				if report := fmt.Sprint(c.cluster.Leader().Server().Services().Health()); !strings.Contains(report, advice) {
					c.Errorf("the conditions are %s, want %q among them", report, advice)
				}
				if err := c.accept(tenDays); err != nil {
					c.Fatal(err)
				}
				c.want(tenDays)
			})
		})
	}
}

func TestCorrectedClocksEndTheAlarmOfAStart(t *testing.T) {
	runClockTest(t, 3, func(c *clockTest) {
		c.restartAll(2*time.Hour + tenDays)
		c.want(0, transport.AlarmClockJump)
		c.restartAll(-tenDays)
		c.want(2 * time.Hour)

		// A restart still does not accept a jump that the running cluster has refused.
		c.jump(2 * time.Hour)
		c.restartAll(0)
		c.want(2*time.Hour, transport.AlarmClockJump)
	})
}

func TestClockJumpInRegion(t *testing.T) {
	runClockTest(t, 1, func(root *clockTest) {
		region := &clockTest{T: root.T}
		region.cluster = root.cluster.NewRegion("eu", region.clocks())
		region.jump(tenDays)
		region.want(0, transport.AlarmClockJump)
		root.want(0)
		if got := region.admitted(2) + root.admitted(5); got > 3 || got < 2 {
			root.Errorf("%d requests were admitted, want 2 or 3", got)
		}
	})
}
