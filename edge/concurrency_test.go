package edge

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// With default options, Acquire admits every request up to the limit, including the first, and
// rejects the next one immediately.
func TestConcurrencyLimiterAdmitsTheLimit(t *testing.T) {
	for _, limit := range []int{1, 3, 4, 50} {
		inConcurrencyWorld(t, semaphore("db", limit), func(t *testing.T, w *concurrencyWorld) {
			l := w.join(ConcurrencyOptions{})
			for range limit {
				w.must(l, 1)
			}
			time.Sleep(3 * time.Second)
			from := time.Now()
			if _, err := l.Acquire(w.ctx, 1); !errors.Is(err, ErrFull) || time.Since(from) > 2*oneWay {
				t.Errorf("one more than %d: %v after %v", limit, err, time.Since(from))
			}
			if s := l.Stats(); s.InUse != int64(limit) || s.Refused != 1 || s.Limit != int64(limit) {
				t.Errorf("limit %d: %+v", limit, s)
			}
		})
	}
}

// Single requests go to one process after another. None is rejected just because another process
// holds an idle share.
func TestIdleSharesRefuseNothing(t *testing.T) {
	for _, limit := range []int{1, 2, 5, 8, 40} {
		inConcurrencyWorld(t, semaphore("db", limit), func(t *testing.T, w *concurrencyWorld) {
			var o ConcurrencyOptions
			all := []*limitedProcess{w.join(o), w.join(o), w.join(o), w.join(o)}
			last := uint64(0)
			for i := range 40 {
				s := w.must(all[i%len(all)], 1)
				if limit == 1 && s.Token() <= last {
					t.Errorf("token %d comes after %d", s.Token(), last)
				}
				last = s.Token()
				time.Sleep(50 * time.Millisecond)
				s.Release(OK)
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
}

func TestSecondConcurrencyLimiterIsTheFirst(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(longQueue)
		if again, err := l.edge.ConcurrencyLimiter("db", longQueue); again != l.ConcurrencyLimiter || err != nil {
			t.Errorf("with the same options: %p, %v; want %p", again, err, l.ConcurrencyLimiter)
		}
		if _, err := l.edge.ConcurrencyLimiter("db", ConcurrencyOptions{}); !errors.Is(err, ErrInvalid) {
			t.Errorf("with other options: %v", err)
		}
	})
}

func TestReleaseCountsOnce(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{})
		old := w.must(l, 2)
		old.Release(OK)
		// The first of these may reuse the cell of the released slot.
		kept, many := w.must(l, 3), w.must(l, 1)
		old.Release(OK)
		Slot{}.Release(OK)
		var all sync.WaitGroup
		for range 8 {
			all.Go(func() { many.Release(Dropped) })
		}
		all.Wait()
		if n := l.Stats().InUse; n != 3 {
			t.Errorf("%d are in use, want 3", n)
		}
		kept.Release(OK)
		if n := l.Stats().InUse; n != 0 {
			t.Errorf("%d are in use at the end", n)
		}
	})
}

// Callers are served in order, a large request is not overtaken, and a caller that gives up
// unblocks the next one.
func TestConcurrencyLimiterWaitQueue(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 4), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{MaxWaiting: 3, MaxWait: 10 * time.Second})
		w.must(l, 1)
		held := w.must(l, 2)
		order := make(chan int64, 3)
		for _, n := range []int64{4, 3, 2} {
			w.work.Go(func() {
				s, err := l.Acquire(w.ctx, n)
				if errors.Is(err, ErrFull) {
					return
				}
				order <- n
				s.Release(OK)
			})
			time.Sleep(time.Second)
		}
		if _, ok := l.TryAcquire(1); ok {
			t.Error("TryAcquire overtook those who wait")
		}
		if _, err := l.Acquire(w.ctx, 1); !errors.Is(err, ErrFull) {
			t.Errorf("beyond MaxWaiting: %v", err)
		}
		held.Release(OK)
		synctest.Wait()
		if len(order) > 0 {
			t.Error("the large one was overtaken")
		}
		if got := []int64{<-order, <-order}; !slices.Equal(got, []int64{3, 2}) {
			t.Errorf("served %v", got)
		}
		ctx, cancel := context.WithTimeout(w.ctx, time.Second)
		defer cancel()
		if _, err := l.Acquire(ctx, 4); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("at the end of the context: %v", err)
		}
		if _, err := l.Acquire(w.ctx, 5); !errors.Is(err, ErrInvalid) {
			t.Errorf("more than the limit: %v", err)
		}
	})
}

// In a burst at a new concurrency limiter, requests up to the limit run, MaxWaiting more wait, and
// the rest are rejected.
func TestConcurrencyLimiterFirstBurst(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 20), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{MaxWaiting: 10})
		for range 50 {
			w.work.Go(func() { _, _ = l.Acquire(w.ctx, 1) })
		}
		time.Sleep(5 * time.Second)
		if s := l.Stats(); s.InUse != 20 || s.Waiting != 10 || s.Refused != 20 {
			t.Errorf("%+v", s)
		}
	})
}

// An outage as long as the slowest election has no effect. A longer outage fences the limiter before
// other processes get its share, and the next response makes the limiter usable again.
func TestConcurrencyLimiterIsFenced(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		var fenced atomic.Int64
		l := w.join(ConcurrencyOptions{OnFenced: func(string) { fenced.Add(1) }})
		s := w.must(l, 1)
		for range 10 {
			l.cut.Store(true)
			time.Sleep(3500 * time.Millisecond)
			w.must(l, 1).Release(OK)
			l.cut.Store(false)
			time.Sleep(1600 * time.Millisecond)
		}
		if s.Context().Err() != nil {
			t.Fatal("fenced in an election")
		}
		l.cut.Store(true)
		<-s.Context().Done()
		if _, err := l.Acquire(w.ctx, 1); !errors.Is(err, ErrUnavailable) || !errors.Is(context.Cause(s.Context()), ErrLost) {
			t.Errorf("fenced with %v, and Acquire says %v", context.Cause(s.Context()), err)
		}
		time.Sleep(750 * time.Millisecond)
		if len(w.occupancy("").Shares) != 1 {
			t.Error("the share was taken back before the work had to stop")
		}
		time.Sleep(50 * time.Millisecond)
		if w.occupancy("").Reclaimed != 1 {
			t.Error("the share was not taken back")
		}
		l.cut.Store(false)
		time.Sleep(time.Second)
		if again := w.must(l, 1); again.Context().Err() != nil || again.Token() <= s.Token() || fenced.Load() != 1 {
			t.Errorf("after %d fences: token %d after %d, %v", fenced.Load(), again.Token(), s.Token(), again.Context().Err())
		}
	})
}

// A process was paused for longer than its share lasted. Its timers have not fired yet.
func TestConcurrencyLimiterAfterAPause(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		var paused atomic.Int64
		l := w.join(ConcurrencyOptions{}, func(c *Config) {
			read := c.Monotonic
			c.Monotonic = func() clock.Nanos { return read() + clock.Nanos(paused.Load()) }
		})
		s := w.must(l, 1)
		if held := s.Held(); paused.Add(int64(time.Minute)) > 0 && (!held || s.Held()) {
			t.Error("want the slot held before the pause, and not after it")
		}
		if _, ok := l.TryAcquire(1); ok {
			t.Error("a request was admitted under a share that has ended")
		}
		if w.must(l, 1).Context().Err() != nil || s.Context().Err() == nil {
			t.Error("want the old slot fenced, and the new one not")
		}
	})
}

func TestConcurrencyLimiterWhileUnreachable(t *testing.T) {
	local := adaptive(6, 6, concurrency.Median)
	local.Concurrency.LocalOnly = true
	fixed, probing := semaphore("db", 6), adaptive(2, 100, "")
	probing.Concurrency = probing.Concurrency.WithProbing()
	fixed.Concurrency.LocalOnly, probing.Concurrency.LocalOnly, probing.Concurrency.InitialLimit = true, true, 9
	for _, tt := range []struct {
		name   string
		policy policy.Policy
		o      ConcurrencyOptions
		fail   Fail
		want   int64
	}{
		{"closed", semaphore("db", 6), ConcurrencyOptions{}, FailClosed, 1},
		{"a local limit", semaphore("db", 6), ConcurrencyOptions{LocalLimit: 3}, FailClosed, 3},
		{"a local limit, few permits", semaphore("db", 2), ConcurrencyOptions{LocalLimit: 3}, FailClosed, 3},
		{"the policy says local-only", local, ConcurrencyOptions{}, FailClosed, 6},
		{"local-only with a fixed limit", fixed, ConcurrencyOptions{}, FailClosed, 6},
		{"local-only with the cluster's estimate", probing, ConcurrencyOptions{}, FailClosed, 9},
		{"open", semaphore("db", 6), ConcurrencyOptions{}, FailOpen, 21},
	} {
		inConcurrencyWorld(t, tt.policy, func(t *testing.T, w *concurrencyWorld) {
			l := w.join(tt.o, func(c *Config) { c.Fail = tt.fail })
			s := w.must(l, 1)
			l.cut.Store(true)
			time.Sleep(10 * time.Second)
			for range 20 {
				_, _ = l.Acquire(w.ctx, 1)
			}
			if got := l.Stats(); got.InUse != tt.want || got.WithoutShare != tt.want-1 || (s.Context().Err() != nil) != (tt.want == 1) {
				t.Errorf("%s: %+v, %v; want %d in use", tt.name, got, s.Context().Err(), tt.want)
			}
			l.cut.Store(false)
			time.Sleep(time.Second)
			if w.occupancy("").Shares[0].InUse != tt.want {
				t.Errorf("%s: the cluster knows %+v", tt.name, w.occupancy(""))
			}
		})
	}
}

// Requests that hold permits count against LocalLimit until they are released, even after the permits are lost.
func TestLocalLimitCountsPermits(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 6), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{Mode: Permits, LocalLimit: 3})
		withPermits := w.must(l, 2)
		l.cut.Store(true)
		w.lone.Store(&l.edge.cfg.EdgeID)
		time.Sleep(10 * time.Second)
		admitted := func() (n int) {
			for range 10 {
				if _, err := l.Acquire(w.ctx, 1); err == nil {
					n++
				}
			}
			return n
		}
		if n := admitted(); n != 1 {
			t.Errorf("%d requests were admitted beside 2 with permits, want 1 under a LocalLimit of 3", n)
		}
		withPermits.Release(OK)
		if n := admitted(); n != 2 {
			t.Errorf("%d requests were admitted after the 2 with permits had ended, want 2", n)
		}
	})
}

// After a pause of the process, a response can be handled before the timer that ends the share. The response must not renew the
// share for the old slots: the cluster may have given their places to others meanwhile.
func TestConcurrencyLimiterFencesBeforeRenewing(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 6), func(t *testing.T, w *concurrencyWorld) {
		var paused, pauseUntil atomic.Int64 // The pause advances the edge's clock without firing its timers.
		var l *limitedProcess
		w.copies = func() []time.Duration {
			if until := pauseUntil.Swap(0); until != 0 {
				paused.Store(until - int64(l.edge.now()))
			}
			return []time.Duration{oneWay}
		}
		l = w.join(ConcurrencyOptions{Mode: Shares}, func(c *Config) {
			monotonic := c.Monotonic
			c.Monotonic = func() clock.Nanos { return monotonic() + clock.Nanos(paused.Load()) }
		})
		s := w.must(l, 1)
		time.Sleep(2500 * time.Millisecond)
		synctest.Wait()
		pauseUntil.Store(s.epoch.until.Load() + 1) // The pause begins when the next report is sent, and lasts until the share has expired.
		time.Sleep(2 * time.Second)
		if cause := context.Cause(s.Context()); !errors.Is(cause, ErrLost) || s.Held() {
			t.Errorf("after the pause the slot is held: %v, and its context has the cause %v, want ErrLost", s.Held(), cause)
		}
		if !w.must(l, 1).Held() {
			t.Error("the renewed share gives no new slots")
		}
	})
}

func TestConcurrencyLimiterInShadow(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 4), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{MaxWaiting: 9}, func(c *Config) { c.Shadow = true })
		for range 7 {
			w.must(l, 1)
		}
		if s := l.Stats(); s.InUse != 4 || s.Refused != 3 {
			t.Errorf("%+v", s)
		}
	})
}

// Close returns the shares that are not in use, and only those.
func TestCloseEndsConcurrencyLimiters(t *testing.T) {
	for _, mode := range []ConcurrencyMode{Shares, Permits} {
		for _, stops := range []bool{true, false} {
			inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
				l := w.join(ConcurrencyOptions{Mode: mode})
				if s := w.must(l, 1); stops {
					context.AfterFunc(s.Context(), func() { time.Sleep(100 * time.Millisecond); s.Release(OK) })
				}
				if err := l.edge.Close(); err != nil {
					t.Error(err)
				}
				if o := w.occupancy(""); (len(o.Shares)+len(o.Tickets) == 0) != stops {
					t.Errorf("mode %d, the work stops %v: %+v", mode, stops, o)
				}
				if _, err := l.Acquire(w.ctx, 1); !errors.Is(err, ErrClosed) {
					t.Errorf("after Close: %v", err)
				}
			})
		}
	}
}

func TestConcurrencyLimiterForEachKey(t *testing.T) {
	p := semaphore("db", 4)
	p.Concurrency.PerKey = true
	inConcurrencyWorld(t, p, func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{}, func(c *Config) { c.MaxKeys = 2 })
		acquire := func(key string, n int64, want error) Slot {
			t.Helper()
			s, err := l.AcquireKey(w.ctx, key, n)
			if !errors.Is(err, want) {
				t.Fatalf("%.9s: %v, want %v", key, err, want)
			}
			return s
		}
		long := strings.Repeat("b", 2000)
		ann := acquire("ann", 4, nil)
		acquire(long, 4, nil)
		acquire("ann", 1, ErrFull)
		// The table is full, which only makes further keys slower.
		cy := acquire("cy", 4, nil)
		acquire("cy", 1, ErrFull)
		acquire("\xff", 4, nil).Release(OK)
		cy.Release(OK)
		acquire("cy", 1, nil).Release(OK)
		ann.Release(OK)
		time.Sleep(9 * time.Second)
		if o := w.occupancy("ann"); len(o.Shares) > 0 || o.Reclaimed > 0 || l.Stats().Keys != 1 {
			t.Errorf("the idle key was not left: %+v, %+v", o, l.Stats())
		}
		acquire(long, 1, ErrFull)
		acquire("ann", 4, nil)
	})
	inConcurrencyWorld(t, p, func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{})
		for _, key := range []string{"", "\xff", "\xfe"} {
			if _, err := l.AcquireKey(w.ctx, key, 4); err != nil {
				t.Errorf("key %q: %v", key, err)
			}
		}
	})
}

// A policy that is deleted and recreated still counts the requests in flight.
func TestConcurrencyLimiterOfDeletedPolicy(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 8), func(t *testing.T, w *concurrencyWorld) {
		a, b := w.join(ConcurrencyOptions{}), w.join(ConcurrencyOptions{})
		s := w.must(a, 8)
		w.apply(t, fsm.Policies{Delete: []string{"db"}})
		if _, err := b.Acquire(w.ctx, 1); !errors.Is(err, ErrUnknownPolicy) {
			t.Errorf("deleted: %v", err)
		}
		a.cut.Store(true)
		w.apply(t, fsm.Policies{Put: []policy.Policy{semaphore("db", 8)}})
		time.Sleep(1100 * time.Millisecond)
		if _, err := b.Acquire(w.ctx, 1); !errors.Is(err, ErrFull) {
			t.Errorf("made again: %v", err)
		}
		<-s.Context().Done()
		time.Sleep(2 * time.Second)
		w.must(b, 8)
	})
}

// The time that a response spends in transit does not extend the share's deadline.
func TestConcurrencyLimiterCountsFromItsReport(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		w.copies = func() []time.Duration { return []time.Duration{200 * time.Millisecond} }
		l := w.join(ConcurrencyOptions{})
		s := w.must(l, 1)
		for l.edge.Stats().Exchanges < 6 { // Wait until the last report that arrives has been answered.
			time.Sleep(time.Millisecond)
		}
		l.cut.Store(true)
		<-s.Context().Done()
		time.Sleep(750 * time.Millisecond)
		if len(w.occupancy("").Shares) != 1 {
			t.Error("the share was taken back before the work had to stop")
		}
	})
}

// A key is evicted, the exchange that reports this is lost, and the key is used again.
func TestConcurrencyKeyComesBack(t *testing.T) {
	p := semaphore("db", 4)
	p.Concurrency.PerKey = true
	inConcurrencyWorld(t, p, func(t *testing.T, w *concurrencyWorld) {
		var l atomic.Pointer[limitedProcess]
		w.copies = func() []time.Duration {
			if l := l.Load(); l != nil && l.find("ann") == nil {
				return nil
			}
			return []time.Duration{oneWay}
		}
		l.Store(w.join(ConcurrencyOptions{}))
		for l.Load().TryAcquireKey("ann", 1); l.Load().find("ann") != nil; {
			time.Sleep(37 * time.Millisecond)
			synctest.Wait()
		}
		if _, err := l.Load().AcquireKey(w.ctx, "ann", 1); err != nil || len(w.occupancy("ann").Shares) != 1 {
			t.Errorf("%v, and the cluster has %+v", err, w.occupancy("ann").Shares)
		}
	})
}

// A new holder uses its own TTL, even if the edge's previous holder had a longer one.
func TestNewHolderWithAShorterTTL(t *testing.T) {
	p := semaphore("db", 10)
	p.Concurrency.Heartbeat = concurrency.MaxHeartbeat
	inConcurrencyWorld(t, p, func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{})
		w.must(l, 1).Release(OK)
		p.Concurrency.Heartbeat = concurrency.MinHeartbeat
		w.apply(t, fsm.Policies{Put: []policy.Policy{p}})
		l.edge.mu.Lock()
		l.edge.startOver()
		l.edge.mu.Unlock()
		s := w.must(l, 1)
		l.cut.Store(true)
		time.Sleep(1200 * time.Millisecond)
		if s.Held() {
			t.Error("the slot outlives its share")
		}
	})
}

// A caller is not rejected just because the release of its previous permit is still in flight.
func TestOnePermitAgainAndAgain(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 1), func(t *testing.T, w *concurrencyWorld) {
		l := w.join(ConcurrencyOptions{})
		for range 50 {
			s := w.must(l, 1)
			time.Sleep(200 * time.Millisecond)
			s.Release(OK)
		}
	})
}

// A proxy replays the first caller's response to every other caller.
func TestAnswerToAnotherTicket(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 1), func(t *testing.T, w *concurrencyWorld) {
		var first proto.Message
		l := w.join(ConcurrencyOptions{Mode: Permits}, func(c *Config) {
			c.DialOptions = append(c.DialOptions,
				grpc.WithUnaryInterceptor(
					func(
						ctx context.Context, method string, req, res any, cc *grpc.ClientConn, call grpc.UnaryInvoker, _ ...grpc.CallOption,
					) error {
						if first != nil && strings.HasSuffix(method, "/Acquire") {
							proto.Merge(res.(proto.Message), first)
							return nil
						}
						if first == nil {
							first = res.(proto.Message)
						}
						return call(ctx, method, req, res, cc)
					}))
		})
		w.must(l, 1)
		if _, err := l.Acquire(w.ctx, 1); err == nil {
			t.Error("two hold one permit")
		}
	})
}

// hotConcurrencyLimiter returns a concurrency limiter with a large share, on real time.
func hotConcurrencyLimiter(tb testing.TB, p policy.Policy) *ConcurrencyLimiter {
	c := newCluster(tb, func() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }, fsm.DefaultSettings(), p)
	cfg := quietConfig()
	cfg.AttemptTimeout, cfg.UnavailableAfter = time.Minute, time.Minute // A busy machine must not look like an outage.
	l, err := connect(tb, cfg, c.exchange).ConcurrencyLimiter("db", ConcurrencyOptions{MaxWaiting: 100})
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

func TestConcurrencyLimiterAllocatesNothing(t *testing.T) {
	keyed := semaphore("db", 100)
	keyed.Concurrency.PerKey = true
	for _, p := range []policy.Policy{semaphore("db", 100), adaptive(100, 200, ""), adaptive(100, 200, concurrency.Median), keyed} {
		l, key := hotConcurrencyLimiter(t, p), ""
		if p.Concurrency.PerKey {
			key = "ann"
		}
		if n := testing.AllocsPerRun(2000, func() {
			s, err := l.AcquireKey(context.Background(), key, 1)
			if err != nil {
				t.Fatal(err)
			}
			s.Release(OK)
		}); n > 0 {
			t.Errorf("%+v: %v allocations", p.Concurrency, n)
		}
	}
}

// Real goroutines compete for a share. No waiter is lost, and the in-flight count never exceeds the
// limit.
func TestConcurrencyLimiterUnderContention(t *testing.T) {
	l := hotConcurrencyLimiter(t, semaphore("db", 2))
	var inFlight atomic.Int64
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 5000 {
				s, err := l.Acquire(t.Context(), 1)
				if n := inFlight.Add(1); err != nil || n > 2 {
					t.Errorf("%d in flight, %v", n, err)
				}
				inFlight.Add(-1)
				s.Release(OK)
			}
		})
	}
	all.Wait()
}
