package testcluster_test

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestConcurrencyLimitersBelowTheLimit sends Poisson traffic through the middleware of several processes, and to a central semaphore
// that never waits. docs/decisions/concurrency.md quotes its results.
func TestConcurrencyLimitersBelowTheLimit(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name string
		// sites has the site of each process, and repeats. A site other than "root" is a region.
		sites            []string
		roundTrip        time.Duration
		limit, processes int
		// load is the offered work as a fraction of the limit.
		load     float64
		work     time.Duration
		requests int
		// The limiters must refuse between least and most percentage points more than the semaphore.
		least, most float64
	}{
		{"one cluster at half load", []string{"root"}, 0, 40, 20, 0.5, 500 * ms, 500, -1, 1},
		{"two regions at half load", []string{"us", "eu", "eu", "eu"}, 50 * ms, 40, 20, 0.5, 500 * ms, 500, -1, 1},
		{"one cluster at 75 percent", []string{"root"}, 0, 24, 6, 0.75, 200 * ms, 2000, -6, 0},
		{"three sites at 75 percent", []string{"root", "eu", "us"}, 80 * ms, 24, 6, 0.75, 200 * ms, 2000, 2, 11},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				root := testcluster.NewCluster(t, fmt.Sprintf("version: 2\npolicies: {db: {concurrency: {limit: %d}}}", tc.limit))
				var inFlight, refused atomic.Int64
				backend := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
					if n := inFlight.Add(1); n > int64(tc.limit) {
						t.Errorf("%d requests are in flight", n)
					}
					time.Sleep(tc.work)
					inFlight.Add(-1)
				})
				clusters := map[string]*testcluster.Cluster{"root": root}
				var handlers []http.Handler
				for i := range tc.processes {
					site := tc.sites[i%len(tc.sites)]
					if clusters[site] == nil {
						clusters[site] = root.NewRegion(site, testcluster.WithRoundTrip(tc.roundTrip))
					}
					l, err := clusters[site].NewEdge().ConcurrencyLimiter("db", edge.ConcurrencyOptions{})
					if err != nil {
						t.Fatal(err)
					}
					admit, err := edgehttp.Admit(edge.Axes{Concurrency: l}, edgehttp.DefaultAdmitOptions())
					if err != nil {
						t.Fatal(err)
					}
					handlers = append(handlers, admit(backend))
				}
				random := testenv.Rand(0)
				var calls sync.WaitGroup
				var admittedAt []time.Time // when the central semaphore has admitted each request
				for range tc.requests {
					time.Sleep(time.Duration(random.ExpFloat64() * float64(tc.work) / tc.load / float64(tc.limit)))
					if n := len(admittedAt); n < tc.limit || time.Since(admittedAt[n-tc.limit]) >= tc.work {
						admittedAt = append(admittedAt, time.Now())
					}
					h := handlers[random.IntN(len(handlers))]
					calls.Go(func() {
						w := httptest.NewRecorder()
						h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
						if w.Code != http.StatusOK {
							refused.Add(1)
						}
					})
				}
				calls.Wait()
				percent := func(n int) float64 { return 100 * float64(n) / float64(tc.requests) }
				got, central := percent(int(refused.Load())), percent(tc.requests-len(admittedAt))
				t.Logf("the limiters refuse %.1f %%, a central semaphore %.1f %%", got, central)
				if got-central < tc.least || got-central > tc.most {
					t.Errorf("want a difference of %v to %v percentage points", tc.least, tc.most)
				}
			})
		})
	}
}

const concurrencyPolicy = `
version: 2
policies:
  db: {concurrency: {limit: 40}}
`

// A logBuffer collects log lines. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// An edge that reaches no node starts all the same, says so, and connects later without any request.
// Its configuration has only zero values, apart from what it needs to reach the test's cluster.
func TestEdgeThatNeverReachedANode(t *testing.T) {
	for _, fault := range []string{"refused", "silent"} {
		synctest.Test(t, func(t *testing.T) {
			c := testcluster.NewCluster(t, concurrencyPolicy)
			var log logBuffer
			full, repair := c.EdgeConfig(), c.Heal
			if fault == "refused" {
				c.Nodes[0].Stop()
				repair = c.Nodes[0].Start
			} else {
				c.Partition()
			}
			start := time.Now()
			e, err := edge.Open(t.Context(), edge.Config{
				Addresses: full.Addresses, DialOptions: full.DialOptions, Logger: slog.New(slog.NewTextHandler(&log, nil)),
			})
			if err != nil || time.Since(start) > full.AttemptTimeout {
				t.Fatalf("%s: Open returned %v after %v", fault, err, time.Since(start))
			}
			if !errors.Is(e.Err(), edge.ErrUnavailable) || !strings.Contains(log.String(), full.Addresses[0]) {
				t.Errorf("%s: Err() = %v, and the log has %q", fault, e.Err(), log.String())
			}
			repair()
			time.Sleep(10 * time.Second)
			if err := errors.Join(e.Err(), e.Close()); err != nil {
				t.Errorf("%s: after the repair: %v", fault, err)
			}
		})
	}
}

// One node that is down does not make a new edge report a failure.
func TestOpenTriesEveryAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, concurrencyPolicy, testcluster.WithNodes(3))
		cfg := c.EdgeConfig()
		c.Nodes[0].Stop()
		c.Leader()
		for range 8 {
			cfg.EdgeID = ""
			e, err := edge.Open(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}
			if err := errors.Join(e.Err(), e.Close()); err != nil {
				t.Error(err)
			}
		}
	})
}
