package edge

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"
)

// deadlineLimit is the limit of every policy of inDeadlineBubble.
const deadlineLimit = 5

// A verb makes one request with a cost of 1, and reports whether the request was admitted.
type verb func(ctx context.Context) bool

// deadlineVerbs has every way in which an edge admits a request. strict marks the verbs that make strict checks.
var deadlineVerbs = []struct {
	name   string
	strict bool
	open   func(t *testing.T, e *Edge) verb
}{
	{"Allow, fixed window", true, allowVerb("window")},
	{"Allow, strict", true, allowVerb("smooth")},
	{"Meter.Check", true, meterVerb(0)},
	{"Meter.Check from blocks", true, meterVerb(1)},
	{"CheckAll", true, func(_ *testing.T, e *Edge) verb {
		return func(ctx context.Context) bool {
			d, _ := CheckAll(ctx,
				Part{Limiter: e.Limiter("window"), Key: "k", Cost: 1}, Part{Limiter: e.Limiter("smooth"), Key: "k", Cost: 1})
			return d.Allowed
		}
	}},
	{"Admit, rate", true, func(_ *testing.T, e *Edge) verb { return admitVerb(Axes{Rate: e.Limiter("smooth")}) }},
	{"Admit, concurrency", false, func(t *testing.T, e *Edge) verb {
		g, err := e.ConcurrencyLimiter("slots", ConcurrencyOptions{Mode: Shares})
		if err != nil {
			t.Fatal(err)
		}
		return admitVerb(Axes{Concurrency: g})
	}},
}

func allowVerb(name string) func(*testing.T, *Edge) verb {
	return func(_ *testing.T, e *Edge) verb {
		return func(ctx context.Context) bool { return e.Limiter(name).Allow(ctx, "k", 1) }
	}
}

func meterVerb(block int64) func(*testing.T, *Edge) verb {
	return func(t *testing.T, e *Edge) verb {
		m := e.Meter("tokens")
		if block > 0 {
			if err := m.SetBatch(Batch{Size: block}); err != nil {
				t.Fatal(err)
			}
		}
		return func(ctx context.Context) bool {
			d, _ := m.Check(ctx, "k", 1)
			return d.Allowed
		}
	}
}

// admitVerb never releases its slots, so that a concurrency limit counts like a budget.
func admitVerb(x Axes) verb {
	return func(ctx context.Context) bool {
		a, _ := x.Admit(ctx, Request{Key: "k"})
		return a.Allowed
	}
}

// inDeadlineBubble runs f with an edge that fails open. Calls to a node hang while the bubble is blocked, and end with their context.
func inDeadlineBubble(t *testing.T, f func(t *testing.T, b *bubble, e *Edge)) {
	inBubble(t, func(t *testing.T, b *bubble) {
		f(t, b, b.edge(failOpen))
	}, perWindow("window", deadlineLimit, time.Hour), smooth("smooth", deadlineLimit, time.Hour),
		metering("tokens", deadlineLimit, time.Hour), semaphore("slots", deadlineLimit))
}

// admitted makes n requests, one in each interval, and counts the admissions. The context of each request ends after timeout: by
// its deadline, or by a cancellation if cancels is true.
func (v verb) admitted(n int, interval, timeout time.Duration, cancels bool) (count int) {
	for range n {
		next := time.Now().Add(interval)
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		if cancels {
			cancel()
			ctx, cancel = context.WithCancel(context.Background())
			time.AfterFunc(timeout, cancel)
		}
		if v(ctx) {
			count++
		}
		cancel()
		time.Sleep(time.Until(next))
	}
	return count
}

// TestCallerCannotTriggerFailOpen: on a healthy cluster, callers that stop waiting before a response can arrive stay within the limit.
func TestCallerCannotTriggerFailOpen(t *testing.T) {
	for _, v := range deadlineVerbs {
		for _, timeout := range []time.Duration{0, 100 * time.Microsecond, 1500 * time.Microsecond} {
			for _, cancels := range []bool{false, true} {
				t.Run(fmt.Sprint(v.name, "/", timeout, "/cancels=", cancels), func(t *testing.T) {
					inDeadlineBubble(t, func(t *testing.T, _ *bubble, e *Edge) {
						got := v.open(t, e).admitted(100, 30*time.Millisecond, timeout, cancels)
						if stats := e.Stats(); got > deadlineLimit || stats.Unreachable {
							t.Errorf("admitted %d under a limit of %d, unreachable: %v", got, deadlineLimit, stats.Unreachable)
						}
					})
				})
			}
		}
	}
}

// TestFailOpenWithShortDeadlines: the edge detects an outage although no caller waits for as long as Config.UnavailableAfter.
func TestFailOpenWithShortDeadlines(t *testing.T) {
	const interval, timeout = 100 * time.Millisecond, 50 * time.Millisecond
	for _, v := range deadlineVerbs {
		for _, outage := range []string{"refused", "silent", "only calls fail"} {
			for _, cancels := range []bool{false, true} {
				if outage == "only calls fail" && !v.strict {
					continue
				}
				t.Run(fmt.Sprint(v.name, "/", outage, "/cancels=", cancels), func(t *testing.T) {
					inDeadlineBubble(t, func(t *testing.T, b *bubble, e *Edge) {
						request := v.open(t, e)
						var restore func()
						switch outage {
						case "refused":
							b.SetFailure(errDown)
							restore = func() { b.SetFailure(nil) }
						case "silent":
							restore = b.block()
						default: // A region whose parent fails every call still responds to exchanges.
							serveBatches(e, failBatches(errDown))
							restore = func() { serveBatches(e, b.decide) }
						}
						if got := request.admitted(24, interval, timeout, cancels); got != 0 {
							t.Errorf("admitted %d requests before Config.UnavailableAfter had elapsed, want 0", got)
						}
						request.admitted(11, interval, timeout, cancels)
						if got := request.admitted(30, interval, timeout, cancels); got != 30 {
							t.Errorf("admitted %d of 30 requests during the outage", got)
						}
						restore()
						time.Sleep(2 * time.Second)
						if got := request.admitted(30, interval, timeout, cancels); got > deadlineLimit {
							t.Errorf("admitted %d requests after the outage, under a limit of %d", got, deadlineLimit)
						}
					})
				})
			}
		}
	}
}

// TestDeadlineIsNotAnOutage: the error is that of the context, and the fail policy counts nothing.
func TestDeadlineIsNotAnOutage(t *testing.T) {
	inDeadlineBubble(t, func(t *testing.T, _ *bubble, e *Edge) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Microsecond)
		defer cancel()
		d, err := e.Limiter("window").Check(ctx, "k", 1)
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrUnavailable) || d.Allowed || d.Source != NoSource {
			t.Errorf("Check = %+v, %v, want a denial with the error of the context", d, err)
		}
		if s := policyStats(e, "window"); s.FailedOpen+s.FailedClosed != 0 {
			t.Errorf("%+v, want no decision by the fail policy", s)
		}
	})
}
