package fsm

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A key that has started from the sketch's estimate is denied early. That denial names its cause, begins no block, and is reported
// for as long as it can happen.
func TestDenialsBecauseOfOtherKeysAreReported(t *testing.T) {
	for _, limit := range []string{"", "strategy: gcra, ", "strategy: slidingWindowLog, "} {
		t.Run(limit, func(t *testing.T) {
			j := newJournal(t, DefaultSettings())
			j.now = in2027(1, 15, 0)
			put := func(maxKeys string) {
				j.must(Policies{Put: policiesOfFile(t, "  login: {"+limit+"limit: 3, period: 1h, blockFor: 2h"+maxKeys+"}")})
			}
			wantCrowding := func(want ...CrowdedPolicy) {
				t.Helper()
				if got := j.m.StateUsage().Crowded; !slices.Equal(got, want) {
					t.Errorf("the crowded policies are %+v, want %+v", got, want)
				}
			}
			reasonOfLast := func(keys ...string) strategy.Reason {
				return j.must(NewCheck("login", 1, keys...)).Decisions[len(keys)-1].Reason
			}
			put(", maxKeys: 1")
			reasonOfLast("known")
			wantCrowding()
			reasonOfLast("guest", "reserver")
			wantCrowding(CrowdedPolicy{"login", CrowdedByMaxKeys})

			put("")
			wantCrowding(CrowdedPolicy{"login", CrowdedBySketch})
			for range 2 {
				if got := reasonOfLast("guest", "guest", "guest"); got != strategy.ReasonTooManyKeys {
					t.Errorf("a key that has started from an estimate is denied with %v", got)
				}
			}
			reservation := j.must(reservationOf("login", "reserver", 0)).Reservation
			j.must(&Settle{ID: reservation.ID, Costs: []int64{1}})
			if got := reasonOfLast("reserver", "reserver"); got != strategy.ReasonTooManyKeys {
				t.Errorf("a key that has started from an estimate with a reservation is denied with %v", got)
			}
			if got := reasonOfLast("known", "known", "known"); got != strategy.ReasonBlocked {
				t.Errorf("a key that was always counted exactly is denied with %v", got)
			}

			j.now += 3 * oneHour
			j.sweepAll()
			wantCrowding()
			if got := reasonOfLast("guest", "guest", "guest", "guest"); got != strategy.ReasonBlocked {
				t.Errorf("after the estimate has expired, the key is denied with %v", got)
			}
		})
	}
}

// A key that never lets its state drain lacks the units of the estimate for good. It is blocked only once it has asked for them too.
func TestBusyKeyIsNotBlockedForAnExpiredEstimate(t *testing.T) {
	const limit, estimate, interval = 10, 6, oneHour / 10
	for _, name := range []string{"gcra", "tokenBucket"} {
		t.Run(name, func(t *testing.T) {
			j := newJournal(t, DefaultSettings())
			put := func(maxKeys string) {
				j.must(Policies{Put: policiesOfFile(t, "  login: {strategy: "+name+", limit: 10, period: 1h, blockFor: 2h"+maxKeys+"}")})
			}
			check := func(key string, cost int64) strategy.Reason {
				return j.must(NewCheck("login", cost, key)).Decisions[0].Reason
			}
			put(", maxKeys: 1")
			check("known", 1)
			check("busy", estimate)
			check("paused", estimate)
			put("")
			for i := range 3 * limit {
				if got := check("busy", 1); got != strategy.ReasonNone {
					t.Fatalf("request %d at the policy's rate is denied with %v", i, got)
				}
				if i < limit {
					check("paused", 1)
				}
				j.now += interval
				j.sweepAll()
				j.restart()
			}
			for key, want := range map[string]int{"busy": estimate, "paused": 0} {
				allowed, denied := 0, 0
				for got := check(key, 1); got != strategy.ReasonBlocked && denied <= limit; got = check(key, 1) {
					if got == strategy.ReasonNone {
						allowed++
					} else {
						denied++
					}
				}
				if allowed != limit-want || denied != want {
					t.Errorf("%s is blocked after %d admissions and %d denials, want %d and %d", key, allowed, denied, limit-want, want)
				}
			}
		})
	}
}

func TestPolicyWithoutRoomIsCrowded(t *testing.T) {
	for _, onMaxKeys := range []string{"sketch", "deny"} {
		j := (&flood{policy: "limit: 3, period: month, onMaxKeys: " + onMaxKeys}).start(t, 1<<20, "p")
		fillPolicy(j, "p")
		if got, want := j.m.StateUsage().Crowded, []CrowdedPolicy{{"p", CrowdedByStateSize}}; !slices.Equal(got, want) {
			t.Errorf("with %s, the crowded policies are %+v, want %+v", onMaxKeys, got, want)
		}
	}
}

func TestStateHasRoomUnderItsLeastMaxSize(t *testing.T) {
	j := floods[0].start(t, 8<<20, "p")
	keys := fillPolicy(j, "p")
	j.must(SetBounds{1 << 30})
	least := j.m.StateUsage().LeastMaxBytes
	j.must(SetBounds{least})
	if more := fillPolicy(j, "p") - keys; more < keys/20 || more > keys/2 {
		t.Errorf("a maximum size of %d bytes has room for %d keys beside the present %d", least, more, keys)
	}
	j.must(SetBounds{1 << 20})
	if usage := j.m.StateUsage(); usage.LeastMaxBytes < usage.Used {
		t.Errorf("after the maximum size was lowered, the state is %+v", usage)
	}
}
