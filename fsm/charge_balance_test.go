package fsm

import "testing"

// TestBalancesAreLostOnlyWithConsent changes a balance of which nothing was spent yet.
func TestBalancesAreLostOnlyWithConsent(t *testing.T) {
	const balance = "limit: 0, period: never"
	for after, isLost := range map[string]bool{
		deletion: true, perMonth: true, perSecond: true, gcraPerDay: true, balance + ", counter: other": true,
		balance + ", overdraft: true, maxKeys: 1":             false,
		balance + ", shadow: true":                            false,
		balance + ", windows: {day: {limit: 10, period: 1d}}": false,
	} {
		t.Run(after, func(t *testing.T) {
			j := newChangeJournal(t, balance)
			j.must(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 500})
			j.pass(10_000 * oneHour)
			effects := j.plan(after)
			if needsConsent := len(effects) > 0 && effects[0].NeedsConsent; needsConsent != isLost {
				t.Errorf("the plan has the effects %+v; want consent: %v", effects, isLost)
			}
			j.change(after)
			j.pass(oneHour)
			j.change(balance)
			if isLost {
				j.wantLeft("ann", 0)
			} else {
				j.wantLeft("ann", 500)
			}
		})
	}
}
