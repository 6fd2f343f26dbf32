package server_test

import (
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport/store"
)

// costs are the counts that determine how fast strict checks are. The first three are averages over
// the nodes. allocations covers all nodes and the callers together.
type costs struct{ entries, syncs, bytes, allocations float64 }

// A costMeter counts what the nodes of one cluster write to their logs, which are in real files.
type costMeter struct {
	entries, bytes atomic.Int64
	syncs          []func() uint64 // one for each node
}

func (m *costMeter) openDisk(c store.Config) (store.Disk, error) {
	disk, err := store.OpenFiles(c)
	disk.Log, disk.Usage = meteredLog{disk.Log, m}, nil
	m.syncs = append(m.syncs, disk.Syncs)
	return disk, err
}

// read returns the totals so far, once all nodes have come to rest.
func (m *costMeter) read() costs {
	time.Sleep(10 * appendTime)
	synctest.Wait()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	var syncs uint64
	for _, count := range m.syncs {
		syncs += count()
	}
	nodes := float64(len(m.syncs))
	return costs{float64(m.entries.Load()) / nodes, float64(syncs) / nodes, float64(m.bytes.Load()) / nodes, float64(memory.Mallocs)}
}

// appendTime is how long an append takes on virtual time. All calls that are under way reach the
// proposer meanwhile, so the number of entries hardly depends on the order in which goroutines run.
const appendTime = time.Millisecond

type meteredLog struct {
	store.LogFile
	meter *costMeter
}

func (l meteredLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l meteredLog) StoreLogs(entries []*raft.Log) error {
	time.Sleep(appendTime)
	for _, e := range entries {
		l.meter.entries.Add(1)
		l.meter.bytes.Add(int64(len(e.Data) + len(e.Extensions)))
	}
	return l.LogFile.StoreLogs(entries)
}

// A checker sends one strict check for the numbered caller, and reports whether it was allowed.
type checker func(ctx context.Context, caller int, key string) (bool, error)

func sdkChecker(cluster *testcluster.Cluster) checker {
	limiter := cluster.NewEdge().Limiter("strict")
	return func(ctx context.Context, _ int, key string) (bool, error) {
		d, err := limiter.Check(ctx, key, 1)
		return d.Allowed, err
	}
}

// unaryChecker spreads the callers over all nodes, beginning with a follower.
func unaryChecker(cluster *testcluster.Cluster) checker {
	var clients []throttlekitv1.RateLimiterClient
	leader := slices.Index(cluster.Nodes, cluster.Leader())
	for _, n := range slices.Concat(cluster.Nodes[leader+1:], cluster.Nodes[:leader+1]) {
		clients = append(clients, throttlekitv1.NewRateLimiterClient(n.Conn()))
	}
	return func(ctx context.Context, caller int, key string) (bool, error) {
		res, err := clients[caller%len(clients)].Check(ctx, &throttlekitv1.CheckRequest{Policy: "strict", Key: key})
		return res.GetDecision().GetAllowed(), err
	}
}

// TestCostOfStrictChecks guards the speed of strict checks without measuring time. In each round,
// every caller sends one check to a cluster of three nodes. The bounds are the average costs of a
// round, with some headroom. If a change must exceed one, measure its effect with
// "tkbench run --only checks" before raising the bound.
func TestCostOfStrictChecks(t *testing.T) {
	const rounds = 50
	for _, tt := range []struct {
		name    string
		callers int
		open    func(*testcluster.Cluster) checker
		bounds  costs
	}{
		{"one SDK caller", 1, sdkChecker, costs{entries: 1.1, syncs: 1.2, bytes: 100, allocations: 550}},
		{"64 SDK callers", 64, sdkChecker, costs{entries: 2.5, syncs: 2.6, bytes: 4000, allocations: 3200}},
		{"one unary caller", 1, unaryChecker, costs{entries: 1.1, syncs: 1.2, bytes: 60, allocations: 750}},
		{"64 unary callers", 64, unaryChecker, costs{entries: 5, syncs: 5.1, bytes: 2100, allocations: 17_000}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var meter costMeter
				const policies = "version: 2\npolicies:\n  strict: {strategy: gcra, limit: 1000, period: 24h, leasing: never}\n"
				cluster := testcluster.NewCluster(t, policies,
					testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Node.OpenDisk = meter.openDisk }))
				check := tt.open(cluster)
				runRounds(t, 10, tt.callers, check) // creates the connections, keys and buffers
				before := meter.read()
				runRounds(t, rounds, tt.callers, check)
				after := meter.read()

				compare := func(name string, total, bound float64) {
					t.Logf("%.2f %s per round", total/rounds, name)
					if total <= 0 || total/rounds > bound {
						t.Errorf("a round took %.2f %s, want more than 0 and at most %v", total/rounds, name, bound)
					}
				}
				compare("entries", after.entries-before.entries, tt.bounds.entries)
				compare("syncs", after.syncs-before.syncs, tt.bounds.syncs)
				compare("bytes of entries", after.bytes-before.bytes, tt.bounds.bytes)
				if !raceDetectorEnabled() { // The detector makes sync.Pool drop items at random.
					compare("allocations", after.allocations-before.allocations, tt.bounds.allocations)
				}
			})
		})
	}
}

// runRounds lets each caller send one check of its own key in each round. A round begins when the
// previous one has ended.
func runRounds(t *testing.T, rounds, callers int, check checker) {
	for range rounds {
		var wg sync.WaitGroup
		for caller := range callers {
			wg.Go(func() {
				if allowed, err := check(t.Context(), caller, fmt.Sprintf("tenant-%05d", caller)); !allowed || err != nil {
					t.Errorf("caller %d: allowed is %v, and the error is %v", caller, allowed, err)
				}
			})
		}
		wg.Wait()
	}
}

func raceDetectorEnabled() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}
