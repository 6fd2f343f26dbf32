package edge

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
)

// TestIdleReturns checks that an unused key returns its credits between one and two IdleAfter after
// its last use.
func TestIdleReturns(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for range 20 {
			b.check(l, "k", 1)
			time.Sleep(50 * time.Millisecond)
		}
		used := time.Now()
		for b.budget("p", "k").Outstanding != 20 {
			time.Sleep(100 * time.Millisecond)
			if time.Since(used) > time.Minute {
				t.Fatalf("%+v after a minute without use, want 20 out, all used", b.budget("p", "k"))
			}
		}
		idle := l.edge.cfg.IdleAfter
		if after := time.Since(used); after < idle-100*time.Millisecond || after > 2*idle+time.Second {
			t.Errorf("returned after %v, want %v to %v", after, idle, 2*idle)
		}
		if h := b.budget("p", "k").Holders[0]; h.Used != 20 {
			t.Errorf("the cluster knows of %d used, want 20", h.Used)
		}
		if d := b.check(l, "k", 1); !d.Allowed {
			t.Errorf("after the return: %+v", d)
		}
	}, perWindow("p", 100, time.Hour))
}

// TestKeysUsedNowAndThen checks that a key that is used every twenty seconds does not cost one
// lease request per request, plus another to return the surplus. In the end the cluster knows the
// usage and has the unspent credits back.
func TestKeysUsedNowAndThen(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		const keys, times = 20, 50
		for range times {
			for i := range keys {
				b.check(l, fmt.Sprint("k", i), 1)
				time.Sleep(20 * time.Second / keys)
			}
		}
		if asks := l.edge.Stats().LeaseRequests; asks > keys*times/2 {
			t.Errorf("%d lease requests for %d requests", asks, keys*times)
		}
		time.Sleep(15 * time.Minute)
		for i := range keys {
			if s := b.budget("p", fmt.Sprint("k", i)); s.Outstanding != times || s.Used != times {
				t.Errorf("key %d: %d out and %d used, want %d", i, s.Outstanding, s.Used, times)
			}
		}
	}, perWindow("p", 1000, time.Hour))
}

// TestIdleKeepsLittle checks that the idle keys of all edges together keep only a small fraction of
// the remaining budget.
func TestIdleKeepsLittle(t *testing.T) {
	for _, limit := range []escrow.Credits{100, 1000, 3000} {
		inBubble(t, func(t *testing.T, b *bubble) {
			const edges = 50
			for i := range edges {
				b.check(b.edge(func(c *Config) { c.EdgeID, c.IdleAfter = fmt.Sprint("edge-", i), time.Second }).Limiter("p"), "k", 1)
			}
			time.Sleep(4 * time.Second)
			if idle := b.budget("p", "k").Outstanding - edges; idle > limit/100 {
				t.Errorf("limit %d: %d lie idle", limit, idle)
			}
		}, perWindow("p", limit, 40*time.Second))
	}
}

// TestSurplusReturns checks that a key whose demand has fallen keeps only the credits that it may
// need.
func TestSurplusReturns(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for range 10_000 {
			b.check(l, "k", 1)
			time.Sleep(time.Millisecond)
		}
		busy := policyStats(l.edge, "p").Held
		for range 60 {
			b.check(l, "k", 1)
			time.Sleep(time.Second)
		}
		if slow := policyStats(l.edge, "p").Held; busy < 500 || slow > 50 {
			t.Errorf("%d held at 1000 requests a second, %d at one a second; want at least 500, at most 50", busy, slow)
		}
	}, perWindow("p", 14_000, time.Hour))
}

func TestCloseReturns(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		for range 5 {
			b.check(l, "a", 1)
			b.check(l, "b", 2)
		}
		if err := e.Close(); err != nil {
			t.Fatalf("Close: %v", err)
		}
		for key, used := range map[string]int64{"a": 5, "b": 10} {
			if s := b.budget("p", key); int64(s.Outstanding) != used || int64(s.Used) != used {
				t.Errorf("after Close, %q: %+v, want %d out and used", key, s, used)
			}
		}
		if l.TryAllow("a", 1) {
			t.Error("Allow after Close")
		}
		if d, err := l.Check(t.Context(), "a", 1); !errors.Is(err, ErrClosed) || d.Allowed {
			t.Errorf("Check after Close = %+v, %v", d, err)
		}
		if err := e.Close(); err != nil || !errors.Is(e.Err(), ErrClosed) {
			t.Errorf("second Close: %v; Err() = %v", err, e.Err())
		}
	}, perWindow("p", 100, time.Hour))
}

// TestCloseDuringExchange checks that Close also returns the credits that were granted to an
// interrupted exchange.
func TestCloseDuringExchange(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 100 * time.Millisecond
		e := b.edge()
		l := e.Limiter("p")
		b.check(l, "k", 1)
		waiting := make(chan error, 1)
		go func() {
			_, err := l.Check(t.Context(), "k", 50)
			waiting <- err
		}()
		// The cluster has granted the credits, and the response is in transit.
		time.Sleep(60 * time.Millisecond)
		if err := e.Close(); err != nil {
			t.Fatalf("Close: %v", err)
		}
		if err := <-waiting; !errors.Is(err, ErrClosed) {
			t.Errorf("the check that waited got %v", err)
		}
		if s := b.budget("p", "k"); s.Outstanding != s.Used {
			t.Errorf("after Close: %+v, want nothing unspent", s)
		}
	}, perWindow("p", 1000, time.Hour))
}

// TestCloseIsBounded checks that Close times out with an error if the cluster is unreachable.
func TestCloseIsBounded(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		b.check(e.Limiter("p"), "k", 1)
		b.check(e.Limiter("p"), "k", 1)
		b.SetFailure(errDown)
		start := time.Now()
		err := e.Close()
		if took := time.Since(start); err == nil || took > e.cfg.CloseTimeout+e.cfg.AttemptTimeout {
			t.Errorf("Close = %v after %v", err, took)
		}
		synctest.Wait()
	}, perWindow("p", 100, time.Hour))
}

// TestAbandon checks that an abandoned edge sends no more exchanges and admits no more requests.
func TestAbandon(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.check(l, "k", 1)
		b.check(l, "k", 1)
		held, before := policyStats(e, "p").Held, e.Stats().Exchanges
		b.SetFailure(errDown)
		start := time.Now()
		e.Abandon()
		if err := e.Close(); err != nil || time.Since(start) != 0 || l.TryAllow("k", 1) {
			t.Errorf("Close after Abandon = %v after %v", err, time.Since(start))
		}
		if s := b.budget("p", "k"); held == 0 || int64(s.Outstanding) < held || e.Stats().Exchanges != before {
			t.Errorf("%+v, want what was held still counted", s)
		}
	}, perWindow("p", 100, time.Minute))
}
