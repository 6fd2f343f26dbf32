package edge

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

var errLost = status.Error(codes.Unavailable, "connection reset by peer")

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A bubble is a cluster on the fake clock of synctest, with a simulated network between it and the
// edges.
type bubble struct {
	*cluster
	t   *testing.T
	rtt time.Duration
	// lag is how many ms the cluster clock is behind, as it would be after failovers.
	lag atomic.Int64
	// cut is set by tests that disconnect some of the edges.
	cut atomic.Bool

	mu sync.Mutex
	// hold, if not nil, blocks requests until it is closed.
	hold chan struct{}

	// dropsResponse reports whether the next response is lost. It is called with the cluster's lock held.
	dropsResponse func() bool

	// calls tracks the calls in flight, including those that their callers have abandoned.
	calls sync.WaitGroup
}

// inBubble runs f on a fake clock that starts at a full minute. Messages take a millisecond each
// way.
func inBubble(t *testing.T, f func(t *testing.T, b *bubble), policies ...policy.Policy) {
	synctest.Test(t, func(t *testing.T) {
		b := &bubble{t: t, rtt: 2 * time.Millisecond}
		now := func() clock.Millis { return clock.Millis(time.Now().UnixMilli() - b.lag.Load()) }
		b.cluster = newCluster(t, now, fsm.DefaultSettings(), policies...)
		t.Cleanup(func() {
			synctest.Wait() // A call whose goroutine has just been started is not counted yet.
			b.calls.Wait()
		})
		f(t, b)
	})
}

// exchange calls the cluster as gRPC does: a canceled call returns immediately without a response,
// and may still take effect.
func (b *bubble) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	var res *tkcoordv1.ExchangeResponse
	var err error
	answered := make(chan struct{})
	b.calls.Go(func() {
		defer close(answered)
		res, err = b.travel(ctx, req)
	})
	select {
	case <-answered:
		return res, err
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// travel delivers a request to the cluster and its response back, with the network's delay.
func (b *bubble) travel(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	b.awaitRelease(ctx)
	time.Sleep(b.rtt / 2)
	res, err := b.cluster.exchange(ctx, req)
	if err == nil && b.loses() {
		res, err = nil, errLost
	}
	time.Sleep(b.rtt / 2)
	return res, err
}

// awaitRelease waits while requests are blocked, until ctx ends.
func (b *bubble) awaitRelease(ctx context.Context) {
	b.mu.Lock()
	hold := b.hold
	b.mu.Unlock()
	if hold != nil {
		select {
		case <-hold:
		case <-ctx.Done():
		}
	}
}

// loses reports whether the response to an exchange is lost.
func (b *bubble) loses() bool {
	b.cluster.mu.Lock()
	defer b.cluster.mu.Unlock()
	return b.dropsResponse != nil && b.dropsResponse()
}

// block holds requests back until the function it returns is called.
func (b *bubble) block() (release func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	hold := make(chan struct{})
	b.hold = hold
	return func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.hold = nil
		close(hold)
	}
}

// edge opens an edge on the bubble's cluster.
func (b *bubble) edge(change ...func(*Config)) *Edge {
	b.t.Helper()
	cfg := quietConfig()
	for _, f := range change {
		f(&cfg)
	}
	e := b.connect(cfg, b.exchange)
	synctest.Wait()
	return e
}

// connect opens an edge whose exchanges go through exchange. Its strict checks and recall notices travel
// over the bubble's network.
func (b *bubble) connect(cfg Config, exchange exchangeFunc) *Edge {
	b.t.Helper()
	e := connect(b.t, cfg, exchange)
	serveBatches(e, b.decide)
	go b.WatchNotices(b.t.Context(), cfg.EdgeID, func(m *tkcoordv1.WatchResponse) { hooks{}.ApplyNotices(e, m) })
	return e
}

// settle waits until the exchanges that an edge has started are over.
func (b *bubble) settle() {
	time.Sleep(5 * b.rtt)
	synctest.Wait()
}

// prime makes one request for a key of a limiter with a Batch, and waits for the batch.
func (b *bubble) prime(l *Limiter, key string) {
	b.t.Helper()
	b.check(l, key, 1)
	b.settle()
}

// earn makes n requests for a key, which then has a lease if its limit is large enough.
func (b *bubble) earn(l *Limiter, key string, n int) {
	b.t.Helper()
	for range n {
		b.check(l, key, 1)
	}
	b.settle()
}

// spendLeased leases n credits of a key through TryAllow and spends them. It reports whether that worked.
func (b *bubble) spendLeased(l *Limiter, key string, n int64) bool {
	defer b.settle()
	if ok, _ := l.TryAllow(key, n); ok {
		return true
	}
	b.settle()
	return testenv.Value(l.TryAllow(key, n))
}

// check calls Limiter.Check, and fails the test on an error.
func (b *bubble) check(l *Limiter, key string, n int64) Decision {
	b.t.Helper()
	d, err := l.Check(b.t.Context(), key, n)
	if err != nil {
		b.t.Fatalf("Check(%q, %d): %v", key, n, err)
	}
	return d
}

// policyStats returns the counters of one policy.
func policyStats(e *Edge, name string) PolicyStats {
	for _, p := range e.Stats().Policies {
		if p.Policy == name {
			return p
		}
	}
	return PolicyStats{}
}
