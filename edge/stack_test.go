package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// stacked calls CheckAll, and fails the test unless the result has the given Allowed and Binding.
func (b *bubble) stacked(allowed bool, binding int, parts ...Part) StackDecision {
	b.t.Helper()
	v, err := CheckAll(b.t.Context(), parts...)
	if err != nil || v.Allowed != allowed || v.Binding != binding || allowed != (v.RetryAfter == 0) {
		b.t.Fatalf("%+v, %v; want allowed = %v by part %d", v, err, allowed, binding)
	}
	return v
}

func TestStackFromCredits(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		user, team := e.Limiter("user"), e.Limiter("team")
		if err := errors.Join(user.SetBatch(Batch{Size: 5}), team.SetBatch(Batch{Size: 8})); err != nil {
			t.Fatal(err)
		}
		b.stacked(true, 1, Part{Limiter: team, Key: "red", Cost: 1}, Part{Limiter: user, Key: "ann", Cost: 1})
		b.settle()
		before := time.Now()
		b.stacked(true, 1, Part{Limiter: team, Key: "red", Cost: 3}, Part{Limiter: user, Key: "ann", Cost: 3})
		if time.Since(before) > 0 {
			t.Error("it waited with credits held")
		}
		if v := b.stacked(false, 1,
			Part{Limiter: team, Key: "red", Cost: 2},
			Part{Limiter: user, Key: "ann", Cost: 2}); !v.Parts[0].Allowed || v.Parts[0].Remaining != 4 {
			t.Errorf("the team paid for a denial: %+v", v)
		}
		b.stacked(false, 0, Part{Limiter: team, Key: "red", Cost: 3}, Part{Limiter: team, Key: "red", Cost: 2})
		b.stacked(true, 0, Part{Limiter: team, Key: "red", Cost: 4}, Part{Limiter: user, Key: "bob", Cost: 4})
		// Both parts deny, and the team's RetryAfter is longer.
		b.stacked(false, 1, Part{Limiter: user, Key: "ann", Cost: 2}, Part{Limiter: team, Key: "red", Cost: 1})
		for _, parts := range [][]Part{
			nil, {{}},
			{{Limiter: user, Key: "ann"}, {Limiter: b.edge(func(c *Config) { c.EdgeID = "2" }).Limiter("team"), Key: "k"}},
		} {
			if v, err := CheckAll(t.Context(), parts...); v.Allowed || !errors.Is(err, ErrInvalid) {
				t.Errorf("%v: %+v, %v", parts, v, err)
			}
		}
	}, perWindow("user", 5, time.Minute), perWindow("team", 8, time.Hour))
}

// With concurrent requests at three edges, each budget is charged exactly for the admitted
// requests, and the tightest budget is used up.
func TestStacksRace(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var admitted [4]atomic.Int64
		var edges sync.WaitGroup
		for i := range 3 {
			e := b.edge(func(c *Config) { c.EdgeID = fmt.Sprint(i) })
			edges.Go(func() {
				var callers sync.WaitGroup
				for n := range 8 {
					callers.Go(func() {
						for range 60 {
							u := max(0, n-4) // user 0 wants much more than its limit
							v, err := CheckAll(t.Context(),
								Part{Limiter: e.Limiter("team"), Key: "k", Cost: 1}, Part{Limiter: e.Limiter("org"), Key: "k", Cost: 1},
								Part{Limiter: e.Limiter("user"), Key: fmt.Sprint(u), Cost: 1})
							if err != nil {
								t.Error(err)
							} else if v.Allowed {
								admitted[u].Add(1)
							}
							time.Sleep(time.Second / 2)
						}
					})
				}
				callers.Wait()
				if err := e.Close(); err != nil {
					t.Error(err)
				}
			})
		}
		edges.Wait()
		all := int64(0)
		for u := range admitted {
			n := admitted[u].Load()
			if d, _ := b.Machine().Peek("user", fmt.Sprint(u), policy.Requested{}, 0); d.Remaining != 40-n {
				t.Errorf("user %d: %d of 40 admitted, and %d left", u, n, d.Remaining)
			}
			all += n
		}
		if team, org := b.budget("team", "k").Outstanding, b.budget("org", "k").Outstanding; all != 100 || team != 100 || org != 100 {
			t.Errorf("%d admitted, %d charged to the team and %d to the organisation, want 100 each", all, team, org)
		}
	}, smooth("user", 40, 1000*time.Hour), perWindow("team", 1000, time.Hour), perWindow("org", 100, time.Hour))
}

// A cached denial of one part does not answer a stack, because another part may have to wait longer.
func TestStackAnswersWithTheLongestWait(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		user, team := Part{Limiter: e.Limiter("user"), Key: "ann", Cost: 1}, Part{Limiter: e.Limiter("team"), Key: "red", Cost: 1}
		b.stacked(true, 0, user, team)
		b.stacked(false, 0, user)
		for range 2 {
			if v := b.stacked(false, 1, user, team); v.RetryAfter < 59*time.Minute || v.Parts[0].Allowed {
				t.Errorf("%+v, want a denial by both parts, until the end of the hour", v)
			}
		}
		user.Cost = 2
		if v, err := CheckAll(t.Context(), team, user); err != nil || v.Reason != ReasonTooLarge || v.RetryAfter != 0 {
			t.Errorf("%+v, %v; want TOO_LARGE, because waiting does not help", v, err)
		}
	}, perWindow("user", 1, time.Minute), perWindow("team", 1, time.Hour))
}

// Two edges each hold all credits of one part. Neither keeps them aside while it waits for the other.
func TestCrossedStacks(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var callers sync.WaitGroup
		all := b.limiters(2)
		for i, l := range all {
			b.prime(b.batched(l.edge, Batch{Size: 2}), fmt.Sprint(i))
		}
		for _, l := range all {
			callers.Go(func() {
				if v, err := CheckAll(t.Context(),
					Part{Limiter: l, Key: "0", Cost: 1}, Part{Limiter: l, Key: "1", Cost: 1}); err != nil || !v.Allowed {
					t.Errorf("%+v, %v", v, err)
				}
			})
		}
		callers.Wait()
	}, perWindow("p", 3, time.Hour))
}

func TestStackAtTheCluster(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		user, team := e.Limiter("user"), e.Limiter("team")
		b.stacked(true, 1, Part{Limiter: team, Key: "red", Cost: 2}, Part{Limiter: user, Key: "ann", Cost: 2})
		calls := b.count("red")
		for range 3 {
			b.stacked(false, 1, Part{Limiter: team, Key: "red", Cost: 2}, Part{Limiter: user, Key: "ann", Cost: 2})
		}
		if n := b.count("red") - calls; n != 1 {
			t.Errorf("%d calls, want 1 whose denial is remembered", n)
		}
		b.stacked(true, 0, Part{Limiter: team, Key: "red", Cost: 3}, Part{Limiter: user, Key: "bob", Cost: 1})
		if s := policyStats(e, "team"); s.Spent != 5 || s.Denied != 0 {
			t.Errorf("%+v, want 5 spent and no denial", s)
		}
	}, smooth("user", 3, time.Hour), smooth("team", 5, time.Hour))
}

// During an outage the fail policy decides only the part without credits, and shadow mode charges the same as
// normal mode.
func TestStackWithoutAnswer(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*Config)
		allowed bool
		spent   int64
	}{
		"closed": {func(*Config) {}, false, 1},
		"open":   {func(c *Config) { c.Fail = FailOpen }, true, 2},
		"shadow": {func(c *Config) { c.Shadow = true }, true, 1},
	} {
		inBubble(t, func(t *testing.T, b *bubble) {
			e := b.edge(c.change)
			l := e.Limiter("p")
			if err := l.SetBatch(Batch{Size: 5}); err != nil {
				t.Fatal(err)
			}
			b.prime(l, "held")
			b.SetFailure(errDown)
			e.probeCluster()
			time.Sleep(e.cfg.UnavailableAfter + time.Second)
			v, err := CheckAll(t.Context(), Part{Limiter: l, Key: "held", Cost: 1}, Part{Limiter: l, Key: "new", Cost: 1})
			if s := policyStats(e, "p"); !errors.Is(err, ErrUnavailable) || v.Allowed != c.allowed || v.Binding != 1 || s.Spent != c.spent {
				t.Errorf("%s: %+v, %v, %+v", name, v, err, s)
			}
		}, perWindow("p", 100, time.Hour))
	}
}

// One iteration is one request under three limits, served from leased credits.
func BenchmarkCheckAll(b *testing.B) {
	c := newCluster(b, func() clock.Millis {
		return clock.Millis(time.Now().UnixMilli())
	}, fsm.DefaultSettings(), perWindow("p", 1<<50, time.Hour))
	e := connect(b, quietConfig(), c.exchange)
	serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
		return c.Decide(ctx, req, nil)
	})
	l := e.Limiter("p")
	b.ReportAllocs()
	for b.Loop() {
		if v, err := CheckAll(b.Context(),
			Part{Limiter: l, Key: "ann", Cost: 1}, Part{Limiter: l, Key: "red", Cost: 1},
			Part{Limiter: l, Key: "acme", Cost: 1}); !v.Allowed {
			b.Fatal(v, err)
		}
	}
}
