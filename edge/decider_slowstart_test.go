package edge

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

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
