package concurrency

import "testing"

// A probe lowers the limit, samples only requests that ran at low concurrency, and then replaces
// the minimum RTT.
func TestRecalibration(t *testing.T) {
	cfg := DefaultConfig()
	cfg.MinLimit, cfg.InitialLimit, cfg.Recalibration = 2, 40, Recalibration{Every: 1000, Limit: 2, Samples: 2}
	l := New(cfg)
	for i, s := range []struct {
		now, rtt Millis
		inFlight int64
		dropped  bool
		ceiling  int64
		lowest   Millis
	}{
		{1, 5, 1, false, 40, 5}, {1000, 50, 1, false, 40, 5}, {1001, 50, 1, false, 2, 5},
		{1002, 1, 30, false, 2, 5}, {1003, 1, 1, true, 2, 5}, {1004, 20, 2, false, 2, 5}, {1005, 30, 1, false, 40, 20},
		{2004, 50, 1, false, 40, 20}, {2005, 50, 1, false, 2, 20},
	} {
		l.Observe(s.now, s.rtt, s.inFlight, s.dropped)
		var err error
		l, _, err = Decode(cfg, l.Append(nil))
		if lowest, _ := l.LowestRTT(); err != nil || l.Limit() != s.ceiling || lowest != s.lowest || l.Estimate() != 40 {
			t.Fatalf("after sample %d: limit %d, lowest %d, estimate %d, %v", i, l.Limit(), lowest, l.Estimate(), err)
		}
	}
	l.Observe(2006, 7, 1, false)
	cfg.Recalibration = Recalibration{}
	l.Reconfigure(cfg)
	if l, _, err := Decode(cfg, l.Append(nil)); err != nil || l.Limit() != 40 {
		t.Errorf("switched off in a probe: limit %d, %v", l.Limit(), err)
	}
}

// TestAggregate checks the example in the ThrottleKit contract.
func TestAggregate(t *testing.T) {
	if median, least := Median.Of([]int64{12, 4, 9, 6}), Minimum.Of([]int64{12, 4, 9, 6}); median != 6 || least != 4 {
		t.Errorf("median %d, minimum %d", median, least)
	}
}
