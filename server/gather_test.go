package server_test

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
)

// Callers at all nodes, which each send one check at a time, share their log entries. A lone caller and the batches of one SDK
// process take no longer than they do if entries never wait.
func TestCallersShareEntries(t *testing.T) {
	const callers = 64
	var gathering, eager gatherResult
	synctest.Test(t, func(t *testing.T) { gathering = measureGathering(t, callers, func(*server.Config) {}) })
	synctest.Test(t, func(t *testing.T) {
		eager = measureGathering(t, callers, func(cfg *server.Config) { cfg.Node.Proposer.MaxGather = 0 })
	})
	if gathering.perEntry < callers*0.9 || gathering.perEntry < 1.5*eager.perEntry {
		t.Errorf("an entry has %.1f checks of %d callers, and %.1f if it never waits", gathering.perEntry, callers, eager.perEntry)
	}
	if gathering.lone > eager.lone*11/10 || gathering.sdk > eager.sdk*11/10 {
		t.Errorf("the mean latencies are %+v, and %+v if entries never wait", gathering, eager)
	}
}

type gatherResult struct {
	// perEntry is the mean number of checks in an entry while many gRPC callers are active.
	perEntry float64
	// lone and sdk are the mean latencies of one gRPC caller, and of many callers in one SDK process.
	lone, sdk time.Duration
}

func measureGathering(t *testing.T, callers int, configure func(*server.Config)) (r gatherResult) {
	const policies = "version: 2\npolicies:\n  p: {strategy: gcra, limit: 100000000, period: 1s, leasing: never}\n"
	var slow atomic.Bool
	c := testcluster.NewCluster(t, policies, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Node.Delay = func(string) {
			if slow.Load() {
				time.Sleep(time.Millisecond)
			}
		}
		configure(cfg)
	}))
	var clients []throttlekitv1.RateLimiterClient
	for _, n := range c.Nodes {
		clients = append(clients, throttlekitv1.NewRateLimiterClient(n.Conn()))
	}
	limiter := c.NewEdge().Limiter("p")
	slow.Store(true)
	defer slow.Store(false)

	const rounds = 30
	// run returns the mean latency of callers that pause for up to a millisecond between their checks.
	run := func(callers int, check func(n int) error) time.Duration {
		var running sync.WaitGroup
		var total atomic.Int64
		for i := range callers {
			running.Go(func() {
				pauses := testenv.Rand(uint64(i)) // The runs that are compared have the same pauses.
				for range rounds {
					time.Sleep(time.Duration(pauses.Int64N(int64(time.Millisecond))))
					begin := time.Now()
					if err := check(i); err != nil {
						t.Error(err)
					}
					total.Add(int64(time.Since(begin)))
				}
			})
		}
		running.Wait()
		return time.Duration(total.Load() / int64(callers*rounds))
	}
	unary := func(n int) error {
		_, err := clients[n%len(clients)].Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "p", Key: "k"})
		return err
	}
	before := c.Leader().Server().Node().AppliedIndex()
	run(callers, unary)
	r.perEntry = float64(callers*rounds) / float64(c.Leader().Server().Node().AppliedIndex()-before)
	time.Sleep(10 * time.Millisecond)
	for node := range clients {
		r.lone += run(1, func(int) error { return unary(node) }) / time.Duration(len(clients))
	}
	r.sdk = run(callers, func(int) error {
		_, err := limiter.Check(t.Context(), "k", 1)
		return err
	})
	return r
}
