package fsm

import (
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// slowPolicies allow 20 units, and give none back within the tests.
var slowPolicies = map[string]string{
	"quota":   "{limit: 20, period: month}",
	"tokens":  "{limit: 20, period: month, overdraft: true}",
	"pool":    "{limit: 20, period: 100d, overdraft: true}",
	"fair":    "{limit: 20, period: 100d, fairShare: true}",
	"gcra":    "{strategy: gcra, limit: 20, period: 100d}",
	"bucket":  "{strategy: tokenBucket, burst: 20, limit: 0.00001, period: 1s}",
	"sliding": "{strategy: slidingWindow, limit: 20, period: 100d}",
	"log":     "{strategy: slidingWindowLog, limit: 20, period: 100d}",
	"window":  "{strategy: gcra, limit: 1000, period: 1s, windows: {month: {limit: 20, period: month}}}",
}

// A holdJournal has one policy, named p.
type holdJournal struct {
	*journal
	p policy.Policy
}

func newHoldJournal(t *testing.T, text string) holdJournal {
	return newHoldJournalWith(t, text, DefaultSettings())
}

func newHoldJournalWith(t *testing.T, text string, s Settings) holdJournal {
	p := policiesOfFile(t, "  p: "+text)[0]
	j := holdJournal{newJournal(t, s), p}
	j.now = in2027(1, 15, 0)
	j.must(Policies{Put: []policy.Policy{p}})
	return j
}

// recoverAt recovers the cluster, and sets its clock to the given time.
func (j holdJournal) recoverAt(to clock.Millis, reopen bool) {
	j.t.Helper()
	j.must(Recover{Generation: j.m.NextGeneration(to), To: to, Reopen: reopen})
	j.now = to
	j.reload()
}

// expectLeft spends single units of a key until one is denied, and checks their number and the
// denial.
func (j holdJournal) expectLeft(key string, want int, reason strategy.Reason) {
	j.t.Helper()
	n, d := 0, j.spend(&j.p, key, 1)
	for ; d.Allowed && n < 100; n++ {
		d = j.spend(&j.p, key, 1)
	}
	if n != want || d.Reason != reason {
		j.t.Errorf("key %s got %d units and then %v, want %d and then %v", key, n, d.Reason, want, reason)
	}
}

// However a hold is ended, each kind of policy serves at once, and keeps the usage in the recovered
// state.
func TestReopenKeepsUsage(t *testing.T) {
	for kind, text := range slowPolicies {
		for way, reopen := range map[string]func(holdJournal){
			"service":    func(j holdJournal) { j.recoverAt(j.now+1000, true) },
			"clock back": func(j holdJournal) { j.recoverAt(j.now-5*dayMillis, true) },
			"by name": func(j holdJournal) {
				j.recoverAt(j.now+1000, false)
				j.now += 60_000
				j.expectLeft("k", 0, strategy.ReasonRecovering)
				if holds := j.m.Holds(j.now); len(holds) != 1 || holds[0].Policy != "p" || holds[0].Until < j.now+dayMillis {
					j.t.Errorf("Holds() = %+v", holds)
				}
				if out := j.apply(Reopen{Policies: []string{"p"}}); len(out.ChangedPolicies) == 0 {
					j.t.Error("the policy is not reported as changed")
				}
			},
			"after two recoveries and a clock step": func(j holdJournal) {
				j.recoverAt(j.now+1000, false)
				j.recoverAt(j.now+1000, false)
				j.must(Step{To: j.now + 5000})
				j.must(Reopen{All: true})
			},
		} {
			t.Run(kind+"/"+way, func(t *testing.T) {
				j := newHoldJournal(t, text)
				j.spend(&j.p, "k", 8)
				reopen(j)
				j.reload()
				if holds := j.m.Holds(j.now); holds != nil {
					t.Errorf("Holds() = %+v", holds)
				}
				j.expectLeft("k", 12, strategy.ReasonLimit)
				if j.p.Kind != policy.FairShare {
					j.expectLeft("unused", 20, strategy.ReasonLimit)
				}
			})
		}
	}
}

// Reopening removes only the usage that the hold has assumed, also from a key that was admitted
// meanwhile.
func TestReopenKeepsUsageSinceRecovery(t *testing.T) {
	j := newHoldJournal(t, slowPolicies["gcra"])
	j.spend(&j.p, "k", 8)
	j.recoverAt(j.now, false)
	j.now += 10*dayMillis + 60_000 // Two units come back.
	j.expectLeft("k", 2, strategy.ReasonRecovering)
	j.must(Reopen{Policies: []string{"p"}})
	j.expectLeft("k", 20-(8-2)-2, strategy.ReasonLimit)
}

// reserve makes a reservation for the key "k", which must be admitted.
func (j holdJournal) reserve(cost int64) {
	j.t.Helper()
	if res := j.must(estimated(60_000, Part{Policy: "p", Key: "k", Cost: cost})); res.Reservation == nil {
		j.t.Fatalf("a reservation of %d got %+v", cost, res.Decisions)
	}
}

// Units that are reserved or leased in the recovered state may have been spent, so they count as
// used. Under a rate, a key that has only such units has no rate state.
func TestReopenCountsPendingUnits(t *testing.T) {
	for kind, text := range slowPolicies {
		for _, tt := range []struct {
			used, reserved, leased int64
			// shift is how many ms the recovery moves the clock.
			shift clock.Millis
		}{
			{reserved: 4, shift: 1},
			{leased: 5, shift: 1},
			{used: 2, reserved: 4, leased: 5, shift: 1},
			{reserved: 4, shift: -5 * dayMillis},
			{used: 2, reserved: 4, leased: 5, shift: -5 * dayMillis},
		} {
			t.Run(fmt.Sprintf("%s/%+v", kind, tt), func(t *testing.T) {
				j := newHoldJournal(t, text)
				left := 20 - tt.used - tt.reserved
				if tt.used > 0 {
					j.spend(&j.p, "k", tt.used)
				}
				if tt.reserved > 0 {
					j.reserve(tt.reserved)
				}
				if want := escrow.Credits(tt.leased); want > 0 && j.p.GrantsLeases() {
					if got := j.leaseFor("e", "p", 0, 0, 0, want).Granted; got != want {
						t.Fatalf("%d credits were granted, want %d", got, want)
					}
					left -= tt.leased
				}
				j.recoverAt(j.now+tt.shift, true)
				j.expectLeft("k", int(left), strategy.ReasonLimit)
			})
		}
	}
}

// A recovery counts pending units under the key's own limit, which may be far above the policy's.
func TestReopenCountsPendingUnitsUnderTheKeysLimit(t *testing.T) {
	for _, kind := range []string{"quota", "gcra", "sliding", "log"} {
		for _, shift := range []clock.Millis{1, -5 * dayMillis} {
			t.Run(fmt.Sprint(kind, "/", shift), func(t *testing.T) {
				j := newHoldJournal(t, slowPolicies[kind])
				j.setSize("p", "k", policy.Size{Limit: 200})
				j.reserve(190)
				j.recoverAt(j.now+shift, true)
				j.expectLeft("k", 10, strategy.ReasonLimit)
			})
		}
	}
}

// Under a rate, a key continues from its usage at the time of the recovered state, and its pending
// units count as used at that time. The policy gives back one unit in five days.
func TestRateRefillsFromTheRecoveredState(t *testing.T) {
	for shift, want := range map[clock.Millis]int{25 * dayMillis: 15, -25 * dayMillis: 10} {
		j := newHoldJournal(t, slowPolicies["gcra"])
		j.spend(&j.p, "k", 8)
		j.now += 14 * dayMillis // 5.2 units are still in use.
		j.reserve(4)
		j.recoverAt(j.now+shift, true)
		j.expectLeft("k", want, strategy.ReasonLimit)
	}
}

// The sketch still has the usage that a reset has forgiven, so a recovery must keep the key's empty
// rate state.
func TestReopenKeepsResetOfKeyInTheSketch(t *testing.T) {
	forEachRate(t, ", maxKeys: 1", func(_ *testing.T, j keyJournal) {
		j.expect("first", "", 1, 1)
		j.expect("ann", "", 99, 10)
		j.change("ann note known") // A key with a record has room for a rate state.
		j.adjust("ann", Reset, 0)
		j.run(Recover{Generation: j.m.NextGeneration(j.now), To: j.now, Reopen: true})
		j.expect("ann", "", 99, 10)
	})
}

// Locks depend on the hold of slots, so that stays.
func TestReopenKeepsHoldOfSlots(t *testing.T) {
	j := newHoldJournal(t, "{concurrency: {limit: 1}}")
	j.recoverAt(j.now, true)
	j.must(Reopen{Policies: []string{"p"}})
	if holds := j.m.Holds(j.now); len(holds) != 1 || holds[0].Until != j.now+MaxTicketTTL+1 {
		t.Errorf("Holds() = %+v", holds)
	}
}

// HoldAfterChange predicts the hold of a policy that is added or changed, and a reopened policy
// gets none.
func TestHoldAfterChange(t *testing.T) {
	for from, before := range slowPolicies {
		j := newHoldJournal(t, before)
		for to, after := range slowPolicies {
			for _, reopened := range []bool{false, true} {
				j.must(Policies{Put: []policy.Policy{j.p}})
				j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
				if reopened {
					j.must(Reopen{Policies: []string{"p"}})
				}
				j.now += 1000
				q := policiesOfFile(t, "  p: "+after)[0]
				predicted := j.m.HoldAfterChange(q, j.now)
				j.must(Policies{Put: []policy.Policy{q}})
				if got := holdAt(&j.m.state, j.m.lookUpPolicy([]byte("p")), j.now); got != predicted || (got.Until == 0) != reopened {
					t.Errorf("%s to %s, reopened %v: the hold is %+v, and %+v was predicted", from, to, reopened, got, predicted)
				}
			}
		}
	}
}

// A clock step does not refill a key whose state a reported cost has stored right after the
// recovery.
func TestClockStepAfterReportedCost(t *testing.T) {
	for _, text := range []string{"{strategy: gcra, limit: 20, period: 1m}", "{strategy: slidingWindowLog, limit: 20, period: 1m}"} {
		j := newHoldJournal(t, text)
		j.recoverAt(j.now, false)
		j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 1}}))
		j.must(Step{To: j.now + dayMillis})
		j.now += dayMillis
		j.expectLeft("k", 0, strategy.ReasonRecovering)
	}
}

// A change of period that is undone during a hold does not end the hold.
func TestUndoneChangeStaysOnHold(t *testing.T) {
	for _, text := range slowPolicies {
		j := newHoldJournal(t, text)
		j.spend(&j.p, "k", 8)
		j.recoverAt(j.now, false)
		for _, p := range []policy.Policy{policiesOfFile(t, "  p: {limit: 20, period: week}")[0], j.p} {
			j.now += 1000
			j.must(Policies{Put: []policy.Policy{p}})
			if d := j.spend(&p, "k", 1); d.Reason != strategy.ReasonRecovering {
				t.Errorf("%s: %+v", text, d)
			}
		}
	}
}

// During a hold, a change needs consent for the recovered usage.
func TestChangeDuringAHoldForgetsRecoveredUsage(t *testing.T) {
	for kind, text := range slowPolicies {
		for _, after := range []string{perWeek, "strategy: gcra, limit: 20, period: 1h", deletion} {
			j := newHoldJournal(t, text)
			j.spend(&j.p, "k", 8)
			j.recoverAt(j.now+1000, false)
			effects := changeJournal{j.journal}.preview(after)
			if !slices.ContainsFunc(effects, func(e UsageEffect) bool { return e.NeedsConsent && e.Keys == 1 && e.Units == 8 }) {
				t.Errorf("%s to %q: the change has the effects %+v, want 8 units that need consent", kind, after, effects)
			}
		}
	}
}

// A change of period does not revoke a window with Fleet leases, which must stay on hold nevertheless.
func TestFleetWindowStaysOnHold(t *testing.T) {
	j := newHoldJournal(t, "{strategy: fixedWindow, limit: 20, period: 100d, leasing: {}, fleetLeases: true, failOpen: false}")
	j.must(&FleetLease{Policy: "p", Key: "k", Wants: 5})
	j.recoverAt(j.now+1000, false)
	j.now += 1000
	j.must(Policies{Put: policiesOfFile(t, "  p: {limit: 20, period: 50d, leasing: {}, fleetLeases: true, failOpen: false}")})
	j.reload()
	j.expectLeft("k", 0, strategy.ReasonRecovering)
}

// During a hold, a key is described and listed with its recovered usage, and nothing remains.
func TestKeysShowUsageDuringAHold(t *testing.T) {
	for _, kind := range []string{"quota", "tokens", "pool", "fair"} {
		j := newHoldJournal(t, slowPolicies[kind])
		j.spend(&j.p, "k", 8)
		j.recoverAt(j.now+1000, false)
		s, err := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
		if err != nil || s.Used != 8 || s.Remaining != 0 || s.Decision.Reason != strategy.ReasonRecovering {
			t.Errorf("%s: Describe() = %+v, %v", kind, s, err)
		}
		keys := j.m.Keys().selectKeys(j.m.lookUpPolicy([]byte("p")), &KeyQuery{Selection: AllKeys, MaxKeys: 10})
		if len(keys) != 1 {
			t.Errorf("%s: the keys in use are %+v", kind, keys)
		}
	}
}
