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
	return []*policySpec{balance, first, second}
}

// drawSubscriptions returns a monthly quota with billing periods, and a rate that has such a quota as a further window.
func drawSubscriptions(rnd *rand.Rand) []*policySpec {
	quota, rate := drawPolicy(rnd, "quota", monthlyQuota), drawPolicy(rnd, "rate", gcra)
	quota.limits, rate.limits = quota.limits[:1], append(rate.limits[:1], drawLimit(rnd, monthlyQuota))
	quota.shadow, rate.limits[1].window = false, "w1"
	return []*policySpec{quota.withBillingPeriods(), rate.withBillingPeriods()}
}
