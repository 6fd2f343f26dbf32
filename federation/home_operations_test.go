package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestChangesOfAKeyReachItsHome(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(30)
	root.setKey(fsm.FieldBlock, fsm.KeyRecord{BlockedUntil: fsm.Forever})
	eu.want("a blocked key", eu.do(check("api", 1, "k")).Decisions[0].Reason, strategy.ReasonBlocked)
	root.setKey(fsm.AllKeyFields|fsm.FieldUnblock, fsm.KeyRecord{Size: policy.Size{Limit: 40}})
	root.must(root.adjust(fsm.TopUp, 5))
	eu.want("remaining at home", eu.status().Remaining, 13)
	root.must(root.adjust(fsm.Refund, 10))
	eu.want("admitted", eu.drain("api"), 23)
	root.must(root.adjust(fsm.Reset, 0))
	eu.want("admitted after a reset", eu.drain("api"), 45)
}

func TestChangesOfAKeyWithoutItsHome(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.cutOff()
	eu.admits(30)
	root.want("a reset", root.adjust(fsm.Reset, 0), fsm.ErrHomeUnreachable)
	root.must(root.adjust(fsm.TopUp, 10))
	root.want("whether the status says that the home lacks it", root.status().Home.LacksChange, true)
	root.want("admitted at the root", root.drain("api"), 59)
	eu.heal()
	root.want("admitted after the return", eu.drain("api"), 19)
}

func TestBlockForTravelsWithTheKey(t *testing.T) {
	const policies = "api: {strategy: fixedWindow, limit: 100, period: 1m, blockFor: 1h}, login: {limit: 5, period: 1h}"
	block := func() (root, eu *cluster) {
		root, eu = newHome(t, policies)
		eu.want("a request beyond the limit", eu.do(check("api", 99, "k")).Decisions[0].Reason, strategy.ReasonBlocked)
		root.nextWindow(minute)
		return root, eu
	}
	root, _ := block()
	root.want("the first request at the root", root.reasonOf(check("api", 1, "k")), strategy.ReasonBlocked)
	root, eu := block()
	eu.want("a stack that needs the root", eu.reasonOf(stackWith("login")), strategy.ReasonBlocked)
	root.setKey(fsm.FieldUnblock, fsm.KeyRecord{})
	eu.admits(1)
}

// The root may see by itself that a request exceeds the limit. The block that it then begins must not prolong the home's.
func TestRootDoesNotProlongBlockOfHome(t *testing.T) {
	for _, limits := range []string{"limit: 100, period: 24h", "limit: 1000, period: 48h, windows: {day: {limit: 100, period: 24h}}"} {
		root, eu := newHome(t, "api: {"+limits+", blockFor: 1m}")
		eu.want("the first excess", eu.reasonOf(check("api", 100, "k")), strategy.ReasonBlocked)
		root.advance(minute / 2)
		root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 1)
		root.want("an excess at the root", root.reasonOf(check("api", 100, "k")), strategy.ReasonBlocked)
		root.advance(minute/2 + 1000)
		root.want("admitted after the block under "+limits, root.drain("api"), 98)
	}
}

func TestBlockOfRootSurvivesReturn(t *testing.T) {
	root, eu := newHome(t, "api: {limit: 100, period: 24h, blockFor: 1m}")
	root.want("an excess at the root", root.reasonOf(check("api", 100, "k")), strategy.ReasonBlocked)
	root.advance(minute / 2)
	root.want("a request at the root", root.reasonOf(check("api", 1, "k")), strategy.ReasonBlocked)
	eu.want("a request in the region", eu.reasonOf(check("api", 1, "k")), strategy.ReasonBlocked)
}

func TestBlockOfRootSurvivesLongerBlockFor(t *testing.T) {
	root, eu := newHome(t, "api: {limit: 100, period: 24h, blockFor: 1m}")
	eu.want("the first excess", eu.reasonOf(check("api", 100, "k")), strategy.ReasonBlocked)
	eu.cutOff()
	root.advance(2 * minute)
	root.admits(1)
	root.want("an excess at the root", root.reasonOf(check("api", 100, "k")), strategy.ReasonBlocked)
	root.must(root.put("api: {limit: 100, period: 24h, blockFor: 1h}"))
	eu.heal()
	root.want("a request during the second block", root.reasonOf(check("api", 1, "k")), strategy.ReasonBlocked)
}

func TestDelegatedKeyIsBlockedAgainAfterTopUp(t *testing.T) {
	for _, sites := range [][2]string{{"eu", "eu"}, {"eu", "root"}, {"root", "root"}} {
		root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 24h, blockFor: 1m}")
		at := map[string]*cluster{"root": root, "eu": eu}
		eu.want("the first excess", eu.reasonOf(check("api", 99, "k")), strategy.ReasonBlocked)
		root.advance(2 * minute)
		root.must(root.call(&fsm.AdjustKey{Policy: "api", Key: "k", Kind: fsm.TopUp, Amount: 5}).Err)
		root.advance(1000)
		root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 1)
		at[sites[0]].admits(10)
		root.want("the next excess", at[sites[1]].reasonOf(check("api", 99, "k")), strategy.ReasonBlocked)
	}
}

// A home does not know that the root has admitted its key after a block. Only such an admission lets the next excess begin a block.
func TestReturnedKeyIsBlockedAgainOnlyAfterAnAdmission(t *testing.T) {
	for admitted, want := range []strategy.Reason{strategy.ReasonLimit, strategy.ReasonBlocked} {
		root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 24h, blockFor: 1m}")
		eu.admits(10)
		eu.want("the first excess", eu.reasonOf(check("api", 99, "k")), strategy.ReasonBlocked)
		root.advance(2 * minute)
		root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 1)
		eu.cutOff()
		root.admits(admitted)
		eu.heal()
		root.must(root.call(&fsm.AdjustKey{Policy: "api", Key: "k", Kind: fsm.Refund, Amount: 1}).Err) // The refund recalls the key.
		root.want("the next excess", root.reasonOf(check("api", 99, "k")), want)
	}
}

func TestEveryWindowIsDivided(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: gcra, limit: 40, period: 1m, windows: {day: {limit: 100, period: day}}}")
	eu.cutOff()
	for _, want := range []int{20, 20, 9, 0} {
		root.advance(2 * minute)
		eu.want("admitted at home", eu.drain("api"), want)
	}
	root.admits(20)
	eu.heal()
	root.advance(2 * minute)
	root.want("admitted after the return", root.drain("api"), 29)
}

func TestLeasesAndReservationsNeedTheWholeKey(t *testing.T) {
	root, eu := newHome(t, federated(100, "24h"))
	eu.admits(40)
	eu.cutOff()
	lease := &fsm.Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []fsm.LeaseRequest{{Policy: "api", Key: "k", Need: 90, Want: 90}}}
	root.want("leased", root.do(lease).Leases[0].Granted, 0)
	root.want("a Fleet lease", root.call(&fsm.FleetLease{Policy: "api", Key: "k", Wants: 90}).FleetGrant.Granted, 0)
	reserve := &fsm.Charge{
		Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 1, Estimate: true}}, Reservation: &fsm.ReservationTerms{TTL: hour},
	}
	root.want("a reservation", root.reasonOf(reserve), strategy.ReasonLeasedElsewhere)
	eu.heal()
	root.want("a reservation after the return", root.reasonOf(reserve), strategy.ReasonNone)
	root.advance(2 * minute)
	root.want("whether a key with a reservation gets a home", eu.settle(check("api", 1, "k")), false)
	lease.Incarnation++
	root.want("leased after the return", root.do(lease).Leases[0].Granted, 55)
}

func TestNewLimitLeavesTheKeyAtHome(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(40)
	root.must(root.put("api: {strategy: fixedWindow, limit: 42, period: 24h}"))
	root.advance(3000)
	eu.want("the reason at home", eu.do(check("api", 1, "k")).Decisions[0].Reason, strategy.ReasonLimit)
	root.want("admitted at the root", root.drain("api"), 0)
}

func TestHigherLimitRenewsTheHalves(t *testing.T) {
	root, eu := newHome(t, daily)
	root.must(root.put("api: {strategy: fixedWindow, limit: 1000, period: 24h}"))
	root.advance(3000)
	eu.admits(2)
	root.advance(2 * minute)
	eu.cutOff()
	eu.want("admitted at home", eu.drain("api"), 498)
}

func TestRootKeepsItsHalfThroughAPolicyChange(t *testing.T) {
	for name, change := range map[string]func(root *cluster){
		"another period":   func(root *cluster) { root.must(root.put("api: {strategy: fixedWindow, limit: 100, period: 12h}")) },
		"another strategy": func(root *cluster) { root.must(root.put("api: {strategy: gcra, limit: 100, period: 24h}")) },
		"a deletion": func(root *cluster) {
			root.must(root.Commit(fsm.Policies{Delete: []string{"api"}}))
			root.advance(1000)
			root.must(root.Commit(fsm.Sweep{}))
			root.must(root.Commit(fsm.Sweep{}))
			root.must(root.put(daily))
		},
	} {
		t.Run(name, func(t *testing.T) {
			root, eu := newHome(t, daily)
			eu.cutOff()
			change(root)
			root.advance(1000)
			root.want("admitted on both sides", []int{eu.drain("api"), root.drain("api")}, "[49 50]")
			eu.heal()
			root.want("admitted once the home's usage is forgotten", eu.drain("api"), 50)
		})
	}
}

func TestPolicyThatNoLongerDelegatesKeepsItsUsage(t *testing.T) {
	for name, policies := range map[string]string{
		"leasing: never":   "api: {strategy: fixedWindow, limit: 100, period: 24h, leasing: never}",
		"a shared counter": daily + ", another: {strategy: fixedWindow, limit: 100, period: 24h, counter: api}",
	} {
		t.Run(name, func(t *testing.T) {
			root, eu := newHome(t, daily)
			eu.cutOff()
			root.must(root.put(policies))
			root.advance(5000)
			eu.admits(30)
			root.want("admitted at the root", root.drain("another")+root.drain("api"), 49)
			eu.heal()
			root.want("the key after its return", []any{root.status().Used, root.status().Home.Region}, "[81 ]")
		})
	}
}

func TestHomeNeedsThePolicyOfItsDelegation(t *testing.T) {
	root := newRoot(t, "api: {strategy: fixedWindow, limit: 100, period: 1s}")
	eu := root.region("eu")
	eu.admits(2)
	root.must(root.put(daily))
	root.now += 100
	q, _, err := eu.leader.Next()
	eu.must(err)
	to, reply := root.reply(q)
	eu.must(eu.leader.HandleReply(q, to, reply))
	root.want("the home, and whether it uses the key", []any{root.status().Home.Region, eu.Machine().IsHomeOf("api", "k")}, "[eu false]")
	q, _, err = eu.leader.Next()
	eu.must(err)
	root.want("returns and asks before the policy has arrived", []int{len(q.Homes.Returns), len(q.Homes.Asks)}, "[1 0]")
}

func TestRegionThatLeavesReturnsItsKeys(t *testing.T) {
	for _, action := range []fsm.RegionChange{fsm.DrainRegion, fsm.RemoveRegion} {
		root, eu := newHome(t, daily)
		eu.admits(10)
		root.must(root.change(action, "eu"))
		root.advance(5000)
		root.want("keys on both sides", root.Machine().DelegatedKeys("eu")+eu.Machine().HomeKeys(), 0)
		root.want("admitted", root.drain("api"), 88)
	}
}

func TestLostHome(t *testing.T) {
	forEachStrategy(t, func(t *testing.T, policies string) {
		for _, action := range []fsm.RegionChange{fsm.DestroyRegion, fsm.ReplaceRegion} {
			for trustsReports, want := range map[bool]int{false: 44, true: 83} {
				root, eu := newHome(t, policies)
				backup := eu.Snapshot()
				eu.admits(10)
				root.advance(minute + 5000)
				eu.cutOff()
				eu.admits(20)
				root.admits(5)
				if action == fsm.ReplaceRegion {
					eu.recoverFrom(backup)
				}
				generation := eu.Machine().Generation()
				root.must(root.Commit(fsm.ChangeRegion{Action: action, Name: "eu", Generation: generation, TrustsReports: trustsReports}))
				eu.heal()
				root.want("keys on both sides", []any{root.Machine().DelegatedKeys("eu"), eu.Machine().IsHomeOf("api", "k")}, "[0 false]")
				root.want("admitted", root.drain("api"), want)
			}
		}
	})
}

// The root cannot know of a larger plan, so the write-off of a lost home would not cover it.
func TestCutOffHomeKeepsToTheDelegatedLimit(t *testing.T) {
	for _, name := range dividedStrategies {
		_, eu := newHome(t, "api: {strategy: "+name+", limit: 100, period: 24h, plans: {pro: {limit: 1000}}}")
		eu.cutOff()
		pro := &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 40, Requested: policy.Requested{Plan: "pro"}}}}
		eu.want(name, []any{eu.reasonOf(pro), eu.reasonOf(pro)}, []any{strategy.ReasonNone, strategy.ReasonLeasedElsewhere})
	}
}

func TestRecoveredRootWaitsForItsHomes(t *testing.T) {
	for _, name := range dividedStrategies {
		t.Run(name, func(t *testing.T) {
			root := newRoot(t, "api: {strategy: "+name+", limit: 100, period: 1h}")
			eu, us := root.region("eu"), root.region("us")
			backup := root.Snapshot()
			eu.settle(check("api", 1, "k"))
			eu.cutOff()
			root.restore(backup)
			root.advance(3*hour + 10*minute)
			root.restart()
			root.want("admitted on both sides", []int{eu.drain("api"), us.drain("api")}, "[50 0]")
			eu.heal()
			root.want("keys at the former home", eu.Machine().HomeKeys(), 0)
			root.want("the reason after the return", eu.reasonOf(check("api", 1, "k")), strategy.ReasonRecovering)
			root.must(root.Commit(fsm.Reopen{All: true}))
			root.want("admitted after the policy is reopened", eu.drain("api"), 50)
			root.advance(3 * hour)
			root.want("whether keys get homes again", us.settle(check("api", 1, "other")), true)
		})
	}
}

// The clock of a recovered root may be behind, so that its home has already used a window that has not begun at the root.
func TestHoldCoversTheWindowOfAHomeThatIsAhead(t *testing.T) {
	for _, lag := range []clock.Millis{50_000, hour} { // The root waits for a lag of up to a minute, but not for an hour.
		root := newRoot(t, "api: {strategy: fixedWindow, limit: 100, period: 1m}")
		eu := root.region("eu")
		backup := root.Snapshot()
		root.advance(2 * hour)
		eu.want("whether the key is at home", eu.settle(check("api", 1, "k")), true)
		eu.cutOff()
		root.nextWindow(minute)
		eu.admits(10)
		root.ahead -= lag
		root.restore(backup)
		eu.heal()
		root.advance(lag % minute)
		root.want("admitted in the home's last window", root.drain("api"), 0)
		root.want("keys at the former home", eu.Machine().HomeKeys(), 0)
		root.nextWindow(minute)
		root.want("admitted in the next window", root.drain("api"), 100)
	}
}

// A policy goes on hold again if it begins to delegate while a home is missing. The hold is then older than the windows of escrows.
func TestLinkOutlastsAResumedHold(t *testing.T) {
	root := newRoot(t, "api: {limit: 10000, period: 1m, fairShare: true}")
	eu, us := root.region("eu"), root.region("us")
	eu.cutOff()
	root.restore(root.Snapshot())
	root.nextWindow(hour)
	root.want("credits after the first hold", us.lease("api", 200).Granted, 200)
	root.must(root.put(federated(10_000, "1m")))
	us.leader.HandleRecall("api", "k", true)
	q, _, _ := us.leader.Next()
	to, r := root.reply(q)
	root.want("whether the hold is older than the escrow", r.Leases[0].Window.Start < q.Leases[0].Window, true)
	root.must(us.leader.HandleReply(q, to, r))

	// A change of period can also start a hold in the millisecond in which the window of an escrow has opened.
	holdStart := r.Leases[0].Window.Start
	us.leader.HandleRecall("api", "k", true)
	q, _, _ = us.leader.Next()
	q.Leases[0].Window, q.Leases[0].Used = holdStart, 1
	to, r = root.reply(q)
	root.must(us.leader.HandleReply(q, to, r))
}

// An edge rejects a whole exchange if one response has an older window than it has reported, or lacks its totals. It must be told to
// start over instead, or it would get no credits under any policy until the hold ends.
func TestEdgeStartsOverInAResumedHold(t *testing.T) {
	root := newRoot(t, "api: {limit: 10000, period: 1m, fairShare: true}")
	root.region("eu").cutOff()
	root.restore(root.Snapshot())
	root.nextWindow(hour)
	leased := root.lease("api", 200)
	root.want("credits after the first hold", leased.Granted, 200)
	root.must(root.put(federated(10_000, "1m")))
	hold := root.exchangeAs(fsm.LeaseRequest{Policy: "api", Need: 1, Want: 1})
	root.want("the error and the credits of a new holder", []any{hold.Err, hold.Granted}, []any{nil, 0})
	root.want("a report of the later window", root.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: leased.Window.Start}).Err,
		fsm.ErrFutureWindow)
	root.want("totals of a window that starts with the hold",
		root.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: hold.Window.Start, Used: 1}).Err, fsm.ErrFutureWindow)
	root.want("a report of the hold itself", root.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: hold.Window.Start}).Err, nil)
}

func TestHoldEndsAfterTheLastHomeIsDestroyed(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 1m}")
	eu.cutOff()
	root.restore(root.Snapshot())
	root.nextWindow(hour)
	root.must(root.change(fsm.DestroyRegion, "eu"))
	root.want("admitted in that window", root.drain("api"), 0)
	root.nextWindow(minute)
	root.want("admitted in the next", root.drain("api"), 100)
}

func TestHoldCountsFromTheDestructionOfTheLastHome(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 1m}")
	eu.cutOff()
	root.restore(root.Snapshot())
	root.nextWindow(hour)
	root.advance(minute - 1200)
	root.want("admitted just before the end of a window", root.drain("api"), 0)
	root.advance(400)
	root.must(root.change(fsm.DestroyRegion, "eu"))
	root.advance(minute / 2)
	root.want("admitted in the window of the destruction", root.drain("api"), 0)
}

func TestLostHomeRefillsAtTheRateOfItsPlan(t *testing.T) {
	root := newRoot(t, "api: {strategy: gcra, limit: 1000, period: 1h, plans: {small: {limit: 100}}}")
	eu := root.region("eu")
	small := func(cost int64) *fsm.Charge {
		return &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: cost, Requested: policy.Requested{Plan: "small"}}}}
	}
	eu.settle(small(1))
	eu.cutOff()
	root.must(root.change(fsm.DestroyRegion, "eu"))
	root.advance(10 * minute)
	root.want("a cost above the half and its refill", root.reasonOf(small(80)), strategy.ReasonLimit)
}

// The write-off of a lost home covers its half of an earlier top-up.
func TestLostHomeWithATopUp(t *testing.T) {
	root := newRoot(t, daily)
	eu := root.region("eu")
	root.must(root.adjust(fsm.TopUp, 40))
	eu.want("whether the key is at home", eu.settle(check("api", 1, "k")), true)
	eu.cutOff()
	eu.want("admitted at home", eu.drain("api"), 69)
	root.must(root.change(fsm.DestroyRegion, "eu"))
	root.want("admitted after the loss", root.drain("api"), 69)
}

func TestTopUpWithoutTheHomeEndsWithItsWindow(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.cutOff()
	root.must(root.adjust(fsm.TopUp, 10))
	root.advance(25 * hour)
	root.want("admitted on both sides", []int{eu.drain("api"), root.drain("api")}, "[50 50]")
}

func TestNewPeriodOfAFurtherWindowRecallsTheKey(t *testing.T) {
	const policies = "api: {limit: 1000, period: 24h, windows: {short: {limit: 100, period: %s}}}"
	root, eu := newHome(t, fmt.Sprintf(policies, "1h"))
	root.must(root.put(fmt.Sprintf(policies, "2h")))
	root.advance(15_000)
	eu.cutOff()
	admitted := eu.drain("api") + root.drain("api")
	root.advance(hour)
	root.want("admitted in each hour of the new window", []int{admitted, eu.drain("api") + root.drain("api")}, "[100 0]")
}
