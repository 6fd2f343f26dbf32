package server_test

import (
	"context"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport/store"
)

// slowSyncs are the durations of a sync with which the tests of slow disks run.
var slowSyncs = []time.Duration{400 * time.Millisecond, 1500 * time.Millisecond, 3 * time.Second}

// A slowCluster is a cluster whose disks a test can slow down. As on a real disk, an append takes one sync, and any
// other write takes two.
type slowCluster struct {
	*testcluster.Cluster
	t     *testing.T
	disks map[string]*slowDisk // by the node's name
}

type slowDisk struct {
	sync atomic.Int64 // a time.Duration
	free atomic.Int64 // the free bytes, including the reserve file
}

// These are amounts of free space. With lowSpace a node still appends entries, and with noSpace it refuses them.
const plentyOfSpace, lowSpace, noSpace = 1 << 40, 28 << 20, 0

// runWithSlowDisks runs test as a parallel subtest on virtual time.
func runWithSlowDisks(t *testing.T, name string, nodes int, test func(*testing.T, *slowCluster)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			c := &slowCluster{t: t, disks: map[string]*slowDisk{}}
			c.Cluster = testcluster.NewCluster(t, "version: 2\npolicies: {strict: {limit: 1000000, period: day, leasing: never}}",
				testcluster.WithNodes(nodes), testcluster.WithServerConfig(c.installDisk))
			time.Sleep(2 * time.Second)
			defer func() {
				c.setSync(0, c.Nodes...)
				time.Sleep(7 * time.Second) // The writes in flight end.
			}()
			test(t, c)
		})
	})
}

func (c *slowCluster) installDisk(cfg *server.Config) {
	d, open := &slowDisk{}, cfg.Node.OpenDisk
	c.disks[cfg.Node.ID] = d
	d.free.Store(plentyOfSpace)
	cfg.Node.Delay = func(op string) {
		time.Sleep(time.Duration(d.sync.Load()))
		if op != store.OpStoreLogs {
			time.Sleep(time.Duration(d.sync.Load()))
		}
	}
	cfg.Node.OpenDisk = func(sc store.Config) (store.Disk, error) {
		disk, err := open(sc)
		disk.Usage = func() (store.Usage, error) {
			usage := store.Usage{Free: d.free.Load(), Size: plentyOfSpace}
			if reserve, err := os.Stat(filepath.Join(sc.Dir, store.ReserveFileName)); err == nil {
				usage.Free = max(0, usage.Free-reserve.Size())
			}
			return usage, nil
		}
		return disk, err
	}
}

func (c *slowCluster) setSync(d time.Duration, nodes ...*testcluster.Node) {
	for _, n := range nodes {
		c.disks[n.Name].sync.Store(int64(d))
	}
}

func (c *slowCluster) followers() []*testcluster.Node {
	leader := c.Leader()
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *testcluster.Node) bool { return n == leader })
}

func (c *slowCluster) term() uint64 { return c.Leader().Server().Node().Status().Term }

// startLoad sends four checks a second to each of the nodes, until stop is called. stop returns when the last check was sent that
// failed or took longer than 50 ms, counted from the call of startLoad.
func (c *slowCluster) startLoad(nodes ...*testcluster.Node) (stop func() time.Duration) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var callers sync.WaitGroup
	begin, lastBad := time.Now(), make([]time.Duration, len(nodes))
	for i, n := range nodes {
		client := throttlekitv1.NewRateLimiterClient(n.Conn())
		callers.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(250 * time.Millisecond) {
				sent := time.Now()
				call, done := context.WithTimeout(c.t.Context(), 2*time.Second)
				res, err := client.Check(call, &throttlekitv1.CheckRequest{Policy: "strict", Key: n.Name, Cost: 1})
				done()
				if err != nil || !res.Decision.Allowed || time.Since(sent) > 50*time.Millisecond {
					lastBad[i] = sent.Sub(begin)
				}
			}
		})
	}
	return func() time.Duration {
		cancel()
		callers.Wait()
		return slices.Max(lastBad)
	}
}

// loadFor is like startLoad for all running nodes, and stops after d.
func (c *slowCluster) loadFor(d time.Duration) time.Duration {
	stop := c.startLoad(slices.DeleteFunc(slices.Clone(c.Nodes), func(n *testcluster.Node) bool { return n.Server() == nil })...)
	time.Sleep(d)
	return stop()
}

// transfer asks the leader to transfer its leadership.
func (c *slowCluster) transfer(to string) error {
	admin := tkcoordv1.NewAdminClient(c.Leader().Conn())
	_, err := admin.TransferLeadership(c.t.Context(), &tkcoordv1.TransferLeadershipRequest{NodeId: to})
	return err
}

// wantSlow checks that exactly the given nodes report a slow disk, and that the status of every node names them.
func (c *slowCluster) wantSlow(when string, slow ...*testcluster.Node) {
	c.t.Helper()
	statusOf := func(n *testcluster.Node) *tkcoordv1.StatusResponse {
		s, err := tkcoordv1.NewAdminClient(n.Conn()).Status(c.t.Context(), &tkcoordv1.StatusRequest{})
		if err != nil {
			c.t.Fatalf("%s: the status of %s: %v", when, n.Name, err)
		}
		return s
	}
	for _, n := range c.Nodes {
		if conditions := statusOf(n).Conditions; health.Report(conditions).Has(health.DiskSlow) != slices.Contains(slow, n) {
			c.t.Fatalf("%s: %s has the conditions %v", when, n.Name, conditions)
		}
	}
	isMisjudged := func(m *tkcoordv1.Member) bool {
		return m.SlowDisk != slices.ContainsFunc(slow, func(n *testcluster.Node) bool { return n.Name == m.NodeId })
	}
	// A broadcast goes to random nodes, and can miss one. That node catches up when it exchanges its whole state, every 30 s.
	deadline := time.Now().Add(2 * time.Minute)
	for _, n := range c.Nodes {
		for slices.ContainsFunc(statusOf(n).Members, isMisjudged) && time.Now().Before(deadline) {
			time.Sleep(time.Second)
		}
		if members := statusOf(n).Members; slices.ContainsFunc(members, isMisjudged) {
			c.t.Errorf("%s: %s describes the members %v", when, n.Name, members)
		}
	}
}

// The clients of every node, including the slow one, have their usual latency again within 20 s, after one election.
func TestSlowLeaderTransfers(t *testing.T) {
	t.Parallel()
	for _, d := range slowSyncs {
		runWithSlowDisks(t, d.String(), 3, func(t *testing.T, c *slowCluster) {
			slow, term := c.Leader(), c.term()
			c.setSync(d, slow)
			lastBad := c.loadFor(40 * time.Second)
			t.Logf("the last slow check was sent after %v", lastBad)
			if lastBad > 17*time.Second || c.Leader() == slow || c.term() != term+1 {
				t.Errorf("checks were slow for %v, and %s leads after %d elections", lastBad, c.Leader().Name, c.term()-term)
			}
			c.wantSlow("under load", slow)
			c.setSync(0, slow)
			time.Sleep(15 * time.Second)
			c.wantSlow("idle after the repair")
		})
	}
}

// The operator's transfer succeeds whenever it is asked for, also if the leader is about to transfer by itself.
func TestTransferFromSlowLeader(t *testing.T) {
	t.Parallel()
	for _, d := range slowSyncs {
		runWithSlowDisks(t, d.String(), 3, func(t *testing.T, c *slowCluster) {
			slow, to := c.Leader(), c.followers()[1]
			c.setSync(d, slow)
			defer c.startLoad(c.Nodes...)()
			time.Sleep(time.Second)
			err := c.transfer(to.Name)
			if reason.Of(err) == reason.NotLeader { // The leader has transferred by itself, and tkcoord would repeat the call.
				time.Sleep(time.Second)
				err = c.transfer(to.Name)
			}
			time.Sleep(time.Second)
			if err != nil || c.Leader() != to {
				t.Errorf("%s leads after the transfer to %s: %v", c.Leader().Name, to.Name, err)
			}
		})
	}
	// The leader cannot transfer by itself here, because its writes become slow only with the call.
	runWithSlowDisks(t, "a tick in flight", 3, func(t *testing.T, c *slowCluster) {
		leader := c.Leader()
		c.setSync(3*time.Second, leader)
		leader.Server().Node().Tick()
		time.Sleep(100 * time.Millisecond)
		if err := leader.Server().Node().Transfer(t.Context(), ""); err != nil {
			t.Error(err)
		}
	})
}

func TestConsoleShowsSlowDisk(t *testing.T) {
	t.Parallel()
	runWithSlowDisks(t, "three nodes", 3, func(t *testing.T, c *slowCluster) {
		slow := c.followers()[0]
		c.setSync(400*time.Millisecond, slow)
		c.loadFor(10 * time.Second)
		for _, n := range c.Nodes {
			res, page := askHTTP(t, c.Cluster, n.APIURL()+"/", "")
			hasNotice := strings.Contains(page, "a write to its log takes about 400ms")
			if res.StatusCode != http.StatusOK || strings.Count(page, ">Slow disk<") != 1 || hasNotice != (n == slow) {
				t.Errorf("the console of %s has the status %d and the page\n%s", n.Name, res.StatusCode, page)
			}
		}
	})
}
