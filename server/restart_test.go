package server_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	month = 30 * 24 * time.Hour
	year  = 365 * 24 * time.Hour
)

// waysToStop are a graceful shutdown and a crash.
var waysToStop = map[string]func(*testcluster.Node){"stop": (*testcluster.Node).Stop, "kill": (*testcluster.Node).Kill}

// restartLoneVoter restarts the only node, and moves its wall clock while it is down.
func (c *clockTest) restartLoneVoter(stop func(*testcluster.Node), wallChange time.Duration) {
	stop(c.cluster.Nodes[0])
	c.wall.Add(int64(wallChange))
	c.cluster.Nodes[0].Start()
}

// The only voter of a cluster waits neither for an election timeout nor for further measurements of
// its clock. Its first decision is made on the right day.
func TestLoneVoterDecidesAtOnce(t *testing.T) {
	for way, stop := range waysToStop {
		for downtime, wantAdmitted := range map[time.Duration]int{0: 1, 3 * time.Second: 1, sixDays: 3} {
			t.Run(fmt.Sprint(way, " for ", downtime), func(t *testing.T) {
				runClockTest(t, 1, func(c *clockTest) {
					c.admitted(2)
					begin := time.Now()
					c.restartLoneVoter(stop, downtime)
					got := c.admitted(5)
					if took := time.Since(begin); got != wantAdmitted || took > 100*time.Millisecond {
						c.Errorf("%d requests were admitted %v after the stop, want %d at once", got, took, wantAdmitted)
					}
					if state := c.cluster.Nodes[0].Server().Services().NodeState(); state != "leader" {
						c.Errorf("the node tells the client packages that it is %s", state)
					}
					if lag := time.Now().Add(downtime).Sub(c.cluster.Now()); lag.Abs() > time.Second {
						c.Errorf("the cluster clock is %v behind the wall clock", lag)
					}
				})
			})
		}
	}
}

// Only a lone voter trusts a single measurement, only at its start, and only for a plausible downtime.
func TestBrieflyWrongWallClockIsIgnored(t *testing.T) {
	for name, tt := range map[string]struct {
		nodes   int
		restart bool
		wrongBy time.Duration
		// wrongFor ends just before the fifth measurement. Three voters first need a second for their election.
		wrongFor time.Duration
	}{
		"lone voter starts years ahead":  {1, true, 55 * year, 3500 * time.Millisecond},
		"lone voter starts years behind": {1, true, -20 * year, 3500 * time.Millisecond},
		"lone voter is running":          {1, false, 10 * time.Minute, 3500 * time.Millisecond},
		"three voters start":             {3, true, sixDays, 5 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			runClockTest(t, tt.nodes, func(c *clockTest) {
				c.admitted(2)
				time.AfterFunc(tt.wrongFor, func() { c.wall.Add(int64(-tt.wrongBy)) })
				if tt.restart {
					c.restartAll(tt.wrongBy)
				} else {
					c.jump(tt.wrongBy)
				}
				time.Sleep(10 * time.Second)
				c.want(0)
				if got := c.admitted(5); got != 1 {
					c.Errorf("%d more requests were admitted on the same day, want 1", got)
				}
			})
		})
	}
}

func TestLoneVoterWithWrongWallClock(t *testing.T) {
	runClockTest(t, 1, func(c *clockTest) {
		kill := (*testcluster.Node).Kill
		c.admitted(3)

		// A clock that was set back opens no window again.
		c.restartLoneVoter(kill, -tenDays)
		if got := c.admitted(1); got != 0 {
			c.Error("a request was admitted on a day whose limit is used up")
		}
		time.Sleep(2 * time.Second)
		c.want(0, transport.AlarmClock)
		c.jump(tenDays)

		// A restart does not accept a jump that the node has refused.
		c.jump(tenDays)
		c.restartLoneVoter(kill, 0)
		c.want(0, transport.AlarmClockJump)
		c.jump(-tenDays)

		// A jump right after the start is refused like any other.
		c.restartLoneVoter(kill, sixDays)
		c.jump(tenDays)
		c.want(sixDays, transport.AlarmClockJump)
		c.jump(-tenDays)
		c.want(sixDays)
	})
}

// The machine boots with the time at which it went down, and NTP corrects that later.
func TestLoneVoterFollowsACorrectedClock(t *testing.T) {
	runClockTest(t, 1, func(c *clockTest) {
		c.admitted(3)
		c.restartLoneVoter((*testcluster.Node).Kill, 0)
		c.jump(sixDays)
		c.want(sixDays)
		if got := c.admitted(5); got != 3 {
			c.Errorf("%d requests were admitted on the new day, want 3", got)
		}

		// The step does not count as a jump once the cluster has grown.
		c.jump(30*time.Minute + 30*time.Second)
		c.cluster.AddNode()
		c.cluster.AddNode()
		c.jump(time.Minute)
		c.want(sixDays + 31*time.Minute + 30*time.Second)
	})
}

func TestBootWithAClockWeeksAheadLosesNothing(t *testing.T) {
	runClockTest(t, 1, func(c *clockTest) {
		const ahead = 40 * 24 * time.Hour
		block := func(until time.Time) error {
			change := &tkcoordv1.KeyChange{Key: "eve", Record: &tkcoordv1.KeyRecord{Blocked: true, BlockedUntilMs: until.UnixMilli()}}
			_, err := tkcoordv1.NewKeysClient(c.cluster.Leader().Conn()).SetKeys(c.Context(),
				&tkcoordv1.SetKeysRequest{Policy: "daily", Changes: []*tkcoordv1.KeyChange{change}})
			return err
		}
		c.admitted(2)
		if err := block(time.Now().Add(month)); err != nil {
			c.Fatal(err)
		}
		if err := block(time.Now().Add(-time.Hour)); err == nil || strings.Contains(err.Error(), "alarm") {
			c.Errorf("a block that has ended: got %v, want a refusal that names no alarm", err)
		}
		c.restartLoneVoter((*testcluster.Node).Kill, ahead)
		time.Sleep(8 * time.Second)
		if err := block(time.Now().Add(-time.Hour)); !strings.Contains(fmt.Sprint(err), "the alarm clock-jump is raised") {
			c.Errorf("got %v, want a refusal that names the alarm", err)
		}
		c.jump(-ahead)
		c.want(0)
		if got := c.admitted(5); got != 1 || c.cluster.NewEdge().Limiter("daily").Allow(c.Context(), "eve", 1) {
			c.Errorf("%d more requests were admitted on the same day, want 1 and none of the blocked key", got)
		}
	})
}

// Lemma 2: whatever the wall clock shows at the start, no new window opens while an edge can still
// spend the credits of the old one.
func TestLoneVoterKeepsLeasesWithAnyWallClock(t *testing.T) {
	const limit, batch = 1000, 500
	for _, wallChange := range []time.Duration{-year, 0, 2 * time.Second, 25 * time.Hour, sixDays, month, 55 * year} {
		t.Run(wallChange.String(), func(t *testing.T) {
			runClockTest(t, 1, func(c *clockTest) {
				c.cluster.ApplyPolicies(fmt.Sprintf("version: 2\npolicies:\n  daily: {limit: 3, period: day}\n"+
					"  leased: {limit: %d, period: day, leasing: {}}\n", limit))
				var isCutOff atomic.Bool
				cfg := c.cluster.EdgeConfig()
				cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(func(
					ctx context.Context, method string, req, res any, cc *grpc.ClientConn, send grpc.UnaryInvoker, opts ...grpc.CallOption,
				) error {
					if isCutOff.Load() {
						return status.Error(codes.Unavailable, "cut off")
					}
					return send(ctx, method, req, res, cc, opts...)
				}))
				e, err := edge.Open(c.Context(), cfg)
				if err != nil {
					c.Fatal(err)
				}
				defer e.Abandon()
				holder := e.Limiter("leased")
				if err := holder.SetBatch(edge.Batch{Size: batch}); err != nil {
					c.Fatal(err)
				}
				for !testenv.Value(holder.TryAllow("ann", 1)) {
					time.Sleep(10 * time.Millisecond)
				}
				admitted := 1
				isCutOff.Store(true) // The holder's exchanges fail, so the holder answers no recall.
				c.restartLoneVoter((*testcluster.Node).Kill, wallChange)

				other := c.cluster.NewEdge().Limiter("leased")
				for other.Allow(c.Context(), "ann", 100) {
					admitted += 100
				}
				if admitted != 1+limit-batch {
					c.Errorf("%d units were admitted while %d of %d are leased", admitted, batch, limit)
				}
			})
		})
	}
}
