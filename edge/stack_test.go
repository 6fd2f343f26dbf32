package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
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
		b.stacked(true, 1, Part{team, "red", 1}, Part{user, "ann", 1})
		before := time.Now()
		b.stacked(true, 1, Part{team, "red", 3}, Part{user, "ann", 3})
		if time.Since(before) > 0 {
			t.Error("it waited with credits held")
		}
		if v := b.stacked(false, 1, Part{team, "red", 2}, Part{user, "ann", 2}); !v.Parts[0].Allowed || v.Parts[0].Remaining != 4 {
			t.Errorf("the team paid for a denial: %+v", v)
		}
		b.stacked(false, 1, Part{team, "red", 3}, Part{team, "red", 2})
		b.stacked(true, 0, Part{team, "red", 4}, Part{user, "bob", 4})
		// Both parts deny, and the team's RetryAfter is longer.
		b.stacked(false, 1, Part{user, "ann", 2}, Part{team, "red", 1})
		for _, parts := range [][]Part{
			nil, {{}}, {{user, "", 1}}, {{user, "ann", 1 << 60}},
			{{user, "ann", 1}, {b.edge(func(c *Config) { c.EdgeID = "2" }).Limiter("team"), "k", 1}},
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
			e := b.asking(func(c *Config) { c.EdgeID = fmt.Sprint(i) })
			edges.Go(func() {
				var callers sync.WaitGroup
				for n := range 8 {
					callers.Go(func() {
						for range 60 {
							u := max(0, n-4) // user 0 wants much more than its limit
							v, err := CheckAll(t.Context(), Part{e.Limiter("team"), "k", 1}, Part{e.Limiter("org"), "k", 1},
								Part{e.Limiter("user"), fmt.Sprint(u), 1})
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
			if d, _ := b.Machine().Peek("user", fmt.Sprint(u), 0); d.Remaining != 40-n {
				t.Errorf("user %d: %d of 40 admitted, and %d left", u, n, d.Remaining)
			}
			all += n
		}
		if team, org := b.budget("team", "k").Outstanding, b.budget("org", "k").Outstanding; all != 100 || team != 100 || org != 100 {
			t.Errorf("%d admitted, %d charged to the team and %d to the organisation, want 100 each", all, team, org)
		}
	}, smooth("user", 40, 1000*time.Hour), perWindow("team", 1000, time.Hour), perWindow("org", 100, time.Hour))
}

// Credits on hold do not prevent a key from requesting more, and that exchange does not report them
// as used.
func TestHoldOverAnExchange(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		if err := l.SetBatch(Batch{Size: 1}); err != nil {
			t.Fatal(err)
		}
		v, err := CheckAllIf(t.Context(), func() bool { return !b.check(l, "k", 30).Allowed }, Part{l, "k", 60})
		if err := errors.Join(err, e.Close()); err != nil || v.Allowed || v.Binding != -1 || b.budget("p", "k").Outstanding != 30 {
			t.Errorf("%+v, %v, %+v; want 30 out", v, err, b.budget("p", "k"))
		}
	}, perWindow("p", 100, time.Hour))
}

// Credits that were on hold during a recall are returned afterwards.
func TestHoldOverARecall(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		if err := l.SetBatch(Batch{Size: 80}); err != nil {
			t.Fatal(err)
		}
		_, err := CheckAllIf(t.Context(), func() bool {
			b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 10, time.Hour)}})
			b.check(l, "other", 1) // This exchange delivers the policy change.
			time.Sleep(time.Second)
			return false
		}, Part{l, "k", 60})
		time.Sleep(time.Second)
		if err != nil || b.budget("p", "k").Outstanding > 10 {
			t.Errorf("%v, %+v; want at most the new limit out", err, b.budget("p", "k"))
		}
	}, perWindow("p", 100, time.Hour))
}

// G1: a request that waits past the end of a window needs credits of the next one.
func TestHoldExpires(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var in escrow.Window
		l := b.edge(func(c *Config) {
			c.OnAdmit = func(_, _ string, _ int64, w escrow.Window, _ clock.Nanos) { in = w }
		}).Limiter("p")
		for _, others := range []int64{1, 2} {
			time.Sleep(time.Second)
			v, err := CheckAllIf(t.Context(), func() bool {
				time.Sleep(time.Second)
				return b.check(l, "k", others).Allowed
			}, Part{l, "k", 1})
			if err != nil || v.Allowed != (others == 1) || !in.Contains(b.Now()) {
				t.Errorf("others took %d of 2: %+v, %v, in window %v", others, v, err, in)
			}
		}
	}, perWindow("p", 2, time.Second))
}

// G1: credits that expire on hold are not spent, even if no response of the cluster has replaced their lease.
func TestHoldExpiresWithoutAnExchange(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l, other := b.edge().Limiter("p"), b.edge(func(c *Config) { c.EdgeID = "other" }).Limiter("p")
		v, err := CheckAllIf(t.Context(), func() bool {
			b.SetFailure(errDown)
			time.Sleep(time.Minute)
			b.SetFailure(nil)
			return b.check(other, "k", 10).Allowed // The other edge uses up the next window.
		}, Part{l, "k", 10})
		if v.Allowed {
			t.Errorf("%+v, %v; want a denial, because 20 are now admitted in a window of 10", v, err)
		}
	}, perWindow("p", 10, time.Minute))
}

func TestStackAtTheCluster(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.asking()
		user, team := e.Limiter("user"), e.Limiter("team")
		b.stacked(true, 1, Part{team, "red", 2}, Part{user, "ann", 2})
		calls := b.count("red")
		for range 3 {
			b.stacked(false, 1, Part{team, "red", 2}, Part{user, "ann", 2})
		}
		if n := b.count("red") - calls; n != 1 {
			t.Errorf("%d calls, want 1 whose denial is remembered", n)
		}
		b.stacked(true, 0, Part{team, "red", 3}, Part{user, "bob", 1})
		if s := policyStats(e, "team"); s.Spent != 5 || s.Denied != 0 {
			t.Errorf("%+v, want 5 spent and no denial", s)
		}
	}, smooth("user", 3, time.Hour), smooth("team", 5, time.Hour))
}

// The fail policy decides only the part that got no response, and shadow mode charges the same as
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
			b.check(l, "held", 1)
			b.SetFailure(errDown)
			v, err := CheckAll(t.Context(), Part{l, "held", 1}, Part{l, "new", 1})
			if s := policyStats(e, "p"); !errors.Is(err, ErrUnavailable) || v.Allowed != c.allowed || v.Binding != 1 || s.Spent != c.spent {
				t.Errorf("%s: %+v, %v, %+v", name, v, err, s)
			}
		}, perWindow("p", 100, time.Hour))
	}
}

func TestLeakyBucketWaits(t *testing.T) {
	rate := strategy.Params{Name: strategy.Leaky, RefillPerSec: 1, Period: 5000}
	inBubble(t, func(t *testing.T, b *bubble) {
		l, begin := b.asking().Limiter("p"), time.Now()
		for i := range 3 {
			if ok := l.Allow(t.Context(), "k", 1); !ok || int(time.Since(begin).Seconds()) != i {
				t.Errorf("request %d: %v after %v", i, ok, time.Since(begin))
			}
		}
		short, cancel := context.WithTimeout(t.Context(), time.Second/2)
		defer cancel()
		if l.Allow(short, "k", 1) {
			t.Error("admitted before its turn")
		}
	}, policy.Policy{Name: "p", Strategy: rate.Name, Rate: rate, MaxKeys: 1})
}

// One iteration is one request under three limits, served from leased credits.
func BenchmarkCheckAll(b *testing.B) {
	c := newCluster(b, func() clock.Millis {
		return clock.Millis(time.Now().UnixMilli())
	}, fsm.DefaultSettings(), perWindow("p", 1<<50, time.Hour))
	l := connect(b, quietConfig(), c.exchange).Limiter("p")
	b.ReportAllocs()
	for b.Loop() {
		if v, err := CheckAll(b.Context(), Part{l, "ann", 1}, Part{l, "red", 1}, Part{l, "acme", 1}); !v.Allowed {
			b.Fatal(v, err)
		}
	}
}
