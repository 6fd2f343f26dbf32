package strategy

import "testing"

// A rate pays off a debt at its own speed, and forgets what would take longer than an hour.
func TestConsumeBlocksUntilTheDebtIsPaid(t *testing.T) {
	const start, hour = 1_700_000_000_000, 3_600_000
	for _, p := range []Params{
		{Name: GCRA, Limit: 10, Burst: 10, Period: 10_000},
		{Name: TokenBucket, Burst: 10, Limit: 1, Period: 1000},
		{Name: Leaky, Limit: 1, Period: 1000, MaxDelay: 9000},
	} {
		by, err := New(p)
		if err != nil {
			t.Fatal(err)
		}
		for cost, blocked := range map[float64]int64{30: 20_000, MaxCost: hour} {
			var s State
			by.Consume(&s, start, cost)
			if by.Peek(&s, start+blocked-1000).Allowed || !by.Peek(&s, start+blocked+1001).Allowed {
				t.Errorf("%s: a cost of %v does not block the key for about %d ms", p.Name, cost, blocked)
			}
		}
	}
}

func TestConsumeBoundsTheLog(t *testing.T) {
	by := newWindowLog(Params{Limit: 3, Period: 1000})
	var s State
	for now := range int64(100) {
		by.Consume(&s, now, 1)
	}
	if n := len(s.history.items()); n > 3+100*logSlots/1000+1 {
		t.Errorf("the log has %d items under a limit of 3", n)
	}
	if used := Used(&by, &s, 99); used != 100 {
		t.Errorf("%v units are in use, want all 100", used)
	}
	if by.Peek(&s, 1096).Allowed || !by.Peek(&s, 1097).Allowed {
		t.Error("the key is not allowed again when its third newest unit leaves the window")
	}
}
