package escrow

import (
	"math"
	"sync"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// For any order of grants, stale responses, returns and spends, spent <= granted − returned always
// holds, and nothing is spent at or after the deadline.
func TestLeaseSpendsWithinTotals(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		l := NewLease(Holding{}, expiredDeadline)
		rates := clock.Rates{Drift: 100_000, Slew: 100_000}
		var now Nanos
		var spent, granted, returned Credits
		var deadline Nanos
		small := rapid.Int64Range(0, 30)
		t.Repeat(map[string]func(*rapid.T){
			"tick": func(t *rapid.T) { now += Nanos(small.Draw(t, "ms") * clock.NanosPerMilli) },
			"response": func(t *rapid.T) { // possibly an old one
				g, ttl := Credits(small.Draw(t, "granted")), Millis(small.Draw(t, "ttl"))
				sent := now - min(now, Nanos(small.Draw(t, "ago")*clock.NanosPerMilli))
				l.Apply(LeaseResponse{Granted: g, TTL: ttl}, sent, rates)
				granted = max(granted, g)
				if g > returned {
					deadline = max(deadline, sent+rates.Usable(ttl))
				}
			},
			"spend": func(t *rapid.T) {
				n := Credits(small.Draw(t, "n") + 1)
				want := now < deadline && spent+n <= granted-returned
				if got := l.Spend(now, n); got != want {
					t.Fatalf("Spend(%d, %d) = %v with spent %d, granted %d, returned %d, deadline %d",
						now, n, got, spent, granted, returned, deadline)
				}
				if want {
					spent += n
				}
			},
			"return": func(t *rapid.T) {
				n := Credits(small.Draw(t, "n"))
				took := l.Return(n)
				if took != min(n, granted-returned-spent) {
					t.Fatalf("Return(%d) took %d of %d unspent", n, took, granted-returned-spent)
				}
				returned += took
				if took > 0 && returned == granted {
					deadline = 0
				}
			},
			"": func(t *rapid.T) {
				if got := l.Holding().Allotment; got != (Allotment{granted, returned, spent}) {
					t.Fatalf("Holding() = %+v, want %d %d %d", got, granted, returned, spent)
				}
			},
		})
	})
}

// TestLeaseConcurrentSpends: spenders and a returner race for the same credits.
func TestLeaseConcurrentSpends(t *testing.T) {
	l := NewLease(Holding{}, expiredDeadline)
	l.Apply(LeaseResponse{Granted: 10_000, TTL: 500}, 0, clock.DefaultRates())
	spent := make([]Credits, 8)
	var wg sync.WaitGroup
	for i := range spent {
		wg.Go(func() {
			for l.Spend(1, 3) {
				spent[i] += 3
			}
		})
	}
	for range 100 {
		l.Return(7)
	}
	wg.Wait()
	var sum Credits
	for _, s := range spent {
		sum += s
	}
	if got := l.Holding().Allotment; got.Used != sum || got.Returned+sum+l.Left() != 10_000 {
		t.Fatalf("totals %+v, left %d; the spenders count %d", got, l.Left(), sum)
	}
}

// A holder without outstanding credits keeps no deadline, because the owner does not extend its
// window when the clock steps. With the deadline from before the step, credits of a later grant in
// the same window were spent after the window's end. Found by tksim run --seed 1199 --hours 0.1
// --edges 40.
func TestLeaseKeepsNoDeadlineWithoutCredits(t *testing.T) {
	rates := clock.DefaultRates()
	const ms = clock.NanosPerMilli
	for _, before := range []Credits{0, 5} {
		l := NewLease(Holding{}, expiredDeadline)
		l.Apply(LeaseResponse{Granted: before, TTL: 9_000}, 0, rates)
		l.Return(before)
		l.Apply(LeaseResponse{Granted: before, TTL: 8_990}, 1*ms, rates) // a response that grants nothing new
		l.Apply(LeaseResponse{Granted: before + 3, TTL: 100}, 2000*ms, rates)
		l.Apply(LeaseResponse{Granted: before, TTL: 8_990}, 1*ms, rates) // a delayed duplicate
		if l.Spend(2200*ms, 1) {
			t.Errorf("after %d credits came and went, one of a lease of 100 ms was spent after 200 ms", before)
		}
		if !l.Spend(2050*ms, 1) {
			t.Errorf("after %d credits came and went, a live lease cannot be spent from", before)
		}
	}
}

// A response from before all credits were returned arrives again after a new grant. It must not
// restore its deadline: the clock may have stepped in between, without extending the window.
func TestLeaseLateResponseRestoresNoDeadline(t *testing.T) {
	const second = Nanos(1000 * clock.NanosPerMilli)
	l := NewLease(Holding{}, expiredDeadline)
	l.Apply(LeaseResponse{Granted: 10, TTL: 30_000}, 1*second, clock.Rates{})
	l.Return(10)
	l.Apply(LeaseResponse{Granted: 15, TTL: 100}, 2*second, clock.Rates{}) // after a step little of the window is left
	want := 2*second + second/10
	if got := l.Deadline(); got != want {
		t.Fatalf("deadline %d after new credits, want %d", got, want)
	}
	l.Apply(LeaseResponse{Granted: 10, TTL: 30_000}, 1*second, clock.Rates{})
	if got := l.Deadline(); got != want {
		t.Fatalf("deadline %d after a late response, want %d still", got, want)
	}
}

// Leases expire correctly when the monotonic clock is negative.
func TestLeaseWithNegativeClock(t *testing.T) {
	const s = 1000 * clock.NanosPerMilli
	for _, origin := range []Nanos{-1000 * s, -1, 0, 1000 * s, math.MinInt64 + 1, math.MaxInt64 - 1000*s} {
		l := NewLease(Holding{}, expiredDeadline)
		if !l.Expired(origin) {
			t.Errorf("at %d a lease without credits is live", origin)
		}
		l.Apply(LeaseResponse{Granted: 10, TTL: 1000}, origin, clock.DefaultRates())
		if !l.Spend(origin+s/2, 1) || l.Spend(origin+s, 1) {
			t.Errorf("from %d on a lease of a second is not spent for a second", origin)
		}
		l.Return(l.Left())
		l.Apply(LeaseResponse{Granted: 10, TTL: 1000}, origin, clock.DefaultRates())
		l.Return(1)
		if !l.Expired(origin) && l.Left() == 0 && l.Holding().Used == 0 {
			t.Errorf("from %d on a lease that was given back is live", origin)
		}
	}
}
