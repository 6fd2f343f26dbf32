//go:build slow

package acceptance

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// farRoundTrip is the round-trip time between a distant region and its parent.
const farRoundTrip = 150 * time.Millisecond

// newFarRegion returns a distant region that has opened its streams, and has pinged its parent.
func newFarRegion(parent *testcluster.Cluster, name string) *testcluster.Cluster {
	region := parent.NewRegion(name, testcluster.WithRoundTrip(farRoundTrip))
	time.Sleep(3 * time.Second)
	return region
}

const partitionPolicies = `
version: 2
policies:
  api: {limit: 100, period: 1h, strategy: fixedWindow}
  lock: {concurrency: {limit: 5}}
`

// sendHome makes the region of e the home of a key of the policy api, at the cost of two units.
func sendHome(t *testing.T, e *edge.Edge, key string) {
	for range 2 {
		_, err := e.Limiter("api").Check(t.Context(), key, 1)
		must(t, err)
	}
	time.Sleep(time.Second)
}

// A region that is cut off refuses the keys that are not at home there, and serves the others meanwhile.
func TestRefusalOfACutOffRegionIsFinal(t *testing.T) {
	runOnNode(t, partitionPolicies, func(t *testing.T, root *testcluster.Cluster) {
		ctx, e := t.Context(), newFarRegion(root, "eu").NewEdge()
		l := e.Limiter("api")
		sendHome(t, e, "other")
		reserved, err := l.Reserve(ctx, "reserved", 1, edge.ReserveOptions{})
		must(t, err)
		lock, err := e.Semaphore("lock", edge.SemaphoreOptions{})
		must(t, err)
		root.Partition()
		time.Sleep(6 * time.Second)
		errorOf := func(_ any, err error) error { return err }
		large, small := edge.Part{Limiter: l, Key: "k", Cost: 11}, edge.Part{Limiter: l, Key: "other"}
		exchanges := e.Stats().Exchanges
		for name, call := range map[string]func() error{
			"Check":    func() error { return errorOf(l.Check(ctx, "k", 11)) },
			"CheckAll": func() error { return errorOf(edge.CheckAll(ctx, large, small)) },
			"Wait":     func() error { return l.Wait(ctx, "k", 11) },
			"Debit":    func() error { return errorOf(e.Meter("api").Check(ctx, "k", 11)) },
			"Peek":     func() error { return errorOf(l.Peek(ctx, "k")) },
			"Reserve":  func() error { return errorOf(l.Reserve(ctx, "k", 11, edge.ReserveOptions{})) },
			"Settle":   func() error { return reserved.Settle(ctx, 1) },
			"Acquire":  func() error { return errorOf(lock.Acquire(ctx, "", 1)) },
		} {
			start := time.Now()
			if err := call(); !errors.Is(err, edge.ErrUnavailable) || time.Since(start) > 20*time.Millisecond {
				t.Errorf("%s returned %v after %v, want ErrUnavailable at once", name, err, time.Since(start))
			}
			if d, err := l.Check(ctx, "other", 1); !d.Allowed {
				t.Errorf("after %s, another key got %+v, %v", name, d, err)
			}
			time.Sleep(20 * time.Millisecond)
		}
		if s := e.Stats(); s.Unreachable || s.Exchanges > exchanges+1 {
			t.Errorf("the edge has probed its cluster %d times; unreachable: %v", s.Exchanges-exchanges, s.Unreachable)
		}
	})
}

func TestFlushSkipsTheKeysThatACutOffRegionRefuses(t *testing.T) {
	runOnNode(t, partitionPolicies, func(t *testing.T, root *testcluster.Cluster) {
		region := newFarRegion(root, "eu")
		cfg := region.EdgeConfig()
		cfg.Fail = edge.FailOpen
		e, err := edge.Open(t.Context(), cfg)
		must(t, err)
		defer e.Abandon()
		for i := 1; i < 40; i += 2 {
			sendHome(t, e, fmt.Sprint(i))
		}
		region.Partition()
		m := e.Meter("api")
		for i := range 40 {
			_, _ = m.Check(t.Context(), fmt.Sprint(i), 49)
		}
		region.Heal()
		root.Partition()
		time.Sleep(20 * time.Second)
		if err := m.Flush(t.Context()); !errors.Is(err, edge.ErrUnavailable) {
			t.Errorf("Flush = %v, want ErrUnavailable", err)
		}
		other := region.NewEdge().Limiter("api")
		for i := 1; i < 40; i += 2 {
			if other.Allow(t.Context(), fmt.Sprint(i), 1) {
				t.Fatalf("the tokens of key %d were not counted", i)
			}
		}
	})
}

// The partition begins while the root's response to a debit is on its way, and while a caller waits for a lock.
func TestCutOffRegionKeepsWhatTheRootHasSeen(t *testing.T) {
	runOnNode(t, partitionPolicies, func(t *testing.T, root *testcluster.Cluster) {
		ctx, cfg := t.Context(), newFarRegion(root, "eu").EdgeConfig()
		cfg.Fail, cfg.UnavailableAfter = edge.FailOpen, time.Minute
		e, err := edge.Open(ctx, cfg)
		must(t, err)
		defer e.Abandon()
		lock, err := e.Semaphore("lock", edge.SemaphoreOptions{TTL: 30 * time.Second})
		must(t, err)
		held, err := lock.Acquire(ctx, "", 5)
		must(t, err)
		acquired := make(chan error, 1)
		go func() {
			_, err := lock.Acquire(ctx, "", 1)
			acquired <- err
		}()
		m := e.Meter("api")
		before, err := m.Check(ctx, "k", 1)
		must(t, err)
		time.AfterFunc(farRoundTrip*3/4, root.Partition)
		if d, err := m.Check(ctx, "k", 20); !d.Allowed || !errors.Is(err, edge.ErrUnavailable) {
			t.Fatalf("Debit = %+v, %v, want an admission by the fail policy", d, err)
		}
		time.Sleep(6 * time.Second)
		root.Heal()
		time.Sleep(8 * time.Second)
		must(t, m.Flush(ctx))
		if d, err := m.Peek(ctx, "k"); d.Remaining != before.Remaining-20 {
			t.Errorf("%d tokens were counted (%v), want 20", before.Remaining-d.Remaining, err)
		}
		held.Release()
		must(t, <-acquired)
	})
}
