package edge

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var longTraffic = flag.Bool("long", false, "compare concurrency limiters with a central semaphore on more and longer traffic")

// A concurrencyTraffic describes Poisson arrivals at a fleet of concurrency limiters with default
// options.
type concurrencyTraffic struct {
	limit, edges int
	// load is the offered work as a fraction of the limit, and work is the mean duration of a request.
	load float64
	work time.Duration
	// Each request counts as 1 to maxWeight requests.
	maxWeight int
	// skewed sends half of the requests to one edge, which changes from time to time.
	skewed bool
}

// play sends the given number of requests to the concurrency limiters, and to a central semaphore
// that never waits. It returns the fraction that each of them refused.
func (x concurrencyTraffic) play(t *testing.T, requests int) (shares, central float64) {
	inConcurrencyWorld(t, semaphore("db", x.limit), func(t *testing.T, w *concurrencyWorld) {
		var all []*limitedProcess
		for range x.edges {
			all = append(all, w.join(ConcurrencyOptions{}))
		}
		random, start := testenv.Rand(0), time.Now()
		gap := float64(x.work) * float64(1+x.maxWeight) / 2 / x.load / float64(x.limit)
		var refused, delay atomic.Int64
		var ends []time.Time // when each unit that is held at the central semaphore is released
		for i := range requests {
			time.Sleep(time.Duration(random.ExpFloat64() * gap))
			l, n := all[random.IntN(x.edges)], 1+random.IntN(x.maxWeight)
			if x.skewed && random.IntN(2) == 0 {
				l = all[i/500%x.edges]
			}
			work, now := time.Duration(float64(x.work)*(0.5+random.Float64())), time.Now()
			ends = slices.DeleteFunc(ends, func(end time.Time) bool { return !end.After(now) })
			if len(ends)+n > x.limit {
				central++
			} else {
				ends = append(ends, slices.Repeat([]time.Time{now.Add(work)}, n)...)
			}
			w.work.Go(func() {
				s, err := l.Acquire(w.ctx, int64(n))
				if err != nil {
					if !errors.Is(err, ErrFull) {
						t.Errorf("%+v: %v", x, err)
					}
					refused.Add(1)
					return
				}
				delay.Add(int64(time.Since(now)))
				w.use(int64(n))
				time.Sleep(work)
				w.use(int64(-n))
				s.Release(OK)
			})
		}
		exchanges := 0.0
		for _, l := range all {
			exchanges += float64(l.edge.Stats().Exchanges-1) / time.Since(start).Seconds()
		}
		w.work.Wait()
		if most := w.peak(); most > int64(x.limit) {
			t.Errorf("%+v: %d in flight", x, most)
		}
		shares, central = float64(refused.Load())/float64(requests), central/float64(requests)
		t.Logf("concurrency limiters refuse %.1f %%, a central semaphore %.1f %%; admitted after %v on average; %.0f exchanges a second",
			100*shares, 100*central, time.Duration(delay.Load()/(int64(requests)-refused.Load())), exchanges)
	})
	return shares, central
}

// With default options and within one cluster, concurrency limiters refuse at most one percentage
// point more than a central semaphore.
func TestConcurrencyLimitersRefuseLikeASemaphore(t *testing.T) {
	const slow, quick = 500 * time.Millisecond, 20 * time.Millisecond
	requests, traffic := 1000, []concurrencyTraffic{
		{100, 1, 0.5, slow, 1, false}, {100, 20, 0.5, slow, 1, false}, {100, 50, 0.5, slow, 1, false}, {100, 50, 0.3, slow, 1, false},
		{20, 10, 0.4, slow, 1, false}, {20, 50, 0.4, slow, 1, false},
		{100, 50, 0.8, slow, 1, true}, {100, 20, 0.5, slow, 8, false}, {20, 10, 0.9, quick, 1, false},
	}
	if *longTraffic {
		requests = 6000
		for _, size := range [][2]int{{3, 5}, {20, 10}, {100, 3}, {100, 50}} {
			for _, load := range []float64{0.7, 1, 2} {
				for _, work := range []time.Duration{quick, 200 * time.Millisecond, 2 * time.Second} {
					// Shares cannot follow skewed traffic at a full limit if requests are as short as a report's delay.
					traffic = append(traffic, concurrencyTraffic{size[0], size[1], load, work, 1, work != quick})
				}
				traffic = append(traffic, concurrencyTraffic{size[0], size[1], load, slow, min(5, size[0]), false})
			}
		}
	}
	for _, x := range traffic {
		t.Run(fmt.Sprint(x), func(t *testing.T) {
			if shares, central := x.play(t, requests); shares > central+0.01 {
				t.Errorf("concurrency limiters refuse %.1f %%, a central semaphore %.1f %%", 100*shares, 100*central)
			}
		})
	}
}

// holdAll starts two processes under a limit of 10, the first of which takes the whole limit.
func holdAll(w *concurrencyWorld, settings ...func(*Config)) (holder, other *limitedProcess, held Slot) {
	holder, other = w.join(ConcurrencyOptions{}), w.join(ConcurrencyOptions{}, settings...)
	w.must(other, 1).Release(OK)
	held = w.must(holder, 10)
	time.Sleep(3100 * time.Millisecond)
	return holder, other, held
}

// The cluster has last heard that the whole limit is in flight, but that work has finished since.
func TestConcurrencyLimiterAsksBeforeItRefuses(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		_, other, held := holdAll(w)
		held.Release(OK)
		from := time.Now()
		w.must(other, 10)
		if time.Since(from) > 10*oneWay {
			t.Errorf("the idle share arrived after %v", time.Since(from))
		}
	})
}

// A flood at a full limit is refused quickly and costs no exchanges, and the flooded process still gets
// the capacity as soon as it is free.
func TestFullLimitCostsNoExchanges(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
		holder, other, held := holdAll(w)
		exchanges := func() uint64 { return holder.edge.Stats().Exchanges + other.edge.Stats().Exchanges }
		before := exchanges()
		var slow atomic.Int64
		for range 3000 {
			time.Sleep(time.Millisecond)
			w.work.Go(func() {
				from := time.Now()
				if _, err := other.Acquire(w.ctx, 1); !errors.Is(err, ErrFull) || time.Since(from) > 100*time.Millisecond {
					t.Errorf("%v after %v", err, time.Since(from))
				}
				if time.Since(from) > 0 {
					slow.Add(1)
				}
			})
		}
		w.work.Wait()
		if n := exchanges() - before; n > 20 || slow.Load() > 150 {
			t.Errorf("3000 refusals in 3 s cost %d exchanges, and %d of them waited", n, slow.Load())
		}
		held.Release(OK)
		w.must(other, 1)
	})
}

// A process whose share is too small cannot know whether the limit is full while the cluster is silent.
func TestConcurrencyLimiterTellsFullFromUndecided(t *testing.T) {
	for _, fail := range []Fail{FailClosed, FailOpen} {
		inConcurrencyWorld(t, semaphore("db", 10), func(t *testing.T, w *concurrencyWorld) {
			_, other, _ := holdAll(w, func(c *Config) { c.Fail, c.UnavailableAfter = fail, time.Second })
			axes := Axes{Concurrency: other.ConcurrencyLimiter}
			if a, err := axes.Admit(w.ctx, Request{}); a.Allowed || a.Reason != ReasonLimit || err != nil {
				t.Errorf("at the limit: %+v, %v", a, err)
			}
			time.Sleep(100 * time.Millisecond)
			other.cut.Store(true)
			_, _ = axes.Admit(w.ctx, Request{}) // This call waits until the cluster counts as unreachable.
			a, err := axes.Admit(w.ctx, Request{})
			if a.Allowed != (fail == FailOpen) || a.Reason != ReasonUnavailable || errors.Is(err, ErrUnavailable) == a.Allowed {
				t.Errorf("fail %v, without a cluster: %+v, %v", fail, a, err)
			}
		})
	}
}
