package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// dividedStrategies are the strategies whose keys can have a home.
var dividedStrategies = []string{"fixedWindow", "gcra", "tokenBucket", "slidingWindow", "slidingWindowLog"}

// daily is a policy whose window outlasts most tests.
const daily = "api: {strategy: fixedWindow, limit: 100, period: 24h}"

// newHome returns a root with the given policies, and a region that is the home of the key "k" of the policy "api". The key has
// used 2 units.
func newHome(t *testing.T, policies string) (root, eu *cluster) {
	t.Helper()
	root = newRoot(t, policies)
	eu = root.region("eu")
	eu.want("whether the key is at home", eu.settle(check("api", 1, "k")), true)
	return root, eu
}

// settle sends a charge twice, and reports whether the key of its first part is then at home in c.
func (c *cluster) settle(charge *fsm.Charge) bool {
	c.must(c.call(charge).Err)
	c.must(c.call(charge).Err)
	c.advance(50)
	return c.Machine().IsHomeOf(charge.Parts[0].Policy, charge.Parts[0].Key)
}

// cutOff drops the messages between a region and its parent, and waits until both have noticed.
func (c *cluster) cutOff() {
	c.requestsLost, c.repliesLost = true, true
	c.advance(11_000)
}

func (c *cluster) heal() {
	c.requestsLost, c.repliesLost = false, false
	c.advance(5000)
}

// admits makes n checks of the key "k" of the policy "api", which must all be allowed.
func (c *cluster) admits(n int) {
	c.t.Helper()
	for i := range n {
		c.want(fmt.Sprintf("the reason of check %d in %s", i+1, c.name), c.reasonOf(check("api", 1, "k")), strategy.ReasonNone)
	}
}

func (c *cluster) reasonOf(charge *fsm.Charge) strategy.Reason {
	c.t.Helper()
	r := c.call(charge)
	c.must(r.Err)
	return charge.Join(r.Decisions).Decision().Reason
}

func (c *cluster) status() fsm.KeyStatus {
	s, err := c.Machine().Keys().Describe("api", "k", policy.Requested{}, c.Now())
	c.must(err)
	return s
}

func (c *cluster) setKey(fields fsm.KeyFields, r fsm.KeyRecord) {
	c.must(c.call(&fsm.SetKeys{Policy: "api", Changes: []fsm.KeyChange{{Key: "k", Fields: fields, Record: r}}}).Err)
}

func (c *cluster) adjust(kind fsm.AdjustKind, amount int64) error {
	return c.call(&fsm.AdjustKey{Policy: "api", Key: "k", Kind: kind, Amount: amount}).Err
}

func forEachStrategy(t *testing.T, test func(t *testing.T, policies string)) {
	for _, name := range dividedStrategies {
		t.Run(name, func(t *testing.T) { test(t, fmt.Sprintf("api: {strategy: %s, limit: 100, period: 24h}", name)) })
	}
}

func TestHomeAdmitsTheWholeLimit(t *testing.T) {
	forEachStrategy(t, func(t *testing.T, policies string) {
		root, eu := newHome(t, policies)
		for remaining := 97; remaining > 50; remaining-- {
			eu.want("remaining", eu.call(check("api", 1, "k")).Decisions[0].Remaining, remaining)
		}
		eu.want("forwarded within the first half", eu.forwarded, 2)
		eu.want("admitted after that", eu.drain("api"), 51)
		eu.want("the reason at home", eu.reasonOf(check("api", 1, "k")), strategy.ReasonLimit)
		eu.want("the reason at the root", root.reasonOf(check("api", 1, "k")), strategy.ReasonLimit)
	})
}

func TestEachSideAdmitsHalf(t *testing.T) {
	forEachStrategy(t, func(t *testing.T, policies string) {
		root, eu := newHome(t, policies)
		us := root.region("us")
		eu.cutOff()
		eu.elect()
		eu.restart()
		eu.want("a cost above the half at home", eu.reasonOf(check("api", 50, "k")), strategy.ReasonLeasedElsewhere)
		eu.want("the same cost at the root", root.reasonOf(check("api", 50, "k")), strategy.ReasonLeasedElsewhere)
		eu.want("a key without a home", eu.call(check("api", 1, "new")).Err, region.ErrParentUnreachable)
		eu.want("admitted at home", eu.drain("api"), 49)
		eu.want("admitted elsewhere", us.drain("api")+root.drain("api"), 49)
		root.advance(49 * hour)
		eu.want("admitted at home two days later", eu.drain("api"), 50)
		us.admits(20)
		root.restart()
		eu.heal()
		eu.want("admitted after the return", root.drain("api"), 30)
	})
}

// Without the cap on the merge, the home's half would count for the refill that it has missed.
func TestReturnAddsNoMoreThanTheRootHasCharged(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: gcra, limit: 100, period: 100s}")
	eu.admits(40)
	root.advance(45_000)
	root.admits(1)
	root.want("used after the return", root.status().Used, 1)
}

func TestOnlyTheRootLetsADebitCross(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.cutOff()
	for _, c := range []*cluster{eu, root} {
		c.want("a debit in "+c.name, c.reasonOf(fsm.NewDebit("api", "k", 500)), strategy.ReasonLeasedElsewhere)
	}
	eu.heal()
	eu.want("the first debit afterwards", eu.reasonOf(fsm.NewDebit("api", "k", 500)), strategy.ReasonNone)
	eu.want("the second", eu.reasonOf(fsm.NewDebit("api", "k", 1)), strategy.ReasonLimit)
}

func TestIncurredCostsCountOnBothSides(t *testing.T) {
	root, eu := newHome(t, daily)
	incurred := &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 60, Incurred: true}}}
	eu.want("the decision that leaves it to a reachable root", eu.do(incurred).Decisions[0], strategy.Decision{})
	eu.cutOff()
	eu.must(eu.do(incurred).Err)
	incurred.NoWait = true
	eu.must(root.do(incurred).Err)
	eu.heal()
	root.want("used", root.status().Used, 122)
}

// The home forwards an incurred cost beyond its half even if it has blocked the key.
func TestIncurredCostReportsTheHomesBlock(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 24h, blockFor: 1h}")
	eu.admits(40)
	eu.want("a cost above what is left", eu.reasonOf(check("api", 70, "k")), strategy.ReasonBlocked)
	forwarded := &fsm.OnBehalf{
		Caller: fsm.RegionOwner("eu"), Command: &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 20, Incurred: true}}},
	}
	root.want("the reason at the root", root.call(forwarded).Decisions[0].Reason, strategy.ReasonBlocked)
}

func TestWhatGetsNoHome(t *testing.T) {
	for name, policies := range map[string]string{
		"a small limit":    "api: {strategy: fixedWindow, limit: 15, period: 1h}",
		"little room":      "api: {strategy: gcra, limit: 17, period: 1h}",
		"a small window":   "api: {limit: 100, period: 1h, windows: {burst: {limit: 3, period: 1m}}}",
		"a leaky bucket":   "api: {strategy: leakyBucket, limit: 100, period: 1s, maxDelay: 1s}",
		"a fair share":     "api: {limit: 100, period: 1h, fairShare: true}",
		"leasing: never":   "api: {limit: 100, period: 1h, leasing: never}",
		"a shared counter": "api: {limit: 100, period: 1h}, other: {limit: 100, period: 1h, counter: api}",
		"a sketched key":   "api: {limit: 100, period: 1h, maxKeys: 1}",
	} {
		t.Run(name, func(t *testing.T) {
			root := newRoot(t, policies)
			eu := root.region("eu")
			root.must(root.do(check("api", 1, "another key")).Err)
			eu.leader.homes.asks, eu.leader.homes.askTimes = []fsm.Ask{{{Policy: "api", Key: "k", Cost: 1}}}, []clock.Millis{0}
			root.must(root.do(check("api", 14, "k")).Err)
			root.advance(50)
			root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 0)
		})
	}
}

func TestSharedKeyStaysAtTheRoot(t *testing.T) {
	root, eu := newHome(t, daily)
	us := root.region("us")
	for range 10 {
		us.admits(1)
		root.advance(20_000)
		eu.admits(1)
		root.advance(20_000)
		root.want("the home of a shared key", root.status().Home.Region, "")
	}
	for range 4 {
		us.admits(1)
		root.advance(20_000)
	}
	root.want("the home after the user has moved", root.status().Home.Region, "us")
	root.want("admitted there", us.drain("api"), 74)
}

// stackWith returns a stack of the key "k" of the policy "api", and a key of another policy.
func stackWith(other string) *fsm.Charge {
	return &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 1}, {Policy: other, Key: "a", Cost: 1}}}
}

// Otherwise a fail mode could admit the stack.
func TestCutOffHomeDeniesAStackThatNeedsTheRoot(t *testing.T) {
	_, eu := newHome(t, daily+", login: {limit: 5, period: 1h}")
	eu.cutOff()
	eu.want("the stack within the half", eu.call(stackWith("login")).Err, region.ErrParentUnreachable)
	eu.admits(49)
	eu.want("the stack beyond it", eu.reasonOf(stackWith("login")), strategy.ReasonLeasedElsewhere)
}

func TestQuotaWithALimitOnBurstsGetsAHome(t *testing.T) {
	root, eu := newHome(t, "api: {limit: 1000, period: day, windows: {second: {strategy: fixedWindow, limit: 10, period: 1s}}}")
	eu.cutOff()
	eu.want("admitted in one second on each side", []any{eu.drain("api"), root.drain("api")}, "[5 5]")
}

func TestWindowInShadowModeKeepsNoKeyFromItsHome(t *testing.T) {
	_, eu := newHome(t, "api: {limit: 100, period: 24h, windows: {trial: {limit: 5, period: 1m, shadow: true}}}")
	eu.cutOff()
	eu.want("admitted", eu.drain("api"), 49)
}

func TestReturnKeepsTheDebt(t *testing.T) {
	for _, name := range dividedStrategies {
		root, eu := newHome(t, "api: {strategy: "+name+", limit: 1000, period: 24h}")
		eu.admits(8)
		parts := []fsm.Part{{Policy: "api", Key: "k", Cost: 1800, Incurred: true}}
		root.must(root.call(&fsm.Charge{Parts: parts, NoWait: true}).Err)
		root.want("the key under "+name, []any{root.status().Used, root.status().Home.Region}, "[1810 ]")
	}
}

func TestStackGetsAllKeysOrNone(t *testing.T) {
	root := newRoot(t, daily+", address: {strategy: gcra, limit: 30, period: 24h}, login: {limit: 5, period: 1h}")
	eu := root.region("eu")
	eu.want("whether a stack with a small limit gets a home", eu.settle(stackWith("login")), false)
	eu.want("whether another stack does", eu.settle(stackWith("address")) && eu.decides(stackWith("address")), true)
	admitted := 3
	for eu.reasonOf(stackWith("address")) == strategy.ReasonNone {
		admitted++
	}
	eu.want("admitted stacks", admitted, 30)
	eu.want("what they have left", eu.drain("api"), 68)
}

func TestStackOfAHomeAnEscrowAndALocalPolicy(t *testing.T) {
	root, eu := newHome(t, daily+", all: {limit: 100000, period: 1h, leasing: {}}")
	eu.must(eu.putLocal("here: {limit: 1, period: 1h}"))
	eu.warm("all")
	stack := &fsm.Charge{Parts: []fsm.Part{
		{Policy: "api", Key: "k", Cost: 1}, {Policy: "all", Key: "k", Cost: 1}, {Policy: "here", Cost: 1},
	}}
	root.want("whether the region admits the stack", eu.decides(stack), true)
	root.want("the second stack", eu.reasonOf(stack), strategy.ReasonLimit)
	root.want("what both have charged", []any{eu.status().Used, eu.Machine().Escrow("all", "k").Spent}, "[3 1]")
}

func TestDeeperRegionUsesItsParentAsTheHome(t *testing.T) {
	root := newRoot(t, federated(100, "1h"))
	eu := root.region("eu")
	paris := eu.region("paris")
	root.want("whether the deeper region is the home", paris.settle(check("api", 1, "k")), false)
	root.want("the home", root.status().Home.Region, "eu")
}

func TestRetryFollowsItsFirstAttemptToTheRoot(t *testing.T) {
	root := newRoot(t, daily)
	eu := root.region("eu")
	once := &fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: check("api", 1, "k")}
	eu.must(eu.call(once).Err)
	eu.settle(check("api", 1, "k"))
	eu.must(eu.call(once).Err)
	eu.want("used", eu.status().Used, 3)
}

func TestRequestWaitsForARenewal(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(48)
	eu.must(eu.try(check("api", 2, "k")).Err)
	eu.must(eu.leader.commitKeyRecalls())
	charge := check("api", 1, "k")
	once := &fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: charge}
	eu.want("whether the request waits", eu.do(once).Wait != nil, true)
	root.runExchanges()
	charge.NoWait = true
	eu.want("remaining after the renewal", eu.do(once).Decisions[0].Remaining, 47)
	charge.NoWait = false
	eu.want("remaining in a retry", eu.do(once).Decisions[0].Remaining, 47)
}

func TestLateMessagesChangeNothing(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(48)
	eu.must(eu.try(check("api", 2, "k")).Err)
	q, _, err := eu.leader.Next()
	eu.must(err)
	to, reply := root.reply(q)
	eu.must(eu.leader.HandleReply(q, to, reply))
	eu.admits(10)
	root.reply(q) // This copy returns the earlier delegation.
	root.want("admitted at the root", root.drain("api"), 38)
	root.want("whether a copy of the delegation is refused", eu.leader.HandleReply(q, to, reply) != nil, true)
	root.want("admitted at home", eu.drain("api"), 0)
}

func TestLostDelegationReturnsUnused(t *testing.T) {
	root := newRoot(t, daily)
	eu := root.region("eu")
	eu.repliesLost = true
	eu.settle(check("api", 1, "k"))
	eu.elect()
	eu.heal()
	root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 1)
	root.advance(2*hour + 5*minute)
	root.want("delegated keys later", root.Machine().DelegatedKeys("eu"), 0)
	root.want("admitted", root.drain("api"), 98)
}

// The root's clock stands still while the home enters the next window.
func TestReturnWaitsForTheRootsClock(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 1m}")
	eu.cutOff()
	eu.admits(49)
	root.admits(49)
	root.advance(minute)
	root.ahead -= minute
	eu.admits(50)
	eu.heal()
	root.want("admitted in the root's window", root.drain("api"), 0)
	root.nextWindow(minute)
	root.advance(15_000)
	root.want("admitted in the home's window", root.drain("api"), 50)
}

func TestHomeIgnoresStepsOfItsOwnClock(t *testing.T) {
	_, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 1m}")
	eu.cutOff()
	eu.admits(49)
	eu.step(hour)
	eu.want("admitted after the step", eu.drain("api"), 0)
}

func TestIdleKeyReturnsOnlyToAReachableRoot(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(10)
	root.advance(minute + 5000)
	root.want("reported", root.status().Used, 12)
	eu.cutOff()
	root.advance(90 * minute)
	eu.must(eu.Commit(fsm.Sweep{}))
	eu.admits(1)
	eu.heal()
	root.advance(hour + minute)
	root.want("keys on both sides", root.Machine().DelegatedKeys("eu")+eu.Machine().HomeKeys(), 0)
	root.want("used", root.status().Used, 13)
}

func TestFloodOfKeysIsBounded(t *testing.T) {
	root := newRoot(t, daily+", flooded: {limit: 100, period: 1m}")
	eu := root.region("eu")
	root.must(root.Commit(fsm.SetBounds{MaxStateBytes: 40 << 10}))
	for i := range 50 {
		eu.settle(check("flooded", 1, fmt.Sprint(i)))
	}
	delegated := root.Machine().DelegatedKeys("eu")
	root.want("whether only some of the keys are delegated", delegated >= 10 && delegated <= 35, true)
	root.want("whether another policy still gets homes", eu.settle(check("api", 1, "k")), true)
	root.advance(3 * minute)
	eu.settle(check("flooded", 1, "user"))
	root.advance(5000)
	root.want("whether idle keys have made room", eu.settle(check("flooded", 1, "user")), true)
}

// boundedKeys is a policy whose counts expire soon, so that only its delegations are bounded.
const boundedKeys = "api: {strategy: fixedWindow, limit: 20, period: 1s, maxKeys: %d, onMaxKeys: deny}"

// invent sends two requests for each of n new keys, at 4 keys a second.
func (c *cluster) invent(n int) {
	for range n {
		c.settle(check("api", 1, fmt.Sprint("invented-", c.now)))
		c.advance(200)
	}
}

// homeKeys returns how many keys the root has delegated, and how many its regions hold.
func (tr *tree) homeKeys() (keys [2]int) {
	for _, c := range tr.all[1:] {
		keys[0], keys[1] = keys[0]+tr.all[0].Machine().DelegatedKeys(c.name), keys[1]+c.Machine().HomeKeys()
	}
	return keys
}

func TestDelegationsStayWithinMaxKeys(t *testing.T) {
	root := newRoot(t, fmt.Sprintf(boundedKeys, 30))
	eu, us := root.region("eu"), root.region("us")
	eu.invent(20)
	us.invent(9)
	root.advance(2000)
	pair := &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "a", Cost: 1}, {Policy: "api", Key: "b", Cost: 1}}}
	us.want("whether a stack gets two homes in the room for one", us.settle(pair), false)
	for _, key := range []string{"c", "d"} {
		for range 2 {
			us.settle(check("api", 1, key))
			root.advance(2000)
		}
	}
	root.want("delegated and held keys", root.homeKeys(), [2]int{30, 30})
	root.must(root.put(fmt.Sprintf(boundedKeys, 12)))
	root.advance(10_000)
	root.want("delegated and held keys under a lower maxKeys", root.homeKeys(), [2]int{12, 12})
}

func TestKeyKeepsItsHomeInAFullPolicy(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 24h, maxKeys: 1}")
	eu.admits(60)
	root.want("the home after a renewal", root.status().Home.Region, "eu")
}

func TestInventedKeysMakeRoomForACustomer(t *testing.T) {
	root := newRoot(t, fmt.Sprintf(boundedKeys, 30))
	eu := root.region("eu")
	for range 15 {
		eu.invent(40)
		eu.admits(1)
	}
	root.want("the customer's home and all homes after a flood of 150 s", []any{root.status().Home.Region, root.homeKeys()}, "[eu [1 1]]")
}

// The root has refused no key of the region that must make room.
func TestIdleKeysMakeRoomForAnotherRegion(t *testing.T) {
	root := newRoot(t, fmt.Sprintf(boundedKeys, 30))
	eu := root.region("eu")
	root.region("us").invent(30)
	for range 15 {
		root.advance(10_000)
		eu.admits(1)
	}
	root.want("the customer's home", root.status().Home.Region, "eu")
}

// A key that returns to a full policy must keep its exact count.
func TestReturnedKeyHasRoom(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 100, period: 1m, maxKeys: 1, onMaxKeys: allow}")
	root.nextWindow(minute)
	root.must(root.Commit(fsm.Sweep{}))
	root.must(root.do(check("api", 1, "other")).Err)
	eu.admits(100)
	eu.want("the next request", eu.reasonOf(check("api", 1, "k")), strategy.ReasonLimit)
}
