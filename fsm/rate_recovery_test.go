package fsm

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestRateStatesAreSafeAfterRecovery checks that a recovered cluster admits only requests that a cluster
// without data loss would also have admitted, whatever a key had used before the recovery.
func TestRateStatesAreSafeAfterRecovery(t *testing.T) {
	for _, p := range []strategy.Params{
		{Name: strategy.GCRA, Limit: 5, Period: 100, Burst: 3},
		{Name: strategy.GCRA, Limit: 5000, Period: 1, Burst: 300},
		{Name: strategy.TokenBucket, Burst: 4.5, Limit: 70, Period: 1000},
		{Name: strategy.Leaky, Limit: 30, Period: 1000, MaxDelay: 90},
		{Name: strategy.SlidingWindow, Limit: 6, Period: 100, Buckets: 5},
		{Name: strategy.SlidingWindowLog, Limit: 6, Period: 100},
		{Name: strategy.SlidingWindow, Limit: 6, Period: 100, Buckets: 4},
	} {
		t.Run(string(p.Name), func(t *testing.T) {
			property.Check(t, func(t *rapid.T) {
				s, err := strategy.New(p)
				if err != nil {
					t.Fatal(err)
				}
				now := int64(1_700_000_000_000)
				var all strategy.State // the key's state without data loss
				use := func(state *strategy.State) (cost int64, ok bool) {
					now += rapid.Int64Range(0, 40).Draw(t, "later")
					cost = rapid.Int64Range(1, 3).Draw(t, "cost")
					return cost, s.Check(state, now, float64(cost)).Allowed
				}
				for range rapid.IntRange(0, 12).Draw(t, "before") {
					use(&all)
				}
				m := Machine{state: state{recovery: Recovery{At: clock.Millis(now)}}}
				x := policyState{Policy: policy.Policy{Name: "p"}, rate: s}
				m.setUsageAfterRecovery(&x)
				after := x.usageAfterRecovery.State(s, now)
				for range 12 {
					if cost, ok := use(&after); ok && !s.Check(&all, now, float64(cost)).Allowed {
						t.Fatalf("%d admitted at %d, which the limit does not allow", cost, now)
					}
				}
			})
		})
	}
}
