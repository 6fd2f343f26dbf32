package edge

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

var longQueue = ConcurrencyOptions{MaxWaiting: 1000}

// TestNeverAboveTheLimit checks guarantee G4. Messages are lost, delayed, duplicated and reordered.
// Processes are disconnected, crash and become new holders. The cluster restarts from snapshots,
// its clock steps, and it is recovered from a backup. Slots and permits count against the same
// limit.
func TestNeverAboveTheLimit(t *testing.T) {
	random := testenv.Rand(0)
	limits := []int{7, 1, 12}
	if testing.Short() {
		limits = limits[:1]
	}
	for _, limit := range limits {
		inConcurrencyWorld(t, semaphore("db", limit), func(t *testing.T, w *concurrencyWorld) {
			w.copies = func() []time.Duration {
				switch random.IntN(12) {
				case 0: // The message is lost.
					return nil
				case 1: // The message is late.
					return []time.Duration{randomDuration(random, 8*time.Second)}
				case 2: // The message arrives twice.
					return []time.Duration{oneWay, randomDuration(random, 8*time.Second)}
				default:
					return []time.Duration{randomDuration(random, 200*time.Millisecond)}
				}
			}
			var all [4]*limitedProcess
			start := func(i int) {
				all[i] = w.join(ConcurrencyOptions{MaxWaiting: i % 2 * 9, Mode: ConcurrencyMode(min(i, 1))})
				w.load(all[i], 4, 1, upTo(time.Duration(1+4*i)*time.Second))
				w.load(all[i], 1, int64(min(limit, 3)), upTo(time.Second))
			}
			for i := range all {
				start(i)
			}
			w.work.Go(w.admitSlots)
			backup, full := w.Snapshot(), 0
			// The faults can keep the limit out of reach for a long time, so a run continues until it has been reached.
			for round := 0; round < 45 || full == 0 && round < 450; round++ {
				time.Sleep(randomDuration(random, 5*time.Second))
				switch i, fault := random.IntN(len(all)), random.IntN(40); {
				case fault < 12:
					all[i].cut.Store(true)
					l := all[i]
					time.AfterFunc(randomDuration(random, 9*time.Second), func() { l.cut.Store(false) })
				case fault < 15:
					all[i].edge.Abandon()
					start(i)
				case fault < 18:
					_ = all[i].edge.Close()
					start(i)
				case fault < 24:
					e := all[i].edge
					e.mu.Lock()
					e.startOver()
					e.mu.Unlock()
				case fault < 30:
					w.restore(nil)
				case fault < 35:
					w.step()
				case fault == 39:
					w.restore(backup)
				}
				if most := w.peak(); most > int64(limit) {
					t.Fatalf("%d in flight, the limit is %d", most, limit)
				} else if most == int64(limit) {
					full++
				}
			}
			if full == 0 {
				t.Errorf("the limit of %d was never reached", limit)
			}
		})
	}
}

// admitSlots acts as a client that takes slots through the ThrottleKit API.
func (w *concurrencyWorld) admitSlots() {
	random := testenv.Rand(1)
	for w.ctx.Err() == nil {
		res, _ := w.Apply(&fsm.Admit{Policy: "db"})
		if a := res.Admission; a.Allowed {
			w.use(1)
			time.Sleep(randomDuration(random, time.Second))
			w.use(-1)
			w.apply(w.t, &fsm.Release{LeaseID: a.LeaseID})
		}
		time.Sleep(randomDuration(random, time.Second))
	}
}

// restore recovers the cluster from a backup. With nil it only restarts from its own snapshot.
func (w *concurrencyWorld) restore(backup []byte) {
	var err error
	if backup == nil {
		err = w.Restart()
	} else {
		var generation uint64
		w.Query(func(m *fsm.Machine) { generation = m.NextGeneration(w.Now()) })
		err = w.Recover(backup, fsm.Recover{Generation: generation, To: w.Now()})
	}
	if err != nil {
		w.t.Fatal(err)
	}
}

// step moves the cluster clock by a minute.
func (w *concurrencyWorld) step() {
	w.apply(w.t, fsm.Step{To: w.Now() + 60_000})
	w.ahead.Add(60_000)
}

// A process that joins gets its share after two round trips, plus the time for requests in flight
// to drain. Under overload the whole limit is used, and a lowered limit is enforced.
func TestFleetSharesTheLimit(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 42), func(t *testing.T, w *concurrencyWorld) {
		const work = 50 * time.Millisecond
		var all []*limitedProcess
		for i := range int64(4) {
			l := w.join(longQueue)
			all = append(all, l)
			w.load(l, 50, 1, always(work))
			// Allow one more round trip, because the first report may include only the first
			// request.
			time.Sleep(6*oneWay + work + 1)
			if s := l.Stats(); s.Share < 42/(i+1) {
				t.Errorf("joiner %d has %+v", i+1, s)
			}
			time.Sleep(1300 * time.Millisecond)
		}
		served := func() (n int64) {
			for _, l := range all {
				n += l.served.Swap(0)
			}
			return n
		}
		served()
		time.Sleep(100 * work)
		if n := served(); n < 42*99 || w.peak() != 42 {
			t.Errorf("%d of %d requests were served", n, 42*100)
		}
		w.apply(t, fsm.Policies{Put: []policy.Policy{semaphore("db", 12)}})
		time.Sleep(time.Second + 2*work)
		w.peak()
		time.Sleep(time.Second)
		if w.peak() != 12 {
			t.Error("the lower limit is not what is in flight")
		}
	})
}

// No caller waits for longer than a TTL, even if there are fewer permits than processes or the
// caller needs most of the limit.
func TestNoWaiterStarves(t *testing.T) {
	for _, tt := range []struct {
		limit int
		sizes []int64
	}{{2, []int64{1, 1, 1, 1, 1, 1}}, {10, []int64{8, 8}}, {10, []int64{1, 1, 9}}, {12, []int64{4, 4, 5}}} {
		inConcurrencyWorld(t, semaphore("db", tt.limit), func(t *testing.T, w *concurrencyWorld) {
			var all []*limitedProcess
			for _, n := range tt.sizes {
				all = append(all, w.join(longQueue))
				w.load(all[len(all)-1], max(1, tt.limit/int(n)), n, upTo(300*time.Millisecond))
			}
			for range 5 {
				time.Sleep(6 * time.Second)
				for i, l := range all {
					if l.served.Swap(0) == 0 {
						t.Fatalf("%+v: process %d was not served: %+v", tt, i, w.occupancy(""))
					}
				}
			}
		})
	}
}

// A service slows down above 30 concurrent requests, and later above 8. The limit follows, whether
// the cluster or the edges estimate it.
func TestAdaptiveLimitFollowsTheService(t *testing.T) {
	for _, by := range []concurrency.Aggregate{"", concurrency.Median, concurrency.Minimum} {
		p := adaptive(4, 500, by)
		p.Concurrency.RTTWindow = concurrency.MaxRTTWindow
		inConcurrencyWorld(t, p, func(t *testing.T, w *concurrencyWorld) {
			slower := time.Now().Add(20 * time.Second)
			for range 4 {
				w.load(w.join(longQueue), 25, 1, func(inFlight int64) time.Duration {
					capacity := int64(30)
					if time.Now().After(slower) {
						capacity = 8
					}
					return 200 * time.Millisecond * time.Duration(max(inFlight, capacity)) / time.Duration(capacity)
				})
			}
			for _, capacity := range []int64{30, 8} {
				time.Sleep(10 * time.Second)
				sum := int64(0)
				for range 100 {
					time.Sleep(100 * time.Millisecond)
					sum += w.occupancy("").Limit
				}
				if sum/100 < capacity || sum/100 > 3*capacity+5 {
					t.Errorf("aggregate %q: a limit of %d for a capacity of %d", by, sum/100, capacity)
				}
			}
		})
	}
}
