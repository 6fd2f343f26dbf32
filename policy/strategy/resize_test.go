package strategy

import (
	"math"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

const resizeStart = 1_700_000_000_000

// tenPerMinute has a limit of 10 under every strategy without fixed windows.
var tenPerMinute = []Params{
	gcraOf(10, 60_000, 10), {Name: TokenBucket, Limit: 10, Period: 60_000, Burst: 10},
	{Name: Leaky, Limit: 10, Period: 60_000, MaxDelay: 59_999},
	slidingOf(10, 60_000, 6), logOf(10, 60_000), rollingOf(10, 60_000, 6),
	{Name: GCRA, Limit: 10, Period: 0.001, Burst: 10}, // the fast variant
}

// drain returns how many requests of cost 1 are admitted at now, and charges them.
func drain(by Strategy, s *State, now int64) (n int) {
	for n < 10_000 && by.Check(s, now, 1).Allowed {
		n++
	}
	return n
}

func TestChangeOfLimitKeepsTheUnitsInUse(t *testing.T) {
	for _, p := range tenPerMinute {
		for _, tt := range []struct{ used, limit, want int64 }{{10, 15, 5}, {8, 5, 0}, {3, 5, 2}, {10, 1000, 990}} {
			for _, converts := range []bool{false, true} {
				before, after, s := must(t, p), must(t, p.Resized(tt.limit, 0)), State{}
				for range tt.used {
					before.Check(&s, resizeStart, 1)
				}
				if converts {
					Convert(before, after, &s, resizeStart)
				}
				d := after.Peek(&s, resizeStart)
				if got := drain(after, &s, resizeStart); int64(got) != tt.want || d.Remaining != tt.want || d.Limit != tt.limit {
					t.Errorf("%+v: %d used, then a limit of %d: %+v, and %d admitted, want %d", p, tt.used, tt.limit, d, got, tt.want)
				}
				if got := drain(before, &s, resizeStart); int64(got) != max(0, 10-max(tt.used, tt.limit)) {
					t.Errorf("%+v: %d more admitted when the limit returns from %d to 10", p, got, tt.limit)
				}
			}
		}
	}
}

// A limit that is high enough changes gcra to its fast variant, which has another kind of state.
func TestChangeToTheFastVariantKeepsTheUnitsInUse(t *testing.T) {
	p := gcraOf(10, 1000, 10)
	slow, fast, s := must(t, p), must(t, p.Resized(1e8, 15)), State{}
	first, second, third := drain(slow, &s, resizeStart), drain(fast, &s, resizeStart), drain(slow, &s, resizeStart)
	if first != 10 || second != 5 || third != 0 {
		t.Errorf("admitted %d, %d and %d, want 10, 5 and 0", first, second, third)
	}
}

func TestConvertChangesTheRateAtOnce(t *testing.T) {
	for _, p := range tenPerMinute[:3] {
		large, small, s := must(t, p.Resized(1000, 0)), must(t, p), State{}
		large.Check(&s, resizeStart, 20)
		Convert(large, small, &s, resizeStart+600) // 10 units have been given back.
		// The state would have expired by now under the large limit.
		if got := Used(small, &s, resizeStart+6600); math.Abs(got-9) > 1e-3 {
			t.Errorf("%s: %v units are in use, want 9", p.Name, got)
		}
		drain(large, &s, resizeStart+6600)
		Convert(large, small, &s, resizeStart+6600)
		d := small.Check(&s, resizeStart+6600, 1)
		if d.Allowed || d.RetryAfter > 60_001 || d.ResetAt != s.Expires() || !small.Peek(&s, resizeStart+6600+d.RetryAfter).Allowed {
			t.Errorf("%s: %+v with 1000 units in use, want a wait of one period", p.Name, d)
		}
	}
}

// However requests alternate between limits, they get no more than the largest limit alone allows,
// a denial changes nothing, its retry time holds, and the state can be restored.
func TestAlternatingLimitsCreateNoUnits(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		p := rapid.SampledFrom(tenPerMinute[:6]).Draw(t, "params")
		largest := rapid.Int64Range(1, 40).Draw(t, "largest")
		var s, alone State
		top, last := new(Builder).Build(p.Resized(largest, 0)), new(Builder).Build(p.Resized(largest, 0))
		now := int64(resizeStart)
		for range 60 {
			by := new(Builder).Build(p.Resized(rapid.Int64Range(1, largest).Draw(t, "limit"), 0))
			now += rapid.SampledFrom([]int64{0, 0, 0, 1, 700, 9000}).Draw(t, "later")
			if rapid.Bool().Draw(t, "by a record") {
				Convert(last, by, &s, now)
			}
			last = by
			switch d := by.Check(&s, now, 1); {
			case d.Allowed:
				top.Consume(&alone, now, 1)
				if used := Used(top, &alone, now); used > float64(largest)+1 || p.Name != Leaky && used > float64(largest)+1e-3 {
					t.Fatalf("%v units are in use under the largest limit, %d", used, largest)
				}
			case !by.Test(&s, now+d.RetryAfter, 1).Allowed || by.Test(&s, now+d.RetryAfter-1, 1).Allowed:
				t.Fatalf("the retry time of %+v is wrong", d)
			}
			checkCodec(t, &s)
		}
	})
}

func TestRefundRemovesTheNewestCharges(t *testing.T) {
	for _, p := range tenPerMinute[:6] {
		by, s, without := must(t, p), State{}, State{}
		by.Check(&without, resizeStart, 5)
		by.Check(&s, resizeStart, 6)
		by.Check(&s, resizeStart+11_000, 4)
		if got := Refund(by, &s, resizeStart+11_000, 5); got != 5 {
			t.Errorf("%s: refunded %v, want 5", p.Name, got)
		}
		s, _, err := Decode(s.Append(nil))
		if err != nil {
			t.Fatalf("%s: %v", p.Name, err)
		}
		for _, later := range []int64{11_000, 20_000, 62_000, 70_000} {
			if got, want := Used(by, &s, resizeStart+later), Used(by, &without, resizeStart+later); math.Abs(got-want) > 1e-3 {
				t.Errorf("%s: %v units are in use after %d ms, want %v", p.Name, got, later, want)
			}
		}
		if got := Refund(by, &s, resizeStart+11_000, MaxCost); got > 5 || s.Expires() != 0 || drain(by, &s, resizeStart+11_000) != 10 {
			t.Errorf("%s: a refund of everything gave back %v", p.Name, got)
		}
	}
}

func TestRefundChargeLeavesLaterChargesAlone(t *testing.T) {
	for _, p := range tenPerMinute[:6] {
		by, s, without := must(t, p), State{}, State{}
		if _, isPaced := by.(pacedStrategy); isPaced {
			continue
		}
		for i, cost := range []float64{2, 3, 4} {
			at := resizeStart + int64(i)*20_000
			by.Check(&s, at, cost)
			if i != 1 {
				by.Check(&without, at, cost)
			}
		}
		const now = resizeStart + 50_000
		if got := RefundCharge(by, &s, now, resizeStart+20_000, 3); got != 3 {
			t.Errorf("%s: refunded %v, want 3", p.Name, got)
		}
		s, _, err := Decode(s.Append(nil))
		if err != nil {
			t.Fatalf("%s: %v", p.Name, err)
		}
		for later := int64(0); later < 80_000; later += 5000 {
			if got, want := Used(by, &s, now+later), Used(by, &without, now+later); math.Abs(got-want) > 1e-3 {
				t.Errorf("%s: %v units are in use after %d ms, want %v", p.Name, got, later, want)
			}
		}
		if got := RefundCharge(by, &s, now, resizeStart+20_000, MaxCost); got != 4 || Used(by, &s, now) != 2 {
			t.Errorf("%s: a refund of everything since the second charge gave back %v", p.Name, got)
		}
		if got := RefundCharge(by, &s, now, resizeStart, MaxCost); got != 2 || s.Expires() != 0 {
			t.Errorf("%s: a refund of everything gave back %v", p.Name, got)
		}
	}
}

func TestUnlimitedKeysAreCounted(t *testing.T) {
	for _, p := range tenPerMinute[:6] {
		by, s := must(t, p), State{}
		for range 50 {
			CountUnlimited(by, &s, resizeStart, 1)
		}
		if got := drain(must(t, p.Resized(60, 0)), new(s.Clone()), resizeStart); got != 10 {
			t.Errorf("%s: %d admitted under a limit of 60 after 50 unlimited requests", p.Name, got)
		}
		now := int64(resizeStart)
		for range 6000 { // 600 a minute, for 10 minutes
			now += 100
			CountUnlimited(by, &s, now, 1)
		}
		if got := Used(by, &s, now); got < 590 || got > 620 || s.Expires() > now+70_000 {
			t.Errorf("%s: %v units are in use for %d ms, want those of about one period", p.Name, got, s.Expires()-now)
		}
	}
}

// Every size gives a strategy whose states can be restored, and building it does not allocate.
func TestAnySizeIsUsable(t *testing.T) {
	extremes := []int64{0, 1, 7, 1 << 30, MaxNumber}
	for _, p := range append([]Params{gcraOf(0.001, 1e9, 1), bucketOf(1e6, 1e-3), logOf(5, 1e9)}, tenPerMinute...) {
		var s State
		last := must(t, p)
		for i := range len(extremes) * len(extremes) {
			q := p.Resized(extremes[i%len(extremes)], extremes[i/len(extremes)]).Clamped()
			by := must(t, q)
			Convert(last, by, &s, resizeStart)
			by.Consume(&s, resizeStart, MaxCost)
			CountUnlimited(by, &s, resizeStart, MaxCost)
			summary := Scale{must(t, p), Rate(by)}.Add(Summary{}, by, &s, resizeStart, 1)
			if _, _, err := DecodeSummary(summary.Append(nil)); err != nil {
				t.Fatalf("%+v: %v", q, err)
			}
			if _, _, err := Decode(s.Append(nil)); err != nil {
				t.Fatalf("%+v: %v", q, err)
			}
			last = by
		}
		b := new(Builder)
		if n := testing.AllocsPerRun(10, func() { last = b.Build(p.Resized(15, 0).Clamped()) }); n != 0 {
			t.Errorf("%s: %v allocations", p.Name, n)
		}
	}
}
