package edge

import (
	"cmp"
	"context"
	"errors"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

func TestCheckAnswers(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		_, l := b.warm()
		start := time.Now()
		d := b.check(l, "k", 1)
		if took := time.Since(start); took != b.rtt {
			t.Errorf("the first check took %v, want one round trip of %v", took, b.rtt)
		}
		want := Decision{
			Allowed: true, Limit: 100, Remaining: 99, ResetAt: start.Truncate(time.Minute).Add(time.Minute),
			ResetAfter: d.ResetAfter, ChargedAt: d.ChargedAt, Window: time.Minute, Source: FromExchange,
		}
		d.ResetAt = d.ResetAt.In(want.ResetAt.Location())
		if d != want {
			t.Errorf("first check:\n %+v, want\n %+v", d, want)
		}
		if d.ChargedAt.Before(start) || d.ChargedAt.After(time.Now()) {
			t.Errorf("ChargedAt = %v, want a time during the check, which began at %v", d.ChargedAt, start)
		}
		if left := time.Until(want.ResetAt) - d.ResetAfter; left < -b.rtt || left > b.rtt {
			t.Errorf("ResetAfter = %v, the window ends in %v", d.ResetAfter, time.Until(want.ResetAt))
		}
		if d := b.check(l, "k", -5); !d.Allowed || d.Remaining != 98 {
			t.Errorf("Check(k, -5) = %+v, want 1 unit spent and 98 remaining", d)
		}
	}, perWindow("p", 100, time.Minute))
}

// TestCheckRemembersRefusal checks that a key with an exhausted budget denies requests from its
// cache, and asks again once a second.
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
		if n := b.count("k") - before; n != asked || n < 19 || n > 21 {
			t.Errorf("%d denials in 20 s took %d messages, %d of them waited; want one a second", answers, n, asked)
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
		b.spendLeased(e.Limiter("q"), "k", 1) // This exchange delivers the new policy version.
		b.check(l, "k", 2)
		if d := b.check(l, "k", 1); d.Allowed {
			t.Fatalf("over the limit: %+v", d)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 5, time.Minute)}})
		b.spendLeased(e.Limiter("q"), "k2", 1)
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

// A cached denial is repeated only for a request that would get the same one, and never silences a
// smaller request.
func TestCachedDenialsTellTheTruth(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		for i, tt := range []struct {
			policy string
			n      int64
			reason Reason
			source Source
			retry  time.Duration // rounded to seconds
		}{
			{"window", 7, ReasonNone, FromExchange, 0},
			{"window", 11, ReasonTooLarge, FromExchange, 0},
			{"window", 12, ReasonTooLarge, FromRefusal, 0},
			{"window", 4, ReasonLimit, FromExchange, time.Minute},
			{"window", 5, ReasonLimit, FromRefusal, time.Minute},
			{"window", 11, ReasonTooLarge, FromExchange, 0},
			{"window", 3, ReasonNone, FromExchange, 0},
			{"window", int64(escrow.MaxCredits) + 1, ReasonTooLarge, FromRefusal, 0},
			{"smooth", 10, ReasonNone, FromExchange, 0},
			{"smooth", 2, ReasonLimit, FromExchange, 12 * time.Second},
			{"smooth", 2, ReasonLimit, FromRefusal, 12 * time.Second},
			{"smooth", 3, ReasonLimit, FromExchange, 18 * time.Second},
		} {
			d := b.check(e.Limiter(tt.policy), "k", tt.n)
			if d.Allowed != (tt.reason == ReasonNone) || d.Reason != tt.reason || d.Source != tt.source ||
				d.RetryAfter.Round(time.Second) != tt.retry {
				t.Errorf("request %d: %+v, want %+v", i, d, tt)
			}
		}
	}, perWindow("window", 10, time.Minute), smooth("smooth", 10, time.Minute))
}

// A cached denial of a large request does not hide the credits that the edge holds, and a call of TryAllow
// above the limit leaves no credits at the edge.
func TestLargeRequestsDoNoHarm(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		b.earn(l, "k", 50)
		if d := b.check(l, "k", 990); d.Allowed || d.Reason != ReasonLimit {
			t.Errorf("990 of 950: %+v", d)
		}
		if d := b.check(l, "k", 1); !d.Allowed || d.Source != FromCredits {
			t.Errorf("a small request afterwards: %+v", d)
		}
		if b.spendLeased(l, "new", 1001) || b.budget("p", "new").Outstanding != 0 {
			t.Errorf("after TryAllow(1001): %+v", b.budget("p", "new"))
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
		a.Limit, a.Remaining, a.WindowEndMs, a.TenantFairShare = 100, keys[i].left+1, keys[i].end, keys[i].part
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
