package edge

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// refilling returns the policy p with the given settings, in the flow style of a policy file.
func refilling(t *testing.T, settings string) policy.Policy {
	t.Helper()
	f, err := policy.Parse("test", fmt.Appendf(nil, "version: 2\npolicies:\n  p: {%s}", settings))
	if err != nil {
		t.Fatal(err)
	}
	return f.Policies[0]
}

const (
	gcraPerSecond = "strategy: gcra, limit: 1000, period: 1s, burst: 1000"
	// Nothing refills under gcraPerYear while a test runs.
	gcraPerYear = "strategy: gcra, limit: 20000, period: 365d, burst: 20000"
)

// steady makes a request for the key k every interval for the given time, and counts the admissions by source.
func (b *bubble) steady(l *Limiter, interval, span time.Duration) (local, strict int) {
	b.t.Helper()
	for end := time.Now().Add(span); time.Now().Before(end); time.Sleep(interval) {
		switch d := b.check(l, "k", 1); {
		case !d.Allowed:
			b.t.Fatalf("a request within the limit was denied: %+v", d)
		case d.Source == FromCredits:
			local++
		default:
			strict++
		}
	}
	return local, strict
}

// drain returns how many requests for the key k are admitted before the first denial.
func (b *bubble) drain(l *Limiter) (admitted int) {
	for b.check(l, "k", 1).Allowed {
		admitted++
	}
	return admitted
}

// A busy key is decided locally for longer than a term would last without renewals. That works only if the
// edge reports, because the demand is several times the burst.
func TestStrategiesThatRefillAreLeased(t *testing.T) {
	for _, settings := range []string{
		gcraPerSecond, "strategy: tokenBucket, burst: 1000, limit: 1000, period: 1s",
		"strategy: slidingWindow, limit: 1000, period: 1s", "strategy: slidingWindowLog, limit: 1000, period: 1s",
	} {
		t.Run(settings, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.edge().Limiter("p")
				if local, strict := b.steady(l, 4*time.Millisecond, 12*time.Second); strict < minEarnedRequests || strict > local/50 {
					t.Errorf("%d local and %d strict admissions", local, strict)
				}
				d := b.check(l, "k", 1)
				if d.Source != FromCredits || d.Limit != 1000 || d.Remaining < 700 || d.Remaining >= 1000 || d.Window != 0 ||
					d.Held > 520 || d.ResetAfter <= 0 || d.ResetAfter > 1100*time.Millisecond ||
					(time.Until(d.ResetAt)-d.ResetAfter).Abs() > 5*time.Millisecond {
					t.Errorf("at %v: %+v", time.Now(), d)
				}
			}, refilling(t, settings))
		})
	}
}

func TestSlowKeysAndSmallBurstsStayStrict(t *testing.T) {
	const smallBurst = "strategy: gcra, limit: 1000, period: 1s, burst: 100"
	for _, tt := range []struct {
		name, settings string
		interval       time.Duration
		batch          int64
	}{
		{"a slow key", gcraPerSecond, 400 * time.Millisecond, 0},
		{"a small burst", smallBurst, 40 * time.Millisecond, 0},
		{"a small burst with a batch", smallBurst, 40 * time.Millisecond, 10},
		{"leasing: never", gcraPerSecond + ", leasing: never", 40 * time.Millisecond, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.edge().Limiter("p")
				if tt.batch > 0 {
					b.batched(l.edge, Batch{Size: tt.batch})
				}
				if local, _ := b.steady(l, tt.interval, 10*time.Second); local > 0 {
					t.Errorf("%d local admissions", local)
				}
			}, refilling(t, tt.settings))
		})
	}
}

// Only credits that an edge has neither spent nor returned are lost, and only if it crashes.
func TestUnspentCreditsAreReturnedBeforeTheyAreCharged(t *testing.T) {
	for name, stop := range map[string]func(*bubble, *Limiter) (spent int){
		"idle":  func(*bubble, *Limiter) int { return 0 },
		"close": func(_ *bubble, l *Limiter) int { _ = l.edge.Close(); return 0 },
		"batch": func(b *bubble, l *Limiter) int { b.batched(l.edge, Batch{Size: 50}); return 0 },
		"TryAllow": func(b *bubble, l *Limiter) int {
			if ok, _ := l.TryAllow("k", 1); !ok {
				b.t.Error("TryAllow found no credits")
			}
			return 1
		},
		"crash": func(b *bubble, l *Limiter) int {
			defer l.edge.Abandon()
			return 1 + int(b.check(l, "k", 1).Held)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				all := b.limiters(2, func(c *Config) { c.IdleAfter = time.Minute })
				b.earn(all[0], "k", 100)
				if held := all[0].key("k").held(all[0].edge.now()); held < 2 || held > 100 {
					t.Fatalf("the key holds %d credits after 100 requests", held)
				}
				spent := 100 + stop(b, all[0])
				time.Sleep(5 * time.Minute)
				if rest := b.drain(all[1]); spent+rest != 20_000 {
					t.Errorf("%d were spent or lost, and %d were left", spent, rest)
				}
			}, refilling(t, gcraPerYear))
		})
	}
}

func TestSpentCreditsAreReportedInTime(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		all := b.limiters(2)
		b.earn(all[0], "k", 100)
		for i := range 5 {
			time.Sleep(time.Duration(i) * 130 * time.Millisecond)
			if d := b.check(all[0], "k", 1); d.Source != FromCredits {
				t.Fatalf("%+v", d)
			}
			k := all[0].key("k")
			time.Sleep(125*time.Millisecond + 2*b.rtt) // an eighth of the refill time
			k.edge.mu.Lock()
			if h := k.lease.Load().Holding(); h.HasUnreported(k.acked) {
				t.Errorf("request %d: the totals are %+v, and the cluster knows %+v", i, h, k.acked)
			}
			k.edge.mu.Unlock()
		}
	}, refilling(t, gcraPerSecond))
}

// G8: the whole burst is admitted although demand moves between edges, also in a stack with a window.
func TestBurstIsRecalled(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		all, local := b.limiters(4), 0
		for i := range 20_010 {
			l := all[i/150%len(all)]
			d, err := CheckAll(t.Context(), Part{Limiter: l, Key: "k"}, Part{Limiter: l.edge.Limiter("window"), Key: "k"})
			if err != nil || d.Allowed != (i < 20_000) || !d.Allowed && d.Reason != ReasonLimit {
				t.Fatalf("request %d: %+v, %v", i+1, d, err)
			}
			if d.Source == FromCredits {
				local++
			}
			time.Sleep(time.Millisecond)
		}
		if local < 10_000 {
			t.Errorf("%d local admissions", local)
		}
	}, refilling(t, gcraPerYear), perWindow("window", 100_000, time.Hour))
}

// G6: an edge spends its credits while the cluster does not respond.
func TestRefillingKeyOutlastsAFailover(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		b.steady(l, 20*time.Millisecond, 12*time.Second)
		release := b.block()
		_, during := b.steady(l, 20*time.Millisecond, time.Duration(failoverTime))
		release()
		if _, after := b.steady(l, 20*time.Millisecond, 6*time.Second); during+after > 0 {
			t.Errorf("%d strict checks during the failover, and %d after it", during, after)
		}
	}, refilling(t, "strategy: gcra, limit: 6000, period: 1m, burst: 6000"))
}

// TryAllow gets most of the rate under overload, and serves a key whose requests are further apart than a TTL.
func TestTryAllowFollowsTheRefill(t *testing.T) {
	for _, tt := range []struct {
		settings              string
		interval              time.Duration
		requests, least, most int
	}{
		{"strategy: gcra, limit: 100, period: 1s, burst: 20", 2 * time.Millisecond, 2500, 450, 520},
		{"strategy: gcra, limit: 60, period: 1m, burst: 60", 20 * time.Second, 10, 5, 10},
	} {
		inBubble(t, func(t *testing.T, b *bubble) {
			l, admitted := b.edge().Limiter("p"), 0
			for range tt.requests {
				if ok, _ := l.TryAllow("k", 1); ok {
					admitted++
				}
				time.Sleep(tt.interval)
			}
			if admitted < tt.least || admitted > tt.most {
				t.Errorf("%s: %d admitted, want %d to %d", tt.settings, admitted, tt.least, tt.most)
			}
		}, refilling(t, tt.settings))
	}
}

func TestStrategyChangesUnderALease(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for _, p := range []policy.Policy{refilling(t, gcraPerSecond), perWindow("p", 100_000, time.Hour), refilling(t, gcraPerSecond)} {
			b.apply(t, fsm.Policies{Put: []policy.Policy{p}})
			b.steady(l, 10*time.Millisecond, 40*time.Second)
			if local, strict := b.steady(l, 10*time.Millisecond, time.Second); strict > 0 {
				t.Errorf("%s: %d local and %d strict admissions", p.Strategy, local, strict)
			}
		}
	}, refilling(t, gcraPerSecond))
}
