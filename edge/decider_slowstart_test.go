package edge

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// The backlog of a brief overload reaches the cluster gradually, while further checks arrive. Each check is admitted and
// charged once.
func TestSlowStartWorksOffBacklog(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		const backlog, callers, roundTrip = 5000, 5400, 40 * time.Millisecond
		e, l := b.warm(func(c *Config) { c.NoLeases = true })
		start := time.Now()
		var sent, decided, admitted atomic.Int64
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if time.Since(start) < shedHint {
				return shed(req, errShed), nil
			}
			if n, done := sent.Add(int64(len(req.Items))), decided.Load(); n > initialWindow+2*done {
				t.Errorf("the edge has sent %d items when %d were decided", n, done)
			}
			time.Sleep(roundTrip)
			decided.Add(int64(len(req.Items)))
			return b.decide(ctx, req)
		})
		var work sync.WaitGroup
		for i := range callers {
			work.Go(func() {
				if l.Allow(t.Context(), "k", 1) {
					admitted.Add(1)
				}
			})
			if i == 0 || i > backlog {
				time.Sleep(10 * time.Millisecond)
			}
		}
		work.Wait()
		if charged := b.charged("p", "k"); admitted.Load() != callers || charged != callers {
			t.Errorf("%d checks were admitted and %d charged, want %d", admitted.Load(), charged, callers)
		}
	}, smooth("p", 100_000, year))
}

// Brief overloads do not add up to a lasting one, so an edge with little traffic outwaits each of them.
func TestBriefOverloadsFailNoCheck(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm(func(c *Config) { c.NoLeases, c.AttemptTimeout = true, shedHint/2 })
		start := time.Now()
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if time.Since(start)%(2*time.Second) < shedHint {
				return shed(req, errShed), nil
			}
			return b.decide(ctx, req)
		})
		var work sync.WaitGroup
		for range 200 {
			work.Go(func() {
				if _, err := l.Check(t.Context(), "k", 1); err != nil {
					t.Errorf("after %v: %v", time.Since(start), err)
				}
			})
			time.Sleep(50 * time.Millisecond)
		}
		work.Wait()
	}, smooth("p", 1000, year))
}

// In a lasting overload, the cluster's capacity goes to callers that still wait, and the others learn of the overload
// before their deadlines.
func TestLastingOverloadWastesFewDecisions(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		const capacity = 50 // items in progress
		e, l := b.warm(func(c *Config) { c.NoLeases = true })
		var inProgress atomic.Int64
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			items := int64(len(req.Items))
			defer inProgress.Add(-items)
			if inProgress.Add(items) > capacity {
				return shed(req, errShed), nil
			}
			time.Sleep(200 * time.Millisecond)
			return b.decide(ctx, req)
		})
		var work sync.WaitGroup
		var admitted, uninformed atomic.Int64
		for start := time.Now(); time.Since(start) < 10*time.Second; time.Sleep(time.Millisecond) {
			isLate := time.Since(start) > 6*time.Second
			work.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
				defer cancel()
				if d, err := l.Check(ctx, "k", 1); d.Allowed {
					admitted.Add(1)
				} else if isLate && !errors.Is(err, ErrOverloaded) {
					uninformed.Add(1)
				}
			})
		}
		work.Wait()
		// Retries go before new batches, so a few of them may be decided just after their callers have left.
		if n, charged := admitted.Load(), b.charged("p", "k"); n < 10*capacity || charged < n || charged > n+2*capacity {
			t.Errorf("%d checks were admitted and %d charged, want nearly equal numbers of at least %d", n, charged, 10*capacity)
		}
		if n := uninformed.Load(); n > 0 {
			t.Errorf("%d late callers got another error than ErrOverloaded", n)
		}
	}, smooth("p", 100_000, year))
}

// Close waits for the end of a pause to report the tokens that FailOpen has admitted in a lasting overload.
func TestCloseReportsMeteredTokensAfterLastingOverload(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.NoLeases, c.Fail, c.AttemptTimeout = true, FailOpen, shedHint/4 })
		b.take(m, "warm", 1)
		start := time.Now()
		var recovered atomic.Bool
		serveBatches(m.edge, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if recovered.Load() {
				return b.decide(ctx, req)
			}
			recovered.Store(time.Since(start) > 5*time.Second)
			return shed(req, errShed), nil
		})
		var admitted int64
		for !recovered.Load() {
			time.Sleep(10 * time.Millisecond)
			if d, _ := m.Check(t.Context(), "k", 1); d.Allowed {
				admitted++
			}
		}
		err := m.edge.Close()
		if counted := b.served("k"); err != nil || counted != admitted {
			t.Errorf("Close = %v with %d tokens counted, want %d", err, counted, admitted)
		}
	}, metering("p", 100_000, time.Hour))
}

// checkAtOnce makes n concurrent checks of the key "k", and returns how many were admitted. The first check has a head start,
// so that it can begin a pause.
func checkAtOnce(ctx context.Context, l *Limiter, n int) int64 {
	var work sync.WaitGroup
	var admitted atomic.Int64
	for i := range n {
		work.Go(func() {
			if l.Allow(ctx, "k", 1) {
				admitted.Add(1)
			}
		})
		if i == 0 {
			time.Sleep(10 * time.Millisecond)
		}
	}
	work.Wait()
	return admitted.Load()
}

// A leader fails during a slow start, after it has decided some batches. Its successor gets only the initial window, and each
// check is charged once.
func TestFailoverResetsCongestionWindow(t *testing.T) {
	for name, responds := range map[string]bool{"the node is silent": false, "the node reports the failure": true} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				const callers, roundTrip = 2000, 60 * time.Millisecond
				e, l := b.warm(func(c *Config) { c.NoLeases, c.UnavailableAfter = true, time.Minute })
				failsAt := time.Now().Add(time.Second)
				electedAt := failsAt.Add(5 * roundTrip)
				var hasShed, hasResponded atomic.Bool
				var firstFlight atomic.Int64
				serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
					sentAt := time.Now()
					if !hasShed.Swap(true) {
						return shed(req, errShed), nil
					}
					if sentAt.After(electedAt) && !hasResponded.Load() {
						firstFlight.Add(int64(len(req.Items)))
						defer hasResponded.Store(true)
					}
					time.Sleep(roundTrip)
					res, err := b.decide(ctx, req)
					if sentAt.Before(failsAt) || sentAt.After(electedAt) {
						return res, err
					}
					if !responds {
						<-ctx.Done()
					}
					return shed(req, status.Error(codes.Unavailable, "the leader is gone")), nil
				})
				admitted := checkAtOnce(t.Context(), l, callers)
				if charged := b.charged("p", "k"); admitted != callers || charged != callers {
					t.Errorf("%d checks were admitted and %d charged, want %d", admitted, charged, callers)
				}
				if n := firstFlight.Load(); n == 0 || n > initialWindow {
					t.Errorf("the new leader got %d items before it responded, want 1 to %d", n, initialWindow)
				}
			}, smooth("p", 100_000, year))
		})
	}
}

// An overload in which all callers gave up has no effect on a burst that comes much later.
func TestSlowStartEndsWhileIdle(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm(func(c *Config) { c.NoLeases = true })
		start := time.Now()
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if time.Since(start) < time.Minute {
				return shed(req, errShed), nil
			}
			time.Sleep(200 * time.Millisecond)
			return b.decide(ctx, req)
		})
		for time.Since(start) < 10*time.Second {
			checkAtOnce(t.Context(), l, 1)
		}
		time.Sleep(time.Minute)
		if admitted := checkAtOnce(t.Context(), l, 1000); admitted != 1000 {
			t.Errorf("%d of 1000 checks were admitted", admitted)
		}
	}, smooth("p", 100_000, year))
}

// slowStarting returns a decider without timers or connections that has just begun a slow start. Its open batches have the
// given numbers of waiting callers, and the first batch is in flight.
func slowStarting(t *testing.T, sizes ...int) *decider {
	d := newDecider(&Edge{cfg: DefaultConfig()}, new(funcNodes))
	d.slowStart, d.stream, d.timerAt = new(slowStart), &decideStream{address: "node"}, 0
	for _, size := range sizes {
		b := &itemBatch{header: new(tkcoordv1.BatchHeader)}
		for range size {
			it := new(item)
			it.charge.Parts = []*tkcoordv1.ChargePart{{}}
			it.startWaiting(t.Context(), 0)
			b.add(it)
		}
		d.open = append(d.open, b)
	}
	d.open[0].stream = d.stream
	return d
}

// Small batches must not fill each gap in the window, or a large retry would never be sent.
func TestLargeRetryIsNotOvertaken(t *testing.T) {
	d := slowStarting(t, 1, maxBatchDecisions, 1, 1)
	d.open, d.unsent = d.open[:3], d.open[3:]
	d.schedule(maxBatchDelay)
	if n := len(d.stream.outbox); n > 0 {
		t.Errorf("%d batches were sent while the large retry waited for room", n)
	}
}

// An edge whose exchanges are shed treats the cluster as unreachable, but must still hold its backlog back.
func TestOnlyAnOutageEndsSlowStart(t *testing.T) {
	for cause, wantSent := range map[error]int{errShed: 0, errLost: 1} {
		d := slowStarting(t, initialWindow, initialWindow)
		d.edge.unreachableErr.Store(new(unavailableError(cause)))
		d.edge.unreachable.Store(true)
		d.schedule(0)
		if sent := len(d.stream.outbox); sent != wantSent {
			t.Errorf("after %v, %d batches were sent beyond the window, want %d", cause, sent, wantSent)
		}
	}
}
