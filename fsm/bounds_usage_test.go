package fsm

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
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
			check("busy", limit+1) // No estimate has caused this denial.
			if crowded := j.m.StateUsage().Crowded; crowded != nil {
				t.Errorf("before a denial because of the estimate, the crowded policies are %+v", crowded)
			}
			for key, want := range map[string]int{"busy": estimate, "paused": 0} {
				allowed, denied := 0, 0
				for got := check(key, 1); got != strategy.ReasonBlocked && denied <= limit; got = check(key, 1) {
					if got == strategy.ReasonNone {
						allowed++
						continue
					}
					denied++
					crowded := j.m.StateUsage().Crowded
					if got != strategy.ReasonTooManyKeys || !slices.Equal(crowded, []CrowdedPolicy{{"login", CrowdedEarlier}}) {
						t.Errorf("%s is denied with %v, and the crowded policies are %+v", key, got, crowded)
					}
				}
				if allowed != limit-want || denied != want {
					t.Errorf("%s is blocked after %d admissions and %d denials, want %d and %d", key, allowed, denied, limit-want, want)
				}
			}
		})
	}
}

// In a full policy, the entries of a sliding window are merged, and expire later than they should. That must not block their key.
func TestMergedEntriesBeginNoBlock(t *testing.T) {
	const limit, interval = 40, oneHour/40 + 1000
	j := (&flood{policy: "strategy: slidingWindowLog, limit: 40, period: 1h, blockFor: 2h"}).start(t, 1<<20, "p")
	check := func() strategy.Reason { return j.must(NewCheck("p", 1, "steady")).Decisions[0].Reason }
	check()
	floodNamed("pauses").run(j, "p", 14, 50)
	j.must(SetBounds{1 << 18})
	reasons := make(map[strategy.Reason]int)
	for i := range 3 * limit {
		if i == limit {
			j.must(SetBounds{64 << 20}) // The policy has room for a block again.
			j.restart()
		}
		j.now += interval
		got := check()
		reasons[got]++
		if got != strategy.ReasonNone && len(j.m.StateUsage().Crowded) == 0 {
			t.Fatalf("request %d is denied with %v, and no policy is crowded", i, got)
		}
	}
	if reasons[strategy.ReasonTooManyKeys] == 0 || len(reasons) != 2 || len(j.m.StateUsage().Crowded) > 0 {
		t.Errorf("a key within its limit gets %v, and in the end the state is %+v", reasons, j.m.StateUsage())
	}
}

// A customer with a plan is counted exactly in the further windows too, once the usage from before the plan has ended.
func TestWindowsOfACustomerIgnoreTheSketch(t *testing.T) {
	for _, window := range []string{"limit: 2, period: 1h", "strategy: gcra, limit: 2, period: 1h"} {
		j := (&flood{policy: "limit: 100000, period: 100d, maxKeys: 1, plans: {pro: {limit: 200000}}, windows: {w: {" + window + "}}"}).
			start(t, 4<<20, "shop")
		allowed := func(key string) (n int) {
			for range 3 {
				if j.must(NewCheck("shop", 1, key)).Decisions[0].Allowed {
					n++
				}
			}
			return n
		}
		fillSketch := func() {
			for i := range 20_000 {
				j.must(NewCheck("shop", 2, floodKey(i, 12)))
			}
		}
		allowed("known")
		j.must(planOf("shop", "early", 0))
		before := allowed("late")
		j.must(planOf("shop", "late", 0))
		if after := allowed("late"); before != 2 || after != 0 {
			t.Errorf("%s: a key gets %d requests in the sketch, and %d more with its plan", window, before, after)
		}
		j.now += 2 * oneHour
		j.sweepAll()
		j.restart()
		fillSketch()
		if got := []int{allowed("early"), allowed("late"), allowed("free")}; !slices.Equal(got, []int{2, 2, 0}) {
			t.Errorf("%s: two customers and a new key get %v requests", window, got)
		}
	}
}

// Neither the definitions of a gateway nor a flood of keys keep an operator from adding a policy.
func TestOperatorHasRoomForAPolicy(t *testing.T) {
	j := (&flood{policy: monthlyPlans}).start(t, 2<<20, "a", "b", "c")
	put := func(name string, isConfined bool) error {
		return j.apply(Policies{Put: policiesOfFile(t, "  "+name+": {limit: 1, period: 1m}"), IsConfined: isConfined}).Results[0].Err
	}
	added := 0
	for put(fmt.Sprint("relayed-", added), true) == nil {
		added++
	}
	for _, name := range []string{"a", "b", "c"} {
		fillPolicy(j, name)
	}
	if err := put("own", false); err != nil {
		t.Errorf("after %d policies of a gateway: %v", added, err)
	}
	for i := 0; put(fmt.Sprint("own-", i), false) == nil; i++ {
		if i > 50 {
			t.Fatal("the policies of an operator are not bounded")
		}
	}
}

func TestConfinedCallerLeavesSomePoliciesToOperators(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	var all []policy.Policy
	for i := range policy.MaxPolicies - policiesKeptForOperators + 2 {
		all = append(all, fixed(fmt.Sprint("p", i), 1, 1000))
	}
	last := len(all) - 2
	for put := range slices.Chunk(all[:last], maxPolicyBatch) {
		j.must(Policies{Put: put, IsConfined: true})
	}
	j.must(Policies{Put: all[last : last+1]})
	j.must(Policies{Put: all[:1], IsConfined: true})
	if err := j.m.CheckPolicyChange(Policies{Put: all[last+1:], IsConfined: true}); !errors.Is(err, ErrExhausted) {
		t.Errorf("a further policy of a confined caller: %v", err)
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
