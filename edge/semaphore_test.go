package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// semaphore is a policy with a fixed number of permits.
func semaphore(name string, permits int) policy.Policy {
	c := concurrency.DefaultConfig()
	c.MinLimit, c.InitialLimit, c.MaxLimit = permits, permits, permits
	return policy.Policy{Name: name, Kind: policy.Concurrency, MaxKeys: 9, Concurrency: c}
}

// Acquire imitates the Acquire service of a node. A waiting caller learns of its turn only when
// wait_ms has elapsed.
func (n *node) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	time.Sleep(n.f.delay())
	if lone := n.f.lone.Load(); lone != nil && *lone == req.EdgeId {
		return nil, errDown
	}
	out, err := n.f.Acquire(context.WithoutCancel(ctx), req) // A request takes effect even if its caller has left.
	if err != nil {
		return nil, err
	}
	if out.Token == 0 && out.TtlMs > 0 {
		select {
		case <-time.After(time.Duration(req.WaitMs) * time.Millisecond / 10):
		case <-ctx.Done():
		}
	}
	time.Sleep(n.f.delay())
	return out, nil
}

func (n *node) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	time.Sleep(n.f.releaseDelay())
	return n.f.ReleaseTicket(context.WithoutCancel(ctx), req)
}

// holders tracks the callers that believe that they hold permits.
type holders struct {
	mu  sync.Mutex // guards the rest
	all map[*Permit]bool
}

func (h *holders) count(p *Permit) (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all[p] = true
	for p := range h.all {
		if p.Held() {
			n++
		} else {
			delete(h.all, p)
		}
	}
	return n
}

// Some requests and responses take almost two seconds, and occasionally one edge is disconnected.
// There are never more callers that believe that they hold a permit than there are permits, and
// each caller is eventually served.
func TestPermitsAreNeverTooMany(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, edges = 2, 6
		random := testenv.Rand(0)
		f := newFleet(t, semaphore("few", limit))
		f.delay = func() time.Duration {
			if random.IntN(4) == 0 {
				return randomDuration(random, 1900*time.Millisecond)
			}
			return time.Millisecond
		}
		ctx, stop := context.WithTimeout(t.Context(), 20*time.Minute)
		defer stop()
		h := &holders{all: make(map[*Permit]bool)}
		var work sync.WaitGroup
		for i := range edges {
			cfg := f.config("n1", "n2", "n3")
			cfg.AttemptTimeout, cfg.EdgeID = 2*time.Second, fmt.Sprint("edge-", i)
			e, err := Open(ctx, cfg)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = e.Close() })
			s, err := e.Semaphore("few", SemaphoreOptions{TTL: 4 * time.Second})
			if err != nil {
				t.Fatal(err)
			}
			work.Go(func() {
				turns := 0
				for ctx.Err() == nil {
					p, err := s.Acquire(ctx, "", 1)
					if err != nil {
						continue
					}
					turns++
					for range random.IntN(300) { // This can exceed the TTL, so the permit must be renewed.
						if n := h.count(p); n > limit {
							t.Errorf("%d hold one of %d permits", n, limit)
							stop()
						}
						time.Sleep(50 * time.Millisecond)
					}
					if random.IntN(4) > 0 {
						p.Release()
					} else { // as if the process had died
						p.ticket.cancel(ErrReleased)
					}
				}
				if turns < 10 {
					t.Errorf("one had only %d turns", turns)
				}
			})
		}
		for ctx.Err() == nil {
			time.Sleep(randomDuration(random, 5*time.Second))
			lone := fmt.Sprint("edge-", random.IntN(edges))
			f.lone.Store(&lone)
			time.Sleep(randomDuration(random, 10*time.Second))
			f.lone.Store(nil)
		}
		work.Wait()
	})
}

// If no node responds, a permit is lost at least an eighth of the TTL before another process can
// get it.
func TestPermitIsLostInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, semaphore("lock", 1))
		e, err := Open(t.Context(), f.config("n1", "n2"))
		if err != nil {
			t.Fatal(err)
		}
		defer e.Close()
		s, err := e.Semaphore("lock", SemaphoreOptions{TTL: 8 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		p, err := s.Acquire(t.Context(), "", 1)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute) // it is renewed
		if !p.Held() || p.Context().Err() != nil {
			t.Fatalf("after a minute the permit is lost: %v", context.Cause(p.Context()))
		}
		if other, err := s.TryAcquire(t.Context(), "", 1); other != nil || !errors.Is(err, ErrFull) {
			t.Errorf("a second one got %v, %v", other, err)
		}
		f.lone.Store(&e.cfg.EdgeID)
		from := time.Now()
		<-p.Context().Done()
		if took := time.Since(from); took > 7*time.Second || took < 4*time.Second || p.Held() ||
			!errors.Is(context.Cause(p.Context()), ErrLost) {
			t.Errorf("lost after %v: %v", took, context.Cause(p.Context()))
		}
		f.lone.Store(nil)
		p.Release()
		p.Release() // changes nothing
		again, err := s.Acquire(t.Context(), "", 1)
		if err != nil || again.Token() <= p.Token() {
			t.Fatalf("the next token is %v, %v, after %d", again, err, p.Token())
		}
		e.Close()
		if !errors.Is(context.Cause(again.Context()), ErrClosed) || again.Held() {
			t.Errorf("after Close the permit ended with %v", context.Cause(again.Context()))
		}
		if _, err := s.Acquire(t.Context(), "", 1); !errors.Is(err, ErrClosed) {
			t.Errorf("after Close: %v", err)
		}
	})
}

// openLock opens an edge and returns its semaphore of the policy db.
func (f *fleet) openLock(t *testing.T, edgeID string) *Semaphore {
	t.Helper()
	cfg := f.config("n1", "n2", "n3")
	cfg.EdgeID = edgeID
	s, err := openEdge(t, cfg).Semaphore("db", SemaphoreOptions{})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func mustAcquire(t *testing.T, s *Semaphore) *Permit {
	t.Helper()
	p, err := s.Acquire(t.Context(), "", 1)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// wantFree checks that nobody holds the lock or waits for it.
func wantFree(t *testing.T, s *Semaphore, when string) {
	t.Helper()
	p, err := s.TryAcquire(t.Context(), "", 1)
	if err != nil {
		t.Fatalf("%s: the lock is not free: %v", when, err)
	}
	p.Release()
}

func TestCloseKeepsPermitThatIsInUse(t *testing.T) {
	for _, timeToStop := range []time.Duration{0, 500 * time.Millisecond, 5 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t, semaphore("db", 1))
			closing, other := f.openLock(t, "closing"), f.openLock(t, "other")
			p := mustAcquire(t, closing)
			var work sync.WaitGroup
			defer work.Wait()
			work.Go(func() {
				<-p.Context().Done()
				time.Sleep(timeToStop)
				p.Release()
			})
			start, closeTimeout := time.Now(), closing.edge.cfg.CloseTimeout
			work.Go(func() {
				if err := closing.edge.Close(); err != nil || time.Since(start) > closeTimeout {
					t.Errorf("Close returned %v after %v", err, time.Since(start))
				}
			})
			mustAcquire(t, other).Release()
			switch waited := time.Since(start); {
			case waited < timeToStop:
				t.Errorf("another edge had the lock after %v, and the work stopped after %v", waited, timeToStop)
			case timeToStop < closeTimeout/2 && waited > closeTimeout:
				t.Errorf("the permit was released after %v, and another edge waited for %v", timeToStop, waited)
			}
		})
	}
}

func TestCloseRemovesWaitersFromTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, semaphore("db", 1))
		closing, other := f.openLock(t, "closing"), f.openLock(t, "other")
		held := mustAcquire(t, other)
		failed := make(chan error)
		go func() {
			_, err := closing.Acquire(t.Context(), "", 1)
			failed <- err
		}()
		time.Sleep(100 * time.Millisecond)
		if err := errors.Join(closing.edge.Close(), <-failed); !errors.Is(err, ErrClosed) {
			t.Errorf("Acquire during Close: %v, want ErrClosed", err)
		}
		held.Release()
		wantFree(t, other, "after Close")
	})
}

// The caller stops waiting at each possible moment of an Acquire, and its ReleaseTicket overtakes
// the request in flight.
func TestAbandonedAcquireLeavesLockFree(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 1), func(t *testing.T, w *concurrencyWorld) {
		w.delay = func() time.Duration { return 4 * time.Millisecond }
		w.releaseDelay = func() time.Duration { return 0 }
		lock, other := w.openLock(t, "abandons"), w.openLock(t, "other")
		limiter := w.join(ConcurrencyOptions{Mode: Permits, MaxWaiting: 1})
		attempts := map[string]func(context.Context){
			"Semaphore": func(ctx context.Context) {
				if p, err := lock.Acquire(ctx, "", 1); err == nil {
					p.Release()
				}
			},
			"ConcurrencyLimiter": func(ctx context.Context) {
				if s, err := limiter.Acquire(ctx, 1); err == nil {
					s.Release(OK)
				}
			},
		}
		attempts["ConcurrencyLimiter"](w.ctx) // The concurrency limiter learns the policy.
		for name, attempt := range attempts {
			for after := time.Duration(0); after < 30*time.Millisecond; after += 1500 * time.Microsecond {
				for _, how := range []string{"deadline", "cancel", "deadline in the queue"} {
					var held *Permit
					if how == "deadline in the queue" {
						held = mustAcquire(t, other)
					}
					ctx, cancel := context.WithTimeout(w.ctx, after)
					if how == "cancel" {
						cancel()
						ctx, cancel = context.WithCancel(w.ctx)
						time.AfterFunc(after, cancel)
					}
					attempt(ctx)
					cancel()
					time.Sleep(20 * time.Millisecond)
					if held != nil {
						held.Release()
					}
					wantFree(t, other, fmt.Sprintf("%s, %s after %v", name, how, after))
				}
			}
		}
	})
}

// The first request of a TryAcquire is delayed for longer than AttemptTimeout, and the second one is refused.
func TestRefusedTryAcquireLeavesLockFree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, semaphore("db", 1))
		var delayNext atomic.Bool
		f.delay = func() time.Duration {
			if delayNext.Swap(false) {
				return 2 * time.Second
			}
			return time.Millisecond
		}
		lock, other := f.openLock(t, "tries"), f.openLock(t, "other")
		held := mustAcquire(t, other)
		delayNext.Store(true)
		if p, err := lock.TryAcquire(t.Context(), "", 1); p != nil || !errors.Is(err, ErrFull) {
			t.Fatalf("TryAcquire = %v, %v; want ErrFull", p, err)
		}
		held.Release()
		time.Sleep(2 * time.Second)
		wantFree(t, other, "after the delayed request has arrived")
	})
}

// After a pause of the process, Held is false before the goroutine that renews the permit has run.
func TestPermitAfterAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused atomic.Int64
		cfg := newFleet(t, semaphore("lock", 1)).config("n1")
		read := cfg.Monotonic
		cfg.Monotonic = func() clock.Nanos { return read() + clock.Nanos(paused.Load()) }
		e, err := Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Close()
		s, err := e.Semaphore("lock", SemaphoreOptions{TTL: 8 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		p, err := s.Acquire(t.Context(), "", 1)
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		wasHeld := p.Held()
		paused.Store(int64(8 * time.Second))
		if !wasHeld || p.Held() {
			t.Error("want the permit held before the pause, and not after it")
		}
	})
}
