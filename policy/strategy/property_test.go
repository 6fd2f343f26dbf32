package strategy

import (
	"bytes"
	"math"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// drawParams draws parameters for any strategy. If whole is true, all numbers are integers, as is
// period/limit for GCRA, so that all arithmetic is exact except for TokenBucket and bucketed
// windows.
func drawParams(t *rapid.T, whole bool) Params {
	name := rapid.SampledFrom([]Name{GCRA, TokenBucket, FixedWindow, SlidingWindow, SlidingWindowLog, "quota"}).Draw(t, "name")
	number := func(label string, highest int) float64 {
		n := float64(rapid.IntRange(1, highest).Draw(t, label))
		if !whole && rapid.Bool().Draw(t, "fraction") {
			n += rapid.Float64Range(0, 1).Draw(t, label+" fraction")
		}
		return n
	}
	p := Params{Name: name}
	if name != TokenBucket {
		p.Limit = number("limit", 30)
	}
	switch name {
	case GCRA:
		p.Period, p.Burst = number("period", 500), number("burst", 20)
		if whole {
			p.Period *= p.Limit
		}
	case TokenBucket:
		p.Burst, p.Limit, p.Period = number("burst", 30), number("limit", 200), 1000
	case FixedWindow, SlidingWindowLog:
		p.Period = number("period", 500)
	case SlidingWindow:
		p.Buckets = rapid.IntRange(1, 12).Draw(t, "buckets")
		p.Period = number("period", 40) * float64(p.Buckets)
	case "quota":
		p.Name = FixedWindow
		drawQuota(t, &p, number)
	}
	return p
}

func drawQuota(t *rapid.T, p *Params, number func(string, int) float64) {
	kind := rapid.SampledFrom([]escrow.Kind{
		0, escrow.Fixed, escrow.CalendarDay, escrow.CalendarWeek, escrow.CalendarMonth,
	}).Draw(t, "cadence")
	switch kind {
	case 0:
		p.Name, p.Buckets = SlidingWindow, rapid.IntRange(1, 12).Draw(t, "buckets")
		p.Period = number("period", 40) * float64(p.Buckets)
		return
	case escrow.Fixed:
		p.Cadence.Period = escrow.Millis(rapid.IntRange(1, 500).Draw(t, "period"))
		p.Cadence.Anchor = escrow.Millis(rapid.IntRange(-500, 500).Draw(t, "anchor"))
	default:
		p.Cadence.OffsetMinutes = rapid.Int32Range(-840, 840).Draw(t, "offsetMinutes")
	}
	if kind == escrow.CalendarWeek {
		p.Cadence.WeekStart = rapid.Int32Range(0, 6).Draw(t, "weekStartsOn")
	}
	p.Cadence.Kind = kind
}

// A traffic draws instants and costs that keep a key near its limit.
type traffic struct {
	now   int64
	reach int64 // the usual maximum time between two requests
	whole bool
}

func drawTraffic(t *rapid.T, p Params, whole bool) *traffic {
	start := rapid.SampledFrom([]int64{0, 1, 1000, 1_700_000_000_000, 1<<41 - 100, maxInstant - 1e6}).Draw(t, "start")
	reach := int64(50)
	if p.Cadence.Kind > escrow.Fixed {
		reach = 86_400_000
	}
	return &traffic{now: start, reach: reach, whole: whole}
}

// maxInstant is the latest valid instant.
const maxInstant = int64(clock.MaxInstant)

func (f *traffic) step(t *rapid.T) (now int64, cost float64) {
	f.now += rapid.OneOf(rapid.Just(int64(0)), rapid.Int64Range(0, f.reach), rapid.Int64Range(0, 20*f.reach)).Draw(t, "after")
	f.now = min(f.now, maxInstant)
	return f.now, f.cost(t)
}

func (f *traffic) cost(t *rapid.T) float64 {
	c := float64(rapid.OneOf(rapid.Just(1), rapid.IntRange(1, 5), rapid.IntRange(1, 40)).Draw(t, "cost"))
	if !f.whole && rapid.Bool().Draw(t, "fraction") {
		c -= rapid.Float64Range(0, 0.99).Draw(t, "less")
	}
	return c
}

// While time does not go backwards, every field of every decision matches the contract's model,
// even if the state is encoded and decoded in between.
func TestModel(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := drawParams(t, false)
		st, err := New(p)
		if err != nil {
			t.Fatalf("New(%+v): %v", p, err)
		}
		m, s, f := newModel(p), State{}, drawTraffic(t, p, rapid.Bool().Draw(t, "whole costs"))
		for range rapid.IntRange(1, 40).Draw(t, "calls") {
			now, cost := f.step(t)
			if p.Name == GCRA && p.Period/p.Limit*cost < 1.0/16 {
				continue // see TestNothingIsFree
			}
			at, price := dbl(float64(now)), dbl(cost)
			if got, want := asContract(st.Peek(&s, now)), m.peek(at); got != want {
				t.Fatalf("Peek(%d) = %+v, want %+v", now, got, want)
			}
			if got, want := st.Forecast(&s, now, cost), m.forecast(at, price); got != want {
				t.Fatalf("Forecast(%d, %v) = %+v, want %+v", now, cost, got, want)
			}
			before := s.Clone()
			dry := st.Test(&s, now, cost)
			if !bytes.Equal(s.Append(nil), before.Append(nil)) {
				t.Fatalf("Test(%d, %v) changed the state", now, cost)
			}
			got, want := st.Check(&s, now, cost), m.check(at, price)
			if asContract(got) != want || dry != got {
				t.Fatalf("Check(%d, %v) = %+v, want %+v; Test = %+v", now, cost, got, want, dry)
			}
			if !got.Allowed && !bytes.Equal(s.Append(nil), before.Append(nil)) {
				t.Fatalf("a denied Check(%d, %v) changed the state", now, cost)
			}
			if got.Allowed {
				checkLeft(t, p, &s, now)
			}
			if rapid.IntRange(0, 4).Draw(t, "restore") == 0 {
				checkCodec(t, &s)
			}
		}
	})
}

// Under a fractional burst, the contract's next unit can be due after the key is full again. Forecast
// once reported the earlier instant.
func TestForecastWithFractionalBurst(t *testing.T) {
	st, err := New(Params{Name: GCRA, Limit: 2, Period: 5, Burst: 1.5})
	if err != nil {
		t.Fatal(err)
	}
	var s State
	st.Check(&s, 0, 1)
	if got, want := st.Forecast(&s, 2, 1), (Forecast{SpendableNow: 1, NextReplenishAt: 4, FullAt: 3}); got != want {
		t.Errorf("Forecast(2, 1) = %+v, want %+v", got, want)
	}
}

// checkLeft checks that an admission at now leaves an unexpired state whose history is no longer
// than necessary.
func checkLeft(t *rapid.T, p Params, s *State, now int64) {
	t.Helper()
	if s.Expires() <= now {
		t.Fatalf("an admission at %d leaves a state that expires at %d", now, s.Expires())
	}
	if s.history == nil {
		return
	}
	all := s.history.items()
	switch oldest := all[0].at; {
	case p.Buckets > 0 && len(all) > p.Buckets+1:
		t.Fatalf("%d buckets of %d are kept", len(all), p.Buckets)
	case p.Buckets == 0 && float64(oldest) <= float64(now)-p.Period:
		t.Fatalf("a stamp of %d is kept at %d", oldest, now)
	}
}

// Whatever the clock does, no result is negative, a denial leaves the state unchanged, no more is
// admitted than at the time of the last admission, states survive Append and Decode, and an expired
// state behaves like a cold one.
func TestAnyTime(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := drawParams(t, false)
		st, err := New(p)
		if err != nil {
			t.Fatalf("New(%+v): %v", p, err)
		}
		s, f, last := State{}, drawTraffic(t, p, false), int64(0)
		for range rapid.IntRange(1, 40).Draw(t, "calls") {
			now, cost := f.step(t)
			if rapid.IntRange(0, 3).Draw(t, "back") == 0 {
				now = max(0, now-rapid.Int64Range(0, 30*f.reach).Draw(t, "by"))
			}
			checkAnswers(t, st, &s, now, cost)
			later := s.Clone()
			admits := st.Check(&later, max(now, last), cost).Allowed
			before := s.Append(nil)
			switch d := st.Check(&s, now, cost); {
			case d.Allowed && !admits:
				t.Fatalf("Check(%d, %v) admits, which would not pass at the last admission %d", now, cost, last)
			case d.Allowed:
				last = max(last, now)
			case !bytes.Equal(before, s.Append(nil)):
				t.Fatalf("a denied Check(%d, %v) changed the state", now, cost)
			}
			checkCodec(t, &s)
			if cold := (State{}); s.Expires() > 0 && s.Expires() <= maxInstant {
				checkSame(t, st, &s, &cold, s.Expires(), cost)
				checkSame(t, st, &s, &cold, s.Expires()+rapid.Int64Range(0, 1000).Draw(t, "past"), cost)
			}
		}
	})
}

// checkAnswers checks that the results of Check, Peek and Forecast are consistent with each other.
func checkAnswers(t *rapid.T, st Strategy, s *State, now int64, cost float64) {
	t.Helper()
	d, p, f := st.Test(s, now, cost), st.Peek(s, now), st.Forecast(s, now, cost)
	for _, x := range []Decision{d, p} {
		if x.Limit != int64(st.Limit()) || x.Remaining < 0 || x.Remaining > x.Limit || x.RetryAfter < 0 || x.Allowed && x.RetryAfter != 0 {
			t.Fatalf("at %d, cost %v: %+v", now, cost, x)
		}
	}
	// Remaining may count a unit that is admitted only in the next ms; see roundingSlack. Peek never counts its first unit early, so
	// a cost within that slack, which is at most a quarter of a unit, can turn 0 into 1.
	countsFirstUnitEarly := cost <= 0.25 && d.Remaining == 1 && st.Test(s, now+1, 1).Allowed
	if d.Allowed && d.Remaining > p.Remaining && !countsFirstUnitEarly {
		t.Fatalf("at %d, cost %v: %d remaining before and %d after", now, cost, p.Remaining, d.Remaining)
	}
	if f.SpendableNow < 0 || f.NextReplenishAt < now || f.FullAt < now {
		t.Fatalf("Forecast(%d, %v) = %+v", now, cost, f)
	}
}

func checkCodec(t *rapid.T, s *State) {
	t.Helper()
	b := s.Append(nil)
	again, rest, err := Decode(append(bytes.Clone(b), 0xaa))
	if err != nil || len(rest) != 1 || rest[0] != 0xaa {
		t.Fatalf("Decode(%x) = %+v, %x, %v", b, again, rest, err)
	}
	if !bytes.Equal(again.Append(nil), b) || again.Expires() != s.Expires() {
		t.Fatalf("%+v was written as %x and read as %+v", s, b, again)
	}
	*s = again // continue with the decoded state
}

func checkSame(t *rapid.T, st Strategy, a, b *State, now int64, cost float64) {
	t.Helper()
	if x, y := st.Peek(a, now), st.Peek(b, now); x != y {
		t.Fatalf("Peek(%d) = %+v, cold %+v", now, x, y)
	}
	if x, y := st.Forecast(a, now, cost), st.Forecast(b, now, cost); x != y {
		t.Fatalf("Forecast(%d, %v) = %+v, cold %+v", now, cost, x, y)
	}
	p, q := a.Clone(), b.Clone()
	if x, y := st.Check(&p, now, cost), st.Check(&q, now, cost); x != y || x.Allowed && !bytes.Equal(p.Append(nil), q.Append(nil)) {
		t.Fatalf("Check(%d, %v) = %+v, cold %+v; then %x, cold %x", now, cost, x, y, p.Append(nil), q.Append(nil))
	}
}

// Exactly SpendableNow requests are admitted back to back. Floating-point rounding may change the
// number by one.
func TestForecastHolds(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := drawParams(t, true)
		st, err := New(p)
		if err != nil {
			t.Fatalf("New(%+v): %v", p, err)
		}
		slack := int64(0)
		if p.Name == TokenBucket || p.Buckets > 0 {
			slack = 1
		}
		s, f := State{}, drawTraffic(t, p, true)
		for range rapid.IntRange(1, 20).Draw(t, "calls") {
			now, cost := f.step(t)
			spendable := st.Forecast(&s, now, cost).SpendableNow
			burst, passed := s.Clone(), int64(0)
			for passed <= spendable+slack && st.Check(&burst, now, cost).Allowed {
				passed++
			}
			if passed < spendable-slack || passed > spendable+slack {
				t.Fatalf("at %d %d of %v are spendable and %d passed", now, spendable, cost, passed)
			}
			st.Check(&s, now, cost)
		}
	})
}

// The units admitted in any interval stay within the bound that each strategy promises. The
// parameters are integers, so the bounds are exact.
func TestAdmittedIsBounded(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := drawParams(t, true)
		st, err := New(p)
		if err != nil {
			t.Fatalf("New(%+v): %v", p, err)
		}
		type admission struct {
			at    int64
			units float64
		}
		var all []admission
		s, f := State{}, drawTraffic(t, p, true)
		for range rapid.IntRange(1, 60).Draw(t, "calls") {
			now, cost := f.step(t)
			if st.Check(&s, now, cost).Allowed {
				all = append(all, admission{now, cost})
			}
			sum := 0.0
			for i := len(all) - 1; i >= 0; i-- { // every interval that ends now
				sum += all[i].units
				if most, ok := bound(p, all[i].at, now); ok && sum > most {
					t.Fatalf("%v units were admitted in [%d, %d], at most %v may be", sum, all[i].at, now, most)
				}
			}
		}
	})
}

// bound returns how many units may be admitted in [from, to]. ok is false if the only bound is the
// limit of each window.
func bound(p Params, from, to int64) (units float64, ok bool) {
	length := float64(to - from)
	window := func(t int64) float64 { return math.Floor(float64(t) / p.Period) }
	switch {
	case p.Name == GCRA:
		return math.Floor(length*p.Limit/p.Period) + p.Burst, true
	case p.Name == TokenBucket:
		return p.Burst + length*p.Limit/p.Period + 1e-6, true
	case p.Name == SlidingWindowLog:
		return p.Limit, length < p.Period
	case p.Buckets > 0: // S buckets in a row
		w := p.Period / float64(p.Buckets)
		return p.Limit, math.Floor(float64(to)/w)-math.Floor(float64(from)/w) < float64(p.Buckets)
	case p.Name == FixedWindow && p.Cadence == escrow.Cadence{}:
		return p.Limit, window(from) == window(to)
	}
	return p.Limit, p.Cadence.At(escrow.Millis(from)) == p.Cadence.At(escrow.Millis(to))
}

// A state written with different parameters of the same kind is carried over without losing usage:
// units that were just used cannot be used again. Buckets of the same length are kept as they are.
func TestOtherParameters(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		old := Params{
			Name: SlidingWindow, Limit: 10, Period: float64(rapid.IntRange(100, 1000).Draw(t, "period")),
			Buckets: rapid.IntRange(1, 12).Draw(t, "buckets"),
		}
		now := old
		now.Period, now.Buckets = float64(rapid.IntRange(100, 1000).Draw(t, "period then")), rapid.IntRange(1, 12).Draw(t, "buckets then")
		a, _ := New(old)
		b, _ := New(now)
		s, at, last := State{}, int64(1_700_000_000_000), int64(0)
		for range rapid.IntRange(1, 10).Draw(t, "calls") {
			at += rapid.Int64Range(0, 60).Draw(t, "after")
			if a.Check(&s, at, 1).Allowed {
				last = at
			}
		}
		used := 10 - a.Peek(&s, last).Remaining
		if left := b.Peek(&s, last).Remaining; left > 10-used && old.Period/float64(old.Buckets) != now.Period/float64(now.Buckets) {
			t.Fatalf("%d units were used, and %d of 10 are left with %+v", used, left, now)
		}
		before := b.Peek(&s, last)
		b.Check(&s, last, float64(before.Remaining+1))
		if got := b.Peek(&s, last); got != before {
			t.Fatalf("a denial changed %+v to %+v", before, got)
		}
		if before.Remaining > 0 {
			b.Check(&s, last, float64(before.Remaining))
			if got := b.Peek(&s, last); got.Allowed {
				t.Fatalf("all was used, and %+v", got)
			}
		}
		checkCodec(t, &s)
		if b.Peek(&s, s.Expires()) != b.Peek(&State{}, s.Expires()) {
			t.Fatal("the state never ends")
		}
	})
}

// After a change of the bucket length, the merged units leave the window together with the bucket
// that they were merged into.
func TestOtherBuckets(t *testing.T) {
	const t0 = 1_700_000_000_000
	before, after, s := must(t, slidingOf(10, 100, 10)), must(t, slidingOf(10, 100, 1)), State{}
	before.Check(&s, t0+20, 3)
	before.Check(&s, t0+80, 3)
	for _, want := range []struct{ at, left int64 }{{80, 4}, {99, 4}, {100, 4}, {150, 7}, {175, 8}, {191, 10}} {
		if got := after.Peek(&s, t0+want.at).Remaining; got != want.left {
			t.Errorf("%d remaining after %d ms, want %d", got, want.at, want.left)
		}
	}
}

// A state of a different kind is treated as cold. GCRA and TokenBucket are of one kind.
func TestOtherKind(t *testing.T) {
	const now = 1_700_000_000_000
	all := []Params{gcraOf(5, 1000, 5), bucketOf(5, 1), fixedOf(5, 1000), slidingOf(5, 1000, 10), logOf(5, 1000)}
	for i, p := range all {
		for j, q := range all {
			s, st := State{}, must(t, q)
			must(t, p).Check(&s, now, 5)
			if got, want := st.Peek(&s, now).Allowed, i != j && max(i, j) > 1; got != want {
				t.Errorf("%s after all of %s was used: allowed %t, want %t", q.Name, p.Name, got, want)
			}
			st.Check(&s, now, 5)
			if st.Peek(&s, now).Allowed {
				t.Errorf("%s after %s: all was used, and more is there", q.Name, p.Name)
			}
		}
	}
}

// An invalid cost is denied and changes nothing, and Forecast reports nothing spendable for it.
func TestInvalidCost(t *testing.T) {
	for _, p := range []Params{gcraOf(5, 1000, 5), bucketOf(5, 1), fixedOf(5, 1000), slidingOf(5, 1000, 10), logOf(5, 1000)} {
		st := must(t, p)
		for _, cost := range []float64{0, -1, math.Copysign(0, -1), math.NaN(), math.Inf(1), math.Inf(-1), MaxCost + 1, math.MaxFloat64} {
			s := State{}
			if d := st.Check(&s, 1000, cost); d != (Decision{Limit: 5}) || s != (State{}) {
				t.Errorf("%s: Check of %v = %+v, %+v", p.Name, cost, d, s)
			}
			if f := st.Forecast(&s, 1000, cost); f.SpendableNow != 0 || f.NextReplenishAt < 1000 {
				t.Errorf("%s: Forecast of %v = %+v", p.Name, cost, f)
			}
		}
		if d := st.Check(&State{}, 1000, MaxCost); d.Allowed || d.ResetAt == 0 {
			t.Errorf("%s: Check of the largest cost = %+v", p.Name, d)
		}
	}
}

// Instants outside [0, MaxInstant] are clamped.
func TestInstants(t *testing.T) {
	for _, p := range []Params{
		gcraOf(5, 1000, 5), bucketOf(5, 1), fixedOf(5, 1000), slidingOf(5, 1000, 10), logOf(5, 1000),
		quotaOf(5, escrow.Cadence{Kind: escrow.CalendarMonth}),
	} {
		st := must(t, p)
		for _, now := range []int64{math.MinInt64, -1, maxInstant + 1, math.MaxInt64} {
			in := min(max(now, 0), maxInstant)
			var s, want State
			if x, y := st.Check(&s, now, 2), st.Check(&want, in, 2); x != y || !bytes.Equal(s.Append(nil), want.Append(nil)) {
				t.Errorf("%s: Check(%d) = %+v, at %d %+v", p.Name, now, x, in, y)
			}
			if x, y := st.Peek(&s, now), st.Peek(&s, in); x != y {
				t.Errorf("%s: Peek(%d) = %+v, at %d %+v", p.Name, now, x, in, y)
			}
			if x, y := st.Forecast(&s, now, 2), st.Forecast(&s, in, 2); x != y {
				t.Errorf("%s: Forecast(%d) = %+v, at %d %+v", p.Name, now, x, in, y)
			}
		}
	}
}

// A cost that is too small to change gcra's float64 arrival time is still charged.
func TestNothingIsFree(t *testing.T) {
	const now = 1_700_000_000_000
	g, s, passed := must(t, gcraOf(1e6, 1000, 1)), State{}, 0
	for passed < 1000 && g.Check(&s, now, 1e-6).Allowed {
		passed++
	}
	if passed == 1000 {
		t.Errorf("%d tiny costs passed without end, of a burst that lasts %v ms", passed, 1e-3)
	}
}
