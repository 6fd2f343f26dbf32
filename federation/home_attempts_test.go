package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// attemptsUntilBlock repeats a charge, and returns the number of the attempt that finds its first part blocked. It returns 0 if there
// is none among the first 300.
func (c *cluster) attemptsUntilBlock(charge *fsm.Charge) int {
	for n := 1; n <= 300; n++ {
		if r := c.do(charge); r.Err == nil && r.Decisions[0].Reason == strategy.ReasonBlocked {
			return n
		}
	}
	return 0
}

// One key is at a home that is cut off, and the root decides another key as a central limiter. Both get the same attempts, whose rate
// rises until it exceeds the limit.
func TestCutOffHomeBlocksLikeACentralLimiter(t *testing.T) {
	limits := map[string]string{
		"a further window": "limit: 1000, period: 24h, windows: {minute: {strategy: gcra, limit: 60, period: 1m}}",
		"a trial window":   "limit: 60, period: 1m, windows: {trial: {limit: 20, period: 1m, shadow: true}}",
		"a long window":    "limit: 200, period: 1m, windows: {day: {limit: 300, period: 24h}}",
		"shadow mode":      "limit: 60, period: 1m, shadow: true, windows: {hour: {limit: 5000, period: 1h}}",
		"overdraft":        "limit: 60, period: 1m, overdraft: true",
	}
	for _, name := range dividedStrategies {
		limits[name] = "strategy: " + name + ", limit: 60, period: 1m"
	}
	for name, limit := range limits {
		t.Run(name, func(t *testing.T) {
			root, eu := newHome(t, "api: {"+limit+", blockFor: 1h}")
			root.must(root.do(check("api", 2, "central")).Err)
			root.nextWindow(2 * minute)
			eu.cutOff()
			random, refused := testenv.Rand(1), 0
			for n := 0; ; n++ {
				root.now += max(10, 4000-20*clock.Millis(n))
				cost := 1 + random.Int64N(3)
				atHome := eu.do(check("api", cost, "k")).Decisions[0].Reason
				// The root decides at the home's time, which lags.
				lag := root.Now() - eu.Machine().HomeTime(eu.Now())
				root.ahead -= lag
				central := root.do(check("api", cost, "central")).Decisions[0].Reason
				root.ahead += lag
				if (atHome == strategy.ReasonBlocked) != (central == strategy.ReasonBlocked) {
					t.Fatalf("attempt %d has the reason %v at the home, and %v at a central limiter", n+1, atHome, central)
				}
				if atHome == strategy.ReasonBlocked {
					break
				}
				if atHome == strategy.ReasonLeasedElsewhere {
					refused++
				}
				if n%7 == 0 {
					eu.elect()
					eu.restart()
				}
			}
			eu.want("whether the half has refused attempts", refused > 0, true)
			eu.heal()
			root.want("the reason at the root", root.call(check("api", 1, "k")).Decisions[0].Reason, strategy.ReasonBlocked)
		})
	}
}

func TestWhichAttemptsBeginABlock(t *testing.T) {
	const policies = "api: {limit: 100, period: 24h, blockFor: 1h, plans: {pro: {limit: 200}}}, other: {limit: 40, period: 24h}"
	with := func(change func(*fsm.Part)) *fsm.Charge {
		charge := check("api", 1, "k")
		change(&charge.Parts[0])
		return charge
	}
	for name, test := range map[string]struct {
		charge *fsm.Charge
		want   int
	}{
		"checks":                            {check("api", 1, "k"), 99},
		"costs above the half":              {check("api", 60, "k"), 2},
		"costs above the limit":             {check("api", 101, "k"), 0},
		"tests":                             {check("api", 0, "k"), 0},
		"a larger plan":                     {with(func(p *fsm.Part) { p.Requested.Plan = "pro" }), 199},
		"a lowered limit":                   {with(func(p *fsm.Part) { p.Limit = 80 }), 0},
		"a part in shadow mode":             {with(func(p *fsm.Part) { p.Shadow = true }), 0},
		"incurred costs":                    {with(func(p *fsm.Part) { p.Incurred = true }), 99},
		"a stack that another limit denies": {stackWith("tiny"), 0},
		"a stack that another half refuses": {stackWith("other"), 99},
		"a stack that needs the root":       {&fsm.Charge{Parts: append(check("api", 1, "k").Parts, check("other", 1, "new").Parts...)}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			root, eu := newHome(t, policies)
			eu.must(eu.putLocal("tiny: {limit: 10, period: 24h}"))
			root.want("whether the other key is at home", eu.settle(check("other", 1, "a")), true)
			eu.cutOff()
			eu.want("the attempt that is blocked", eu.attemptsUntilBlock(test.charge), test.want)
		})
	}
}

// The half has room for the small requests that follow a large one, but the whole limit has not.
func TestAttemptWithinTheHalfBeginsABlock(t *testing.T) {
	_, eu := newHome(t, "api: {limit: 100, period: 24h, blockFor: 1h}")
	eu.cutOff()
	eu.want("a large request", eu.reasonOf(check("api", 88, "k")), strategy.ReasonLeasedElsewhere)
	eu.want("the attempt that is blocked", eu.attemptsUntilBlock(check("api", 1, "k")), 11)
}

func TestAttemptsCountAgainstTheKeysOwnLimit(t *testing.T) {
	root, eu := newHome(t, "api: {limit: 100, period: 24h, blockFor: 1h}")
	root.setKey(fsm.FieldLimit, fsm.KeyRecord{Size: policy.Size{Limit: 150}})
	root.must(root.adjust(fsm.TopUp, 30))
	root.advance(1000)
	eu.cutOff()
	eu.want("the attempt that is blocked", eu.attemptsUntilBlock(check("api", 1, "k")), 179)
}

func TestRefusedAttemptsAreForgotten(t *testing.T) {
	for name, test := range map[string]struct {
		event func(root, eu *cluster)
		want  int
	}{
		"at the end of the window": {func(root, _ *cluster) { root.advance(25 * hour) }, 101},
		"when the link returns":    {func(_, eu *cluster) { eu.heal(); eu.admits(1); eu.cutOff() }, 98},
		"when a block begins": {func(root, eu *cluster) {
			eu.want("a second large request", eu.reasonOf(check("api", 88, "k")), strategy.ReasonBlocked)
			root.advance(2 * minute)
		}, 99},
	} {
		root, eu := newHome(t, "api: {limit: 100, period: 24h, blockFor: 1m}")
		eu.cutOff()
		eu.want("a large request", eu.reasonOf(check("api", 88, "k")), strategy.ReasonLeasedElsewhere)
		test.event(root, eu)
		eu.want(fmt.Sprint("the attempt that is blocked ", name), eu.attemptsUntilBlock(check("api", 1, "k")), test.want)
	}
}
