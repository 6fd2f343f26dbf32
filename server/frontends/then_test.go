package frontends

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// Every front end must spend an allowance first, and then the balance that two allowances share.
func TestAllowancesAndBalancesAgree(t *testing.T) { runPaidScenarios(t, drawPaidPlans) }

// Every front end must follow the billing periods that changes of keys set at random times.
func TestBillingPeriodsAgree(t *testing.T) { runPaidScenarios(t, drawSubscriptions) }

func runPaidScenarios(t *testing.T, draw func(*rand.Rand) []*policySpec) {
	for seed := range testenv.Seeds(quickScenarios) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { runPaidPlans(t, seed, draw) })
		})
	}
}

func runPaidPlans(t *testing.T, seed uint64, draw func(*rand.Rand) []*policySpec) {
	rnd := rand.New(rand.NewPCG(seed, 0))
	policies := draw(rnd)
	g := &generator{rnd: rnd, scope: scope{policies: policies, keys: keyNames, sites: allSites}}
	g.world = newWorld(t, policies, false)
	g.sleep(time.Until(g.start.Add(-calendarOffset + time.Second))) // No calendar window ends from now on.
	g.focus = g.drawSubject()
	for _, fault := range []func(){g.restartFromSnapshots, g.recoverRoot, func() {}} {
		g.runSteps(3 * stepsPerPhase)
		g.faultEndsAt = time.Now().Add(15 * time.Second)
		fault()
		g.viewAllKeys()
	}
	g.checkReplay()
}

// drawPaidPlans returns a balance, and two allowances that draw on it.
func drawPaidPlans(rnd *rand.Rand) []*policySpec {
	balance := &policySpec{name: "credits", limits: []*limitSpec{{kind: prepaidBalance}}, cacheDenials: oneIn(rnd, 2)}
	first, second := drawPolicy(rnd, "tokens", monthlyQuota), drawPolicy(rnd, "images", pick(rnd, dailyQuota, lifetimeAllowance))
	first.shadow, first.cacheDenials, first.then, second.then = false, true, balance, balance
	if oneIn(rnd, 2) {
		second.takePlansFrom(first)
	}
	return []*policySpec{balance, first, second}
}

// drawSubscriptions returns a monthly quota with billing periods, and a dependent rate that has such a quota as a further window.
func drawSubscriptions(rnd *rand.Rand) []*policySpec {
	quota, rate := drawPolicy(rnd, "quota", monthlyQuota), drawPolicy(rnd, "rate", gcra)
	quota.limits, rate.limits = quota.limits[:1], append(rate.limits[:1], drawLimit(rnd, monthlyQuota))
	quota.shadow, rate.limits[1].window = false, "w1"
	rate.takePlansFrom(quota)
	return []*policySpec{quota.withBillingPeriods(), rate.withBillingPeriods()}
}

// newPaidPlan returns a monthly allowance of 8 with a journal, and the balance on which it draws.
func newPaidPlan() []*policySpec {
	allowance, balance := newPolicy("allowance", monthlyQuota, 8), newPolicy("credits", prepaidBalance, 0)
	allowance.then, allowance.journal = balance, true
	return []*policySpec{allowance, balance}
}

// reservedBesideBlockedBalance reserves a whole allowance while the balance is blocked. The next request must not be told to wait
// for the next month, because a settlement can make room for it.
var reservedBesideBlockedBalance = directedCase{
	newPaidPlan(),
	func(w *world, keys ...subject) {
		allowance, balance := keys[0], keys[1]
		w.change(w.through(httpAPI), keyChange{action: topUpAction, subject: balance, amount: 3, reference: "payment"})
		w.change(w.through(httpAPI), keyChange{action: blockAction, subject: balance})
		w.reserveOne(allowance, 8)
		w.charge(w.through(httpAPI), check(1, allowance))
	},
}

// lateSettlementAfterAGift lets the limit pay again between the expiry of an estimate that has drawn credits and its settlement.
var lateSettlementAfterAGift = directedCase{
	newPaidPlan(),
	func(w *world, keys ...subject) {
		allowance, balance, via := keys[0], keys[1], w.through(httpAPI)
		w.change(via, keyChange{action: topUpAction, subject: balance, amount: 3, reference: "payment"})
		q := request{mode: reserve, parts: []part{{subject: allowance, cost: 10, estimate: true}}, ttl: time.Second}
		_, reserved := w.charge(via, q)
		w.sleep(2 * time.Second)
		w.change(via, keyChange{action: topUpAction, subject: allowance, amount: 5, reference: "gift"})
		w.charge(via, check(1, allowance))
		w.settle(via, reserved, []int64{8})
		w.viewEverywhere(allowance)
	},
}
