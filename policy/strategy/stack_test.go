package strategy

import "testing"

// TestCombine uses a limit of 10 per minute, and a limit of 15 per hour in which each unit costs
// double.
func TestCombine(t *testing.T) {
	const t0 = 1_700_002_800_000 // a boundary of an hour
	perMinute, perHour := must(t, fixedOf(10, 60_000)), must(t, fixedOf(15, 3_600_000))
	type step struct {
		at   int64
		cost float64
		want string
		left [2]int64 // in minute and hour, afterwards
	}
	for _, tt := range []struct {
		need  Need
		steps []step
	}{
		{All, []step{
			{0, 3, "allow, rem 7, reset 60000", [2]int64{7, 9}}, // the first has the fewest left
			{0, 2, "allow, rem 5, reset 60000", [2]int64{5, 5}}, // a tie goes to the first
			{0, 1, "allow, rem 3, reset 3600000", [2]int64{4, 3}},
			{0, 2, "deny, rem 3, reset 3600000, retry 3600000", [2]int64{4, 3}}, // nothing is charged
			{0, 5, "deny, rem 3, reset 3600000, retry 3600000", [2]int64{4, 3}}, // both deny: the longest wait
			{60_000, 1, "allow, rem 1, reset 3600000", [2]int64{9, 1}},
		}},
		{Any, []step{
			{0, 2, "allow, rem 11, reset 3600000", [2]int64{8, 11}},           // the one with the most left
			{0, 4, "allow, rem 4, reset 60000", [2]int64{4, 3}},               // hour had 3 left
			{0, 2, "allow, rem 2, reset 60000", [2]int64{2, 3}},               // hour denies and is not charged
			{0, 3, "deny, rem 2, reset 60000, retry 60000", [2]int64{2, 3}},   // the shortest wait
			{59_000, 1, "allow, rem 1, reset 60000", [2]int64{1, 1}},          // a tie goes to the first
			{3_600_000, 7, "allow, rem 3, reset 3660000", [2]int64{3, 1 + 0}}, // 14 of 15
		}},
	} {
		minute, hour := &State{}, &State{}
		for i, s := range tt.steps {
			d := Combine(tt.need, []Decision{perMinute.Test(minute, t0+s.at, s.cost), perHour.Test(hour, t0+s.at, 2*s.cost)}).Decision()
			if d.Allowed {
				perMinute.Check(minute, t0+s.at, s.cost)
				perHour.Check(hour, t0+s.at, 2*s.cost)
			}
			got := published(d, t0)
			left := [2]int64{perMinute.Peek(minute, t0+s.at).Remaining, perHour.Peek(hour, t0+s.at).Remaining}
			if got != s.want || left != s.left {
				t.Errorf("need %d, step %d: %s and then %v; want %s and %v", tt.need, i, got, left, s.want, s.left)
			}
		}
	}
}
