package fsm

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The first tenant that arrives after a recovery cannot take the fair share of another recent tenant,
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

// A tenant that a new policy names is expected before its first request, also after a recovery.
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

// A request that the hold denies makes its tenant active, like any other denied request. That matters
// if the recovered state lacks the tenant, or if the nodes start many windows after the recovery.
func TestHoldMakesTenantsActive(t *testing.T) {
	lease := func(want escrow.Credits) func(holdJournal) {
		return func(j holdJournal) {
			j.must(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "late", Want: want}}})
		}
	}
	for _, tt := range []struct {
		name      string
		request   func(holdJournal)
		activates bool
	}{
		{"check", func(j holdJournal) { j.expectLeft("late", 0, strategy.ReasonRecovering) }, true},
		{"check of a blocked tenant", func(j holdJournal) {
			j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "late", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
			j.expectLeft("late", 0, strategy.ReasonBlocked)
		}, false},
		{"lease", lease(5), true},
		{"lease of no credits", lease(0), false},
		{"peek", func(j holdJournal) {
			if _, err := j.m.Peek("p", "late", policy.Requested{}, j.now); err != nil {
				j.t.Fatal(err)
			}
		}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newHoldJournal(t, "{limit: 20, period: 1m, fairShare: true}")
			j.recoverAt(j.now, false)
			j.must(Step{To: j.now + 590_000})
			j.now = j.m.Now()
			tt.request(j)
			j.must(Reopen{All: true})
			j.reload()

			j.now += 10_000 // The next window begins.
			if tt.activates {
				j.expectLeft("early", 10, strategy.ReasonFairShare)
			} else {
				j.expectLeft("early", 20, strategy.ReasonLimit)
			}
		})
	}
}

func TestHoldOpensNoAccountBeyondMaxKeys(t *testing.T) {
	j := newHoldJournal(t, "{limit: 20, period: 24h, fairShare: true, maxKeys: 2}")
	j.recoverAt(j.now, false)
	for _, tenant := range []string{"a", "b", "c", "d"} {
		j.expectLeft(tenant, 0, strategy.ReasonRecovering)
	}
	j.now += dayMillis
	j.expectLeft("a", 10, strategy.ReasonFairShare)
}
