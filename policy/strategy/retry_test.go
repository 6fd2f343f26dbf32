package strategy

import (
	"math"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// Every denial has a reason. After ReasonLimit, the request is admitted at the stated time and not
// 1 ms earlier. After ReasonTooLarge, not even an unused key admits it. Remaining is the number of
// unit requests that are admitted afterwards. All of this also holds for a key in debt, and for a
// state that was written with other parameters.
func TestDecisionsAreTrue(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := drawParams(t, false)
		if rapid.IntRange(0, 6).Draw(t, "leaky") == 6 {
			rate, queue := rapid.IntRange(1, 60).Draw(t, "rate"), rapid.IntRange(0, 1000).Draw(t, "queue")
			p = Params{Name: Leaky, Limit: float64(rate), Period: 1000, MaxDelay: float64(queue)}
		}
		p.Burst = math.Floor(8*p.Burst) / 8 // A burst within a rounding error of an integer is ambiguous.
		var s State
		f := drawTraffic(t, p, true)
		f.now = rapid.Int64Range(9e11, 2e12).Draw(t, "start")
		for range rapid.IntRange(1, 40).Draw(t, "calls") {
			if p.Buckets > 0 && rapid.IntRange(0, 20).Draw(t, "change") == 20 {
				p.Period += 100
			}
			st, err := New(p)
			if err != nil {
				t.Fatalf("New(%+v): %v", p, err)
			}
			now, cost := f.step(t)
			if rapid.IntRange(0, 9).Draw(t, "debt") == 9 {
				st.Consume(&s, now, cost)
			}
			peeked := st.Peek(&s, now)
			checkRemaining(t, st, s.Clone(), now, peeked)
			if !st.Test(&s, now, 1).Allowed && !peeked.Allowed && p.Name != GCRA { // GCRA's Peek has its own rounding.
				checkRetry(t, st, &s, now, 1, peeked)
			}
			d := st.Check(&s, now, cost)
			// If rounding denies a cost that would fit as single units, Remaining stays below the cost.
			if p.Name != GCRA || d.RetryAfter != 1 || peeked.Remaining != int64(cost) || d.Remaining != peeked.Remaining-1 {
				checkRemaining(t, st, s.Clone(), now, d)
			}
			checkRetry(t, st, &s, now, cost, d)
		}
	})
}

func checkRetry(t *rapid.T, st Strategy, s *State, now int64, cost float64, d Decision) {
	t.Helper()
	var ok bool
	switch d.Reason {
	case ReasonNone:
		ok = d.Allowed && d.RetryAfter == 0
	case ReasonTooLarge:
		ok = !d.Allowed && d.RetryAfter == 0 && !st.Test(new(State), now, cost).Allowed
	case ReasonLimit:
		ok = !d.Allowed && st.Test(s, now+d.RetryAfter, cost).Allowed && !st.Test(s, now+d.RetryAfter-1, cost).Allowed
	}
	if !ok {
		t.Fatalf("%s at %d, cost %v: the reason or the retry time of %+v is not true", st.Name(), now, cost, d)
	}
}

func checkRemaining(t rapid.TB, st Strategy, s State, now int64, d Decision) {
	t.Helper()
	var admitted int64
	for st.Check(&s, now, 1).Allowed {
		admitted++
	}
	if rounds := st.Name() == GCRA || st.Name() == Leaky; rounds && admitted == d.Remaining-1 && st.Test(&s, now+1, 1).Allowed {
		return // See Decision.Remaining.
	}
	if admitted != d.Remaining {
		t.Fatalf("%s at %d: %d more requests are admitted after %+v", st.Name(), now, admitted, d)
	}
}

// The contract's remaining is one too low for half of these limits.
func TestFirstRequestLeavesTheRest(t *testing.T) {
	for limit := 1.0; limit <= 1000; limit++ {
		for _, period := range []float64{1000, 60_000, 86_400_000} {
			if d := must(t, gcraOf(limit, period, limit)).Check(new(State), 1_766_000_000_000, 1); d.Remaining != d.Limit-1 {
				t.Errorf("gcra with %v in %v ms: the first decision is %+v", limit, period, d)
			}
		}
	}
}

// Here the rounding of the burst tolerance, and not that of the arrival time, decides on the last unit.
func TestRemainingWithRoundedTolerance(t *testing.T) {
	const start = 900_000_000_000
	var s State
	gcra := must(t, gcraOf(5, 2.000152587890625, 10))
	for range 5 {
		gcra.Check(&s, start, 1)
	}
	checkRemaining(t, gcra, s.Clone(), start+2, gcra.Peek(&s, start+2))
}

func TestShortestWait(t *testing.T) {
	const longest = 20
	for want := int64(1); want <= longest+1; want++ {
		for guess := int64(-1); guess <= longest+2; guess++ {
			calls := 0
			got := shortestWait(guess, longest, func(wait int64) bool { calls++; return wait >= want })
			if got != min(want, longest) || guess == want && calls > 2 {
				t.Errorf("from %d: got %d after %d calls, want %d", guess, got, calls, min(want, longest))
			}
		}
	}
}

// A part for which waiting does not help binds a stack that needs all parts, and no other stack.
func TestTooLargeWaitsLongest(t *testing.T) {
	parts := []Decision{{Reason: ReasonLimit, RetryAfter: 5}, {Reason: ReasonTooLarge}, {Reason: ReasonLimit, RetryAfter: 9}}
	if all, anyOf := Combine(All, parts).Binding, Combine(Any, parts).Binding; all != 1 || anyOf != 0 {
		t.Errorf("the binding parts are %d and %d, want 1 and 0", all, anyOf)
	}
}
