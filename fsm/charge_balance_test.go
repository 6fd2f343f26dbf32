package fsm

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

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

// A balance that is added long after a recovery serves at once, unless it shares the count of one that is still held.
func TestBalanceAddedAfterARecovery(t *testing.T) {
	for _, tt := range []struct {
		policy string
		after  clock.Millis
		left   int
		reason strategy.Reason
	}{
		{"added: {limit: 5, period: never}", 30 * dayMillis, 0, strategy.ReasonRecovering},
		{"added: {limit: 5, period: never}", 32 * dayMillis, 5, strategy.ReasonInsufficientBalance},
		{"added: {limit: 5, period: never, counter: p}", 32 * dayMillis, 0, strategy.ReasonRecovering},
		{"p: {limit: 6, period: never}", 32 * dayMillis, 0, strategy.ReasonRecovering},
	} {
		j := newHoldJournal(t, "{limit: 5, period: never}")
		j.recoverAt(j.now, false)
		j.now += tt.after
		put := policiesOfFile(t, "  "+tt.policy)
		j.must(Policies{Put: put})
		j.expectLeft("k", 0, strategy.ReasonRecovering)
		j.p = put[0]
		j.expectLeft("k", tt.left, tt.reason)
	}
}
