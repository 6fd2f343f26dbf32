package share_test

import (
	"math"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// Under overload and message loss, the requests in flight never exceed the limit, nearly all of the
// limit is used, and neither edges nor slot clients starve. If the limit is lower than the number
// of edges, they take turns.
func TestOverload(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		const work = 50 * milli
		limit, n := rapid.IntRange(1, 20).Draw(t, "limit"), rapid.IntRange(1, 10).Draw(t, "edges")
		f := newFleet(rapid.Uint64().Draw(t, "seed"), int64(limit))
		f.trip = clock.Nanos(rapid.IntRange(1, 10).Draw(t, "trip")) * milli
		f.lost = rapid.SampledFrom([]float64{0, 0, 0.05, 0.3}).Draw(t, "lost")
		maxWaiting := rapid.SampledFrom([]int{0, 100}).Draw(t, "maxWaiting")
		for range n {
			f.join(30*float64(limit)/float64(n), work, maxWaiting)
		}
		slots := make([]int, rapid.IntRange(0, 2).Draw(t, "clients"))
		for i := range slots {
			f.client(work, &slots[i])
		}
		f.run(2 * second)

		turn := 2 * second
		if f.lost > 0 {
			turn = 5 * second // a holder that receives nothing expires after 4 s
		}
		pause := turn * clock.Nanos(2+(n+1)/limit)
		done, before := f.done, make([]int, n)
		for i, e := range f.edges {
			before[i] = e.admitted
		}
		clear(slots)
		f.run(pause)
		for i, e := range f.edges {
			// An edge without a queue may receive no request during its one-second turn.
			if e.admitted == before[i] && f.lost < 0.1 && (maxWaiting > 0 || limit > n) {
				t.Errorf("edge %d admitted nothing for %d s", i, pause/second)
			}
		}
		if len(slots) > 0 && slices.Max(slots) == 0 && f.lost < 0.1 {
			t.Errorf("no client got a slot for %d s", pause/second)
		}
		used := float64(f.done-done) * float64(work) / float64(pause) / float64(limit)
		chance := 6 / math.Sqrt(float64(limit)*float64(pause/work)) // each request takes a random time
		if least := min(0.8, 1-chance); f.lost == 0 && maxWaiting > 0 && limit >= 2*(n+1) && used < least {
			t.Errorf("%.2f of the limit were used, want %.2f", used, least)
		}
		if f.most > limit {
			t.Errorf("%d requests were in flight, the limit is %d", f.most, limit)
		}
	})
}

// An edge that joins a busy fleet has 90% of its fair share after four round trips and commits,
// plus the time for that many requests to finish.
func TestJoiner(t *testing.T) {
	for _, trip := range []clock.Nanos{milli / 2, 25 * milli} {
		for _, limit := range []int{100, 1000} {
			const work = 20 * milli
			f := newFleet(1, int64(limit))
			f.trip = trip
			for range 9 {
				f.join(1.5*float64(limit)/9*50, work, 100)
			}
			f.run(3 * second)
			from, fair := f.now, int64(limit/10)
			e := f.join(3*float64(fair)*50, work, 100)
			for e.h.Word.Share() < fair*9/10 && f.now < from+second {
				f.run(milli)
			}
			if took, most := f.now-from, 4*(2*f.trip+f.commit)+work; took > most {
				t.Errorf("limit %d, %d µs one way: it took %d ms, want %d", limit, trip/1000, took/milli, most/milli)
			}
			if f.most > limit {
				t.Errorf("%d requests were in flight, the limit is %d", f.most, limit)
			}
		}
	}
}

// When one edge holds most of the limit with requests that never end, the other edges share the
// rest, including those that joined last.
func TestLongRequests(t *testing.T) {
	f := newFleet(1, 24)
	first := f.join(0, 3600*second, 100)
	f.run(10 * milli)
	for range 15 {
		first.offer()
	}
	f.run(3 * second)
	for range 5 {
		f.run(100 * milli)
		f.join(500, 20*milli, 100)
	}
	f.run(3 * second)
	for i, e := range f.edges[1:] {
		if got := e.h.Word.Share(); got < 1 || got > 2 {
			t.Errorf("edge %d has a share of %d, want its part of 9", i+1, got)
		}
	}
}

// A lowered limit is enforced even if no holder needs more capacity.
func TestLowerLimit(t *testing.T) {
	f := newFleet(1, 100)
	for range 4 {
		f.join(0.2*50*100, 20*milli, 100) // 80 in use
	}
	f.run(2 * second)
	f.entry(func(t *share.Env) { f.pool.SetLimit(t, 50) })
	f.run(200 * milli)
	f.most = f.use
	f.run(2 * second)
	if f.most > 50 {
		t.Errorf("%d requests are in flight, the limit is 50", f.most)
	}
}
