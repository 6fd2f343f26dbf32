package fsm

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// The first tenant that arrives after a recovery cannot take the share of another recent tenant,
// however old the recovered state is.
func TestRecoveryKeepsTenants(t *testing.T) {
	for _, age := range []clock.Millis{-3, 0, 1, 30} { // of the recovered state, in windows
		for _, idle := range []clock.Millis{0, 1} { // windows between the tenant's request and that state
			t.Run(fmt.Sprintf("age %d, idle %d", age, idle), func(t *testing.T) {
				j := newHoldJournal(t, "{limit: 20, period: 24h, fairShare: true}")
				j.spend(&j.p, "late", 8)
				j.now += idle * dayMillis
				j.spend(&j.p, "early", 1)
				j.recoverAt(j.now+age*dayMillis, false)
				j.expectLeft("late", 0, strategy.ReasonRecovering)

				j.now += dayMillis
				j.expectLeft("early", 10, strategy.ReasonFairShare)
				j.expectLeft("late", 10, strategy.ReasonLimit)
			})
		}
	}
}

// A fair share that is reopened in a later window keeps its recent tenants, but neither their usage
// nor the tenants that had already left.
func TestReopenInLaterWindowKeepsTenants(t *testing.T) {
	j := newHoldJournal(t, "{limit: 20, period: 24h, fairShare: true}")
	j.spend(&j.p, "gone", 1)
	j.now += 2 * dayMillis
	j.spend(&j.p, "late", 8)
	j.recoverAt(j.now+30*dayMillis, true)
	j.expectLeft("early", 10, strategy.ReasonFairShare)
	j.expectLeft("late", 10, strategy.ReasonLimit)
}

// A tenant that the policy names keeps its share across a recovery, even before its first request.
func TestRecoveryKeepsNamedTenants(t *testing.T) {
	j := newHoldJournal(t, "{limit: 20, period: 24h, fairShare: true, patterns: {named: {weight: 3}}}")
	j.recoverAt(j.now+dayMillis, false)
	if s, err := j.m.Keys().Describe("p", "named", policy.Requested{}, j.now); err != nil || s.Limit != 20 {
		t.Errorf("Describe() = %+v, %v; want the policy's limit during the hold", s, err)
	}

	j.now += dayMillis
	j.expectLeft("early", 5, strategy.ReasonFairShare)
	j.expectLeft("named", 15, strategy.ReasonLimit)
}
