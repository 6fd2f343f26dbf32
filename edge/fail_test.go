package edge

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// TestFailPolicy checks that the fail policy decides only if the key has no credits and the cluster
// is unreachable.
func TestFailPolicy(t *testing.T) {
	for _, fail := range []Fail{FailClosed, FailOpen} {
		t.Run(fail.String(), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				e := b.edge(func(c *Config) { c.Fail = fail })
				l := e.Limiter("p")
				if ok, _ := l.TryAllow("fresh", 1); ok {
					t.Error("no credits yet, and the cluster is reachable: TryAllow(fresh) = true")
				}
				b.spendLeased(l, "held", 1)
				b.spendLeased(l, "spent", 100)
				if d := b.check(l, "spent", 1); d.Allowed {
					t.Fatalf("spent key: %+v", d)
				}
				b.SetFailure(errDown)
				start := time.Now()
				d, err := l.Check(t.Context(), "new", 1)
				if took := time.Since(start); !errors.Is(err, ErrUnavailable) || d.Allowed != (fail == FailOpen) || d.Source != FromFail ||
					took < e.cfg.UnavailableAfter || took > 2*e.cfg.UnavailableAfter {
					t.Errorf("Check = %+v, %v after %v", d, err, took)
				}
				if d.Reason != ReasonUnavailable || !d.Allowed && d.RetryAfter != time.Second {
					t.Errorf("Check = %+v, want the reason UNAVAILABLE and a short wait", d)
				}
				time.Sleep(time.Second)
				start = time.Now()
				if d, err := l.Check(t.Context(), "new", 1); !errors.Is(err, ErrUnavailable) || d.Allowed != (fail == FailOpen) ||
					time.Since(start) != 0 {
					t.Errorf("while unreachable: %+v, %v after %v, want no waiting", d, err, time.Since(start))
				}
				if got := testenv.Value(l.TryAllow("new", 1)); got != (fail == FailOpen) {
					t.Errorf("while unreachable: TryAllow = %v", got)
				}
				if d := b.check(l, "held", 1); !d.Allowed || d.Source != FromCredits {
					t.Errorf("while unreachable, with credits: %+v", d)
				}
				if d := b.check(l, "spent", 1); d.Allowed || d.Source != FromRefusal {
					t.Errorf("while unreachable, a budget that is known to be spent: %+v", d)
				}
				if ok, _ := l.TryAllow("spent", 1); ok {
					t.Error("while unreachable, TryAllow of a budget that is known to be spent")
				}
				if !e.Stats().Unreachable {
					t.Error("Stats().Unreachable = false")
				}
				b.SetFailure(nil)
				time.Sleep(2 * time.Second)
				synctest.Wait()
				if d := b.check(l, "new", 1); !d.Allowed || d.Source == FromFail || e.Stats().Unreachable {
					t.Errorf("after the outage: %+v", d)
				}
				s := policyStats(e, "p")
				if open, closed := s.FailedOpen, s.FailedClosed; open+closed != 3 || (open == 0) != (fail == FailClosed) {
					t.Errorf("counted %d open and %d closed, want 3 of the policy in force", open, closed)
				}
			}, perWindow("p", 100, time.Minute))
		})
	}
}

// TestFailPolicyWaitsOutAnElection checks that requests wait through an outage that is shorter than
// UnavailableAfter.
func TestFailPolicyWaitsOutAnElection(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge(func(c *Config) { c.Fail = FailOpen }).Limiter("p")
		b.SetFailure(errDown)
		time.AfterFunc(600*time.Millisecond, func() { b.SetFailure(nil) })
		if d := b.check(l, "k", 1); !d.Allowed || d.Source != FromExchange {
			t.Errorf("Check across an election: %+v", d)
		}
	}, perWindow("p", 100, time.Minute))
}

// TestShadow checks that shadow mode makes and counts decisions, and admits every request.
func TestShadow(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge(func(c *Config) { c.Shadow = true })
		l := e.Limiter("p")
		if d := b.check(l, "k", 3); !d.Allowed || d.Shadow {
			t.Errorf("within the limit: %+v", d)
		}
		if d := b.check(l, "k", 1); !d.Allowed || !d.Shadow || d.RetryAfter == 0 {
			t.Errorf("over the limit: %+v", d)
		}
		if ok, _ := l.TryAllow("k", 1); !ok {
			t.Error("over the limit: Allow = false")
		}
		if d, err := e.Limiter("unknown").Check(t.Context(), "k", 1); !errors.Is(err, ErrUnknownPolicy) || !d.Allowed || !d.Shadow {
			t.Errorf("under an unknown policy: %+v, %v", d, err)
		}
		if s := policyStats(e, "p"); s.Spent != 3 || s.Denied != 2 || s.Shadowed != 2 {
			t.Errorf("%+v, want 3 spent, 2 denied and shadowed", s)
		}
	}, perWindow("p", 3, time.Minute))
}

// TestCheckNoticesEndOfOutage checks that an edge notices the end of an outage even if its
// callers only use Check, which neither waits nor records misses while the cluster is unreachable.
func TestCheckNoticesEndOfOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.SetFailure(errDown)
		for range 3 {
			if d, err := l.Check(t.Context(), "k", 1); !errors.Is(err, ErrUnavailable) || d.Allowed {
				t.Fatalf("while unreachable: %+v, %v", d, err)
			}
		}
		time.Sleep(time.Minute)
		b.SetFailure(nil)
		time.Sleep(2 * time.Second)
		if d := b.check(l, "k", 1); !d.Allowed || e.Stats().Unreachable {
			t.Errorf("after the outage: %+v, unreachable: %v", d, e.Stats().Unreachable)
		}
	}, perWindow("p", 100, time.Hour))
}

func TestTryAllowFailsWithoutLeases(t *testing.T) {
	journaled := policy.Policy{
		Name: "p", Strategy: policy.FixedWindow, Limit: 1000, Cadence: escrow.Cadence{Kind: escrow.CalendarMonth},
		MaxKeys: 10, Journal: true,
	}
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge(func(c *Config) { c.Fail = FailOpen })
		expect := func(when string, l *Limiter, want error) {
			t.Helper()
			if ok, err := l.TryAllow("k", 1); ok || !errors.Is(err, want) {
				t.Errorf("%s: TryAllow = %v, %v, want the error %v", when, ok, err, want)
			}
		}
		expect("before the first response", e.Limiter("p"), nil)
		expect("before the first response", e.Limiter("misspelt"), nil)
		b.settle()
		expect("under a journal", e.Limiter("p"), ErrUnsupported)
		expect("under an unknown policy", e.Limiter("misspelt"), ErrUnknownPolicy)
		expect("with NoLeases", b.edge(func(c *Config) { c.NoLeases = true }).Limiter("p"), ErrUnsupported)
		b.SetFailure(errDown)
		if !e.Limiter("p").Allow(t.Context(), "k", 1) {
			t.Error("Allow does not fail open")
		}
		expect("in an outage", e.Limiter("p"), ErrUnsupported)
	}, journaled)
}
