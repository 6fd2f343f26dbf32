//go:build slow

package acceptance

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

const adaptivePolicy = "version: 2\npolicies: {db: {concurrency: {limit: 512, adaptive: {}}}}"

// A backend serves requests in the order of their arrival with a number of workers.
type backend struct {
	mu      sync.Mutex
	workers int
	service time.Duration
	running int
	queue   []chan struct{}
	// latencies and work describe the requests that have finished since the last call of measure.
	latencies []time.Duration
	work      time.Duration
}

// update changes the backend, and starts the waiting requests for which it then has workers.
func (b *backend) update(change func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	change()
	for ; len(b.queue) > 0 && b.running < b.workers; b.running++ {
		close(b.queue[0])
		b.queue = b.queue[1:]
	}
}

func (b *backend) serve() {
	arrived, turn, service := time.Now(), make(chan struct{}), time.Duration(0)
	b.update(func() { b.queue, service = append(b.queue, turn), b.service })
	<-turn
	time.Sleep(service)
	b.update(func() {
		b.running, b.latencies, b.work = b.running-1, append(b.latencies, time.Since(arrived)), b.work+service
	})
}

// measure returns the median latency in the next period d as a multiple of the service time, and the
// fraction of d for which the workers are busy.
func (b *backend) measure(d time.Duration) (slowdown, busy float64) {
	b.update(func() { b.latencies, b.work = nil, 0 })
	time.Sleep(d)
	b.update(func() {
		slices.Sort(b.latencies)
		if len(b.latencies) > 0 {
			slowdown, busy = float64(b.latencies[len(b.latencies)/2])/float64(b.service), float64(b.work)/float64(d)/float64(b.workers)
		}
	})
	return slowdown, busy
}

// A gate calls serve if the concurrency limit admits a request.
type gate func(ctx context.Context, serve func())

func limiterGates(t *testing.T, c *testcluster.Cluster, n int, opts edge.ConcurrencyOptions) (all []gate) {
	for range n {
		limiter, err := c.NewEdge().ConcurrencyLimiter("db", opts)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, func(ctx context.Context, serve func()) {
			if slot, err := limiter.Acquire(ctx, 1); err == nil {
				serve()
				slot.Release(edge.OK)
			}
		})
	}
	return all
}

func admitGate(c *testcluster.Cluster) gate {
	stub := throttlekitv1.NewRateLimiterClient(c.Conn())
	return func(ctx context.Context, serve func()) {
		if res, _ := stub.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "db", Key: "k"}); res.GetDecision().GetAllowed() {
			serve()
			_, _ = stub.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: res.LeaseId}) // The slot expires otherwise.
		}
	}
}

// overload sends requests through random gates, at 130 % of the backend's initial capacity, until the
// returned function is called.
func overload(t *testing.T, b *backend, gates []gate) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var calls sync.WaitGroup
	interval := float64(b.service) / float64(b.workers) / 1.3
	calls.Go(func() {
		for r := testenv.Rand(1); ctx.Err() == nil; time.Sleep(time.Duration(interval * r.ExpFloat64())) {
			enter := gates[r.IntN(len(gates))]
			calls.Go(func() { enter(ctx, b.serve) })
		}
	})
	return func() {
		cancel()
		calls.Wait()
	}
}

// With default options, an adaptive limit keeps an overloaded backend busy and fast, however its
// requests are admitted, and also when the backend's capacity changes or the leader fails.
func TestAdaptiveLimitProtectsItsBackend(t *testing.T) {
	ways := map[string]func(*testing.T, *testcluster.Cluster) []gate{
		"Admit": func(_ *testing.T, c *testcluster.Cluster) []gate { return []gate{admitGate(c)} },
		"concurrency limiters that wait": func(t *testing.T, c *testcluster.Cluster) []gate {
			return limiterGates(t, c, 20, edge.ConcurrencyOptions{MaxWaiting: 2, MaxWait: time.Second})
		},
		"a region": func(t *testing.T, c *testcluster.Cluster) []gate {
			region := c.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond))
			return append(limiterGates(t, c, 2, edge.ConcurrencyOptions{}), limiterGates(t, region, 8, edge.ConcurrencyOptions{})...)
		},
	}
	for _, n := range []int{1, 20, 200} {
		ways[fmt.Sprint(n, " edges")] = func(t *testing.T, c *testcluster.Cluster) []gate {
			return limiterGates(t, c, n, edge.ConcurrencyOptions{})
		}
	}
	for name, newGates := range ways {
		t.Run(name, func(t *testing.T) {
			runOnCluster(t, adaptivePolicy, func(t *testing.T, c *testcluster.Cluster) {
				b := &backend{workers: 20, service: 400 * time.Millisecond}
				gates := newGates(t, c)
				defer overload(t, b, gates)()
				phases := []struct {
					name   string
					change func()
				}{
					{"at the start", func() {}},
					{"with half the workers", func() { b.update(func() { b.workers /= 2 }) }},
					{"with all workers again, after a failover", func() {
						b.update(func() { b.workers *= 2 })
						c.Leader().Kill()
					}},
					{"at half the speed", func() { b.update(func() { b.service *= 2 }) }},
				}
				if len(gates) > 1 { // Several edges need many more messages.
					phases = phases[:ifLong(len(phases), 2)]
				}
				for _, phase := range phases {
					phase.change()
					// The rounds and probes of the limit last some latencies each, so a slower backend needs a longer phase.
					period := 50 * b.service
					time.Sleep(period)
					// One series of probes can cost a sixth of the throughput in a single period, so the average needs two.
					slowdown, busy := b.measure(2 * period)
					t.Logf("%s: the median latency is %.2f times the service time, and the backend is %.0f %% busy",
						phase.name, slowdown, 100*busy)
					if slowdown >= 3 || busy < 0.85 {
						t.Fail()
					}
				}
			})
		})
	}
}
