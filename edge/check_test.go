package edge

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

func TestCheckAnswers(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		start := time.Now()
		d := b.check(l, "k", 1)
		if took := time.Since(start); took != b.rtt {
			t.Errorf("the first check took %v, want one round trip of %v", took, b.rtt)
		}
		want := Decision{
			Allowed: true, Limit: 100, Remaining: 99, Held: 0, Left: 99, ResetAt: start.Truncate(time.Minute).Add(time.Minute),
			ResetAfter: d.ResetAfter, Window: time.Minute, Source: FromExchange,
		}
		d.ResetAt = d.ResetAt.In(want.ResetAt.Location())
		if d != want {
			t.Errorf("first check:\n %+v, want\n %+v", d, want)
		}
		if left := time.Until(want.ResetAt) - d.ResetAfter; left < -b.rtt || left > b.rtt {
			t.Errorf("ResetAfter = %v, the window ends in %v", d.ResetAfter, time.Until(want.ResetAt))
		}
		b.check(l, "k", 1) // The limit is known by now, so this check prefetches spare credits.
		start = time.Now()
		if d := b.check(l, "k", 2); !d.Allowed || d.Source != FromCredits || d.Remaining != 96 || time.Since(start) != 0 {
			t.Errorf("third check: %+v after %v, want 96 remaining of credits held, at once", d, time.Since(start))
		}
		if d := b.check(l, "k", -5); !d.Allowed || d.Remaining != 95 {
			t.Errorf("Check(k, -5) = %+v, want 1 unit spent and 95 remaining", d)
		}
	}, perWindow("p", 100, time.Minute))
}

// TestCheckSharesExchanges checks that a thousand concurrent checks of one key share one lease
// request.
func TestCheckSharesExchanges(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		release := b.block()
		e.Limiter("p").TryAllow("other", 1) // Occupy the edge's only exchange in flight.
		synctest.Wait()
		var wg sync.WaitGroup
		var allowed atomic.Int64
		for range 1000 {
			wg.Go(func() {
				if d, err := l.Check(t.Context(), "k", 1); err == nil && d.Allowed {
					allowed.Add(1)
				}
			})
		}
		synctest.Wait()
		release()
		wg.Wait()
		if allowed.Load() != 1000 || b.count("k") != 1 {
			t.Errorf("%d of 1000 checks allowed with %d exchanges about the key, want all with one", allowed.Load(), b.count("k"))
		}
	}, perWindow("p", 100_000, time.Minute))
}

// TestCheckRemembersRefusal checks that a key with an exhausted budget denies requests from its
// cache, and occasionally retries because other edges may return credits.
func TestCheckRemembersRefusal(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for range 3 {
			if d := b.check(l, "k", 1); !d.Allowed {
				t.Fatalf("%+v within the limit", d)
			}
		}
		d := b.check(l, "k", 1)
		if d.Allowed || d.Source != FromExchange || d.Remaining != 0 || d.RetryAfter <= 0 || d.RetryAfter != d.ResetAfter {
			t.Fatalf("over the limit: %+v", d)
		}
		before, start := b.count("k"), time.Now()
		asked, answers := 0, 0
		for time.Since(start) < 20*time.Second {
			d := b.check(l, "k", 1)
			answers++
			if d.Allowed {
				t.Fatalf("%+v, want a denial", d)
			}
			if d.Source == FromExchange {
				asked++
			}
			time.Sleep(time.Millisecond)
		}
		if n := b.count("k") - before; n != asked || n < 8 || n > 30 {
			t.Errorf("%d denials in 20 s took %d exchanges, %d of them waited; want 8 to 30", answers, n, asked)
		}
		time.Sleep(time.Minute)
		if d := b.check(l, "k", 1); !d.Allowed {
			t.Errorf("in the next window: %+v", d)
		}
	}, perWindow("p", 3, time.Minute))
}

// TestRefusalEndsWithItsWindow checks that a cached denial does not outlast its window, however
// slow the network is.
func TestRefusalEndsWithItsWindow(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 100 * time.Millisecond
		l := b.edge().Limiter("p")
		for range 20 {
			end := time.Now().Truncate(10 * time.Second).Add(10 * time.Second)
			for time.Until(end) > 20*time.Millisecond {
				b.check(l, "k", 1)
				time.Sleep(10 * time.Millisecond)
			}
			time.Sleep(time.Until(end) + b.rtt/2)
			if d := b.check(l, "k", 1); !d.Allowed {
				t.Errorf("in the window after a refusal: %+v", d)
			}
		}
	}, perWindow("p", 5, 10*time.Second))
}

func TestCheckLearnsOfPolicies(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		d, err := l.Check(t.Context(), "k", 1)
		if !errors.Is(err, ErrUnknownPolicy) || d.Allowed {
			t.Fatalf("Check under an unknown policy = %+v, %v", d, err)
		}
		for range 1000 {
			if _, err := l.Check(t.Context(), "k2", 1); !errors.Is(err, ErrUnknownPolicy) {
				t.Fatal(err)
			}
		}
		if n := b.count("k") + b.count("k2"); n != 1 {
			t.Errorf("an unknown policy was asked about %d times at once, want 1", n)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 2, time.Minute)}})
		b.check(e.Limiter("q"), "k", 1) // This exchange delivers the new policy version.
		b.check(l, "k", 2)
		if d := b.check(l, "k", 1); d.Allowed {
			t.Fatalf("over the limit: %+v", d)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 5, time.Minute)}})
		b.check(e.Limiter("q"), "k2", 1)
		if d := b.check(l, "k", 3); !d.Allowed || d.Limit != 5 {
			t.Errorf("after the limit was raised: %+v", d)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 1, time.Minute)}})
		time.Sleep(time.Second)
		if d := b.check(l, "k", 1); d.Allowed || d.Limit != 1 || d.Remaining != 0 {
			t.Errorf("after the limit was lowered below what was spent: %+v", d)
		}
	}, perWindow("q", 10, time.Minute))
}

// TestCheckMoreThanTheLimit checks that a request above the limit takes no credits from other
// edges, and causes at most one lease request per second.
func TestCheckMoreThanTheLimit(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		b.check(l, "other", 1) // the limit is known from here on
		for range 100 {
			if d := b.check(l, "k", 11); d.Allowed {
				t.Fatalf("Check(11) under a limit of 10: %+v", d)
			}
			if l.TryAllow("k", 11) {
				t.Fatal("Allow(11) under a limit of 10")
			}
		}
		if n, out := b.count("k"), b.budget("p", "k").Outstanding; n > 3 || out > 2 {
			t.Errorf("%d exchanges and %d credits drawn for requests above the limit", n, out)
		}
		if d, err := l.Check(t.Context(), "k", int64(escrow.MaxCredits)+1); !errors.Is(err, ErrInvalid) || d.Allowed {
			t.Errorf("Check(2^53) = %+v, %v", d, err)
		}
	}, perWindow("p", 10, time.Minute))
}

// TestCheckReturnsPartialGrant checks that the edge returns credits that were too few for the
// request.
func TestCheckReturnsPartialGrant(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		other := b.edge(func(c *Config) { c.EdgeID = "edge-2" }).Limiter("p")
		b.check(other, "k", 300)
		if d := b.check(l, "k", 800); d.Allowed {
			t.Fatalf("800 of the 700 left: %+v", d)
		}
		time.Sleep(100 * time.Millisecond)
		if d := b.check(other, "k", 600); !d.Allowed {
			t.Errorf("the other edge wants 600 of 700: %+v", d)
		}
	}, perWindow("p", 1000, time.Minute))
}

func TestCheckEndsWithItsContext(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		release := b.block()
		defer release()
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		d, err := l.Check(ctx, "k", 1)
		if !errors.Is(err, context.DeadlineExceeded) || d.Allowed || d.Source != NoSource {
			t.Errorf("Check = %+v, %v", d, err)
		}
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if d, err := l.Check(canceled, "k", 1); !errors.Is(err, context.Canceled) || d.Allowed || d.Source != NoSource {
			t.Errorf("Check = %+v, %v", d, err)
		}
		k, _ := l.Key("k")
		if len(k.waiters) != 0 {
			t.Errorf("%d waiters stayed behind", len(k.waiters))
		}
	}, perWindow("p", 10, time.Minute))
}

// Keys with equal responses share one keyStatus. Each must still report the numbers of its own
// budget.
func TestKeysOfOneExchange(t *testing.T) {
	e := newEdge(quietConfig())
	l := e.Limiter("p")
	keys := []struct {
		name            string
		left, end, part int64
	}{{"a", 10, 60_000, 0}, {"b", 20, 60_000, 0}, {"c", 20, 90_000, 0}, {"d", 5, 90_000, 50}}
	for _, k := range keys {
		l.TryAllow(k.name, 1)
	}
	at := e.now()
	batch := e.buildExchange(at)
	res := answerAll(batch, 1)
	for i, a := range res.LeaseResponses {
		a.Limit, a.Available, a.TenantAvailable, a.WindowEndMs, a.TenantShare = 100, keys[i].left, keys[i].left, keys[i].end, keys[i].part
	}
	if err := e.applyResponse(batch, res, at, at); err != nil {
		t.Fatal(err)
	}
	for _, k := range keys {
		d, err := l.Check(t.Context(), k.name, 1)
		if err != nil || d.Remaining != k.left || d.ResetAt.UnixMilli() != k.end || d.Limit != cmp.Or(k.part, 100) {
			t.Errorf("%+v: Check = %+v, %v", k, d, err)
		}
	}
}
