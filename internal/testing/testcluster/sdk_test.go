package testcluster_test

import (
	"errors"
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

const concurrencyPolicy = `
version: 2
policies:
  db: {concurrency: {limit: 40}}
`

// TestConcurrencyLimitersAtHalfLoad sends Poisson traffic through the middleware of 20 processes,
// at half of their concurrency limit. A central semaphore would refuse next to nothing.
func TestConcurrencyLimitersAtHalfLoad(t *testing.T) {
	for _, name := range []string{"one cluster", "two regions"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const limit, work, requests = 40, 500 * time.Millisecond, 500
				root := testcluster.NewCluster(t, concurrencyPolicy)
				busy, quiet := root, root
				if name == "two regions" {
					far := testcluster.WithRoundTrip(50 * time.Millisecond)
					busy, quiet = root.NewRegion("eu", far), root.NewRegion("us", far)
				}
				var inFlight, refused atomic.Int64
				backend := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
					if n := inFlight.Add(1); n > limit {
						t.Errorf("%d requests are in flight", n)
					}
					time.Sleep(work)
					inFlight.Add(-1)
				})
				var handlers []http.Handler
				for i := range 20 {
					cluster := busy
					if i%4 == 0 {
						cluster = quiet
					}
					l, err := cluster.NewEdge().ConcurrencyLimiter("db", edge.ConcurrencyOptions{})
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
				for range requests {
					time.Sleep(time.Duration(random.ExpFloat64() * float64(work) / (limit / 2)))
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
				t.Logf("%d of %d requests were refused", refused.Load(), requests)
				if refused.Load() > requests/100 {
					t.Error("want at most 1 %")
				}
			})
		})
	}
}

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
