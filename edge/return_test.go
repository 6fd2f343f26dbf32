package edge

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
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
		if h := b.budget("p", "k"); h.Used != 20 {
			t.Errorf("the cluster knows of %d used, want 20", h.Used)
		}
		if d := b.check(l, "k", 1); !d.Allowed {
			t.Errorf("after the return: %+v", d)
		}
	}, perWindow("p", 1000, time.Hour))
}

func TestCloseReturns(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.earn(l, "a", 20)
		b.earn(l, "b", 30)
		l.TryAllow("b", 100) // The requests may have spent all credits, so this denial leases more.
		b.settle()
		if policyStats(e, "p").Held == 0 {
			t.Fatal("the keys have no credits")
		}
		if err := e.Close(); err != nil {
			t.Fatalf("Close: %v", err)
		}
		for key, used := range map[string]int64{"a": 20, "b": 30} {
			if s := b.budget("p", key); int64(s.Outstanding) != used || int64(s.Used) != used || len(s.Holders) != 0 {
				t.Errorf("after Close, %q: %+v, want %d out and used, and no account", key, s, used)
			}
		}
		if ok, _ := l.TryAllow("a", 1); ok {
			t.Error("Allow after Close")
		}
		if d, err := l.Check(t.Context(), "a", 1); !errors.Is(err, ErrClosed) || d.Allowed {
			t.Errorf("Check after Close = %+v, %v", d, err)
		}
		if err := e.Close(); err != nil || !errors.Is(e.Err(), ErrClosed) {
			t.Errorf("second Close: %v; Err() = %v", err, e.Err())
		}
	}, perWindow("p", 1000, time.Hour))
}

// TestCloseDuringExchange checks that Close also returns the credits that were granted to an
// interrupted exchange.
func TestCloseDuringExchange(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 100 * time.Millisecond
		e := b.edge()
		l := e.Limiter("p")
		b.check(l, "k", 1)
		l.TryAllow("k", 50)
		// The cluster has granted the credits, and the response is in transit.
		time.Sleep(60 * time.Millisecond)
		if err := e.Close(); err != nil {
			t.Fatalf("Close: %v", err)
		}
		if s := b.budget("p", "k"); s.Outstanding != s.Used || len(s.Holders) != 0 {
			t.Errorf("after Close: %+v, want nothing unspent", s)
		}
	}, perWindow("p", 1000, time.Hour))
}

// TestCloseIsBounded checks that Close times out with an error if the cluster is unreachable.
func TestCloseIsBounded(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		b.earn(e.Limiter("p"), "k", 20)
		b.SetFailure(errDown)
		start := time.Now()
		err := e.Close()
		if took := time.Since(start); err == nil || took > e.cfg.CloseTimeout+e.cfg.AttemptTimeout {
			t.Errorf("Close = %v after %v", err, took)
		}
		synctest.Wait()
	}, perWindow("p", 1000, time.Hour))
}

// TestAbandon checks that an abandoned edge sends no more exchanges and admits no more requests.
func TestAbandon(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.earn(l, "k", 20)
		held, before := policyStats(e, "p").Held, e.Stats().Exchanges
		b.SetFailure(errDown)
		start := time.Now()
		e.Abandon()
		if err := e.Close(); err != nil || time.Since(start) != 0 || testenv.Value(l.TryAllow("k", 1)) {
			t.Errorf("Close after Abandon = %v after %v", err, time.Since(start))
		}
		if s := b.budget("p", "k"); held == 0 || int64(s.Outstanding) < held || e.Stats().Exchanges != before {
			t.Errorf("%+v, want what was held still counted", s)
		}
	}, perWindow("p", 1000, time.Minute))
}
