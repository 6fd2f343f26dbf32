package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// quota is a policy whose checks an escrow pays for, and whose window outlasts the tests.
const quota = "api: {limit: 1000000, period: 24h, leasing: {}}"

// newEscrowed returns a root with the given policies, and a region in which the key "k" of the policy "api" has had a burst that has
// cost it its home.
func newEscrowed(t *testing.T, policies string) (root, eu *cluster) {
	t.Helper()
	root, eu = newHome(t, policies)
	eu.send(check("api", 1, "k"), 500, 2000)
	eu.exchangeAs(fsm.LeaseRequest{Policy: "api", Want: 100})
	eu.send(check("api", 1, "k"), 200, 1000)
	root.want("whether the key has an escrow after its burst", eu.hasEscrow(), true)
	return root, eu
}

func (c *cluster) hasEscrow() bool {
	e := c.Machine().Escrow("api", "k")
	return e.Unspent() > 0 && !c.Machine().IsHomeOf("api", "k")
}

// send repeats a charge for the given duration, and returns how many of the charges it has forwarded. All must be admitted.
func (c *cluster) send(charge *fsm.Charge, perSecond, duration clock.Millis) (forwarded int) {
	c.t.Helper()
	before := c.forwarded
	for range perSecond * duration / 1000 {
		r := c.call(charge)
		c.must(r.Err)
		c.want("whether a request is admitted", charge.Join(r.Decisions).Decision().Allowed, true)
		c.now += 1000 / perSecond
		c.runExchanges()
	}
	return c.forwarded - before
}

func TestQuietKeyGoesHome(t *testing.T) {
	for _, policies := range []string{
		quota, "api: {limit: 1000000, period: month, overdraft: true, leasing: {}}",
		"api: {limit: 60000, period: 1m, leasing: {}}", "api: {limit: 10000, period: 2s, leasing: {}}",
	} {
		for _, perSecond := range []clock.Millis{1, 20} {
			t.Run(fmt.Sprint(policies, perSecond), func(t *testing.T) {
				root, eu := newEscrowed(t, policies)
				eu.send(check("api", 1, "k"), perSecond, 50_000)
				root.want("whether the key is at home after 50 s", root.status().Home.Region == "eu" && perSecond > 1, false)
				eu.send(check("api", 1, "k"), perSecond, 20_000)
				root.want("the home and the tracked keys after 70 s", []any{root.status().Home.Region, len(eu.leader.budgets)}, "[eu 0]")
			})
		}
	}
}

func TestHandoverLosesNoUnitAndForwardsNoRequest(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	eu.want("forwarded", eu.send(check("api", 1, "k"), 4, 70_000), 0)
	eu.cutOff()
	eu.want("used", eu.status().Used, 2+1200+280)
	eu.heal()
	eu.elect()
	eu.leader.Adopt("api", "k")
	eu.send(check("api", 1, "k"), 4, 5000)
	root.want("the home after an election", root.status().Home.Region, "eu")
}

func TestBusyKeyKeepsItsEscrow(t *testing.T) {
	for _, policies := range []string{quota, "api: {limit: 10000, period: 10s, leasing: {}}"} {
		root, eu := newEscrowed(t, policies)
		for range 15 {
			eu.send(check("api", 1, "k"), 31, 10_000)
			root.want("the home of a key with 31 requests a second", root.status().Home.Region, "")
		}
	}
}

func TestQuietnessCountsRequestsAndNotUnits(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	eu.send(check("api", 100, "k"), 4, 80_000)
	root.want("the home", root.status().Home.Region, "eu")
}

// The key goes home between the bursts, and the later ones are too small to take it away.
func TestRecurringBurstsLeaveAKeyAtHome(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	for i := range 5 {
		eu.send(check("api", 1, "k"), 2, 28_000)
		eu.send(check("api", 1, "k"), 200, 2000)
		root.want(fmt.Sprint("whether the key is at home after burst ", i+1), root.status().Home.Region == "eu" || i < 2, true)
	}
}

func TestKeyGoesHomeAfterAnotherRegionHasLeft(t *testing.T) {
	for _, requests := range []clock.Millis{1, 400} {
		root, eu := newHome(t, quota)
		root.region("us").send(check("api", 1, "k"), requests, 1000)
		eu.send(check("api", 1, "k"), 4, 30_000)
		root.want("whether the key has an escrow", eu.hasEscrow(), true)
		eu.send(check("api", 1, "k"), 4, 75_000)
		root.want(fmt.Sprintf("the home after %d requests elsewhere", requests), root.status().Home.Region, "eu")
	}
}

func TestSharedKeyKeepsItsEscrow(t *testing.T) {
	for name, use := range map[string]func(root, us *cluster){
		"checks at the root":       func(root, _ *cluster) { root.admits(1) },
		"checks in another region": func(_, us *cluster) { us.admits(1) },
		"another region's escrow":  func(_, us *cluster) { us.admits(40) },
		"credits that an edge keeps": func(root, _ *cluster) {
			if root.edgeSeq == 0 {
				root.lease("api", 10)
			}
		},
	} {
		root, eu := newEscrowed(t, quota)
		us := root.region("us")
		for range 15 {
			use(root, us)
			forwarded := eu.send(check("api", 1, "k"), 4, 10_000)
			root.want("forwarded and returned despite "+name, []any{forwarded, eu.Machine().Escrow("api", "k").Returned}, "[0 0]")
		}
	}
}

func TestKeyGetsItsEscrowBackAfterAStrayRequest(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	for range 3 {
		forwarded := eu.send(check("api", 1, "k"), 4, 80_000)
		root.want(fmt.Sprint("the home, and whether ", forwarded, " forwarded requests are few"),
			[]any{root.status().Home.Region, forwarded <= busyRequests/3}, "[eu true]")
		root.admits(1)
	}
}

// The holder asks once, and then keeps its credits. A new leader must know that too.
func TestHolderThatNeedsCreditsKeepsThem(t *testing.T) {
	for _, depth := range []int{1, 2} {
		root, eu := newEscrowed(t, quota)
		site := eu
		if depth == 2 {
			site = eu.region("paris")
			site.warm("api")
		}
		site.lease("api", 1)
		if depth == 2 { // The region below asks for more credits.
			site.send(check("api", 1, "k"), 10, 20_000)
		}
		eu.elect()
		eu.leader.Adopt("api", "k")
		eu.send(check("api", 1, "k"), 4, 150_000)
		root.want("the home and the recalls", []any{root.status().Home.Region, len(site.notices)}, "[ 0]")
	}
}

// The return, its renewal and the lease request travel in one exchange.
func TestRenewalDoesNotOvertakeALeaseRequest(t *testing.T) {
	root, eu := newHome(t, daily)
	eu.admits(48)
	eu.must(eu.try(check("api", 2, "k")).Err)
	eu.must(eu.leader.commitKeyRecalls())
	eu.exchangeAs(fsm.LeaseRequest{Policy: "api", Need: 1, Want: 1})
	eu.exchange()
	root.want("delegated keys", root.Machine().DelegatedKeys("eu"), 0)
}

func TestIdleKeyGoesHomeAfterItsBurst(t *testing.T) {
	root, _ := newEscrowed(t, quota)
	root.advance(horizon + 3*refreshInterval)
	root.want("the home", root.status().Home.Region, "eu")

	root, _ = newEscrowed(t, quota)
	root.advance(horizon / 2)
	root.region("us").settle(check("api", 1, "k"))
	root.advance(3 * minute)
	root.want("whether the key goes to the region that its user has left", root.status().Home.Region == "eu", false)
}

func TestShortDeadlinesKeepNoKeyFromItsHome(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	request := fsm.LeaseRequest{Policy: "api", Need: 5, Want: 5, AcceptsHome: true}
	request.Window = eu.exchangeAs(request).Window.Start
	for range 350 {
		if len(eu.notices) > 0 { // The edge answers the recall, and goes on asking.
			request.Returned, request.Need, request.Want = 5, 10, 10
		}
		eu.exchangeAs(request)
		root.advance(200)
	}
	root.want("the home", root.status().Home.Region, "eu")
}

// leaseWithoutNeed makes the edge of the cluster lease n credits that it could do without, and returns its report.
func (c *cluster) leaseWithoutNeed(n escrow.Credits) fsm.LeaseRequest {
	a := c.exchangeAs(fsm.LeaseRequest{Policy: "api", Want: n})
	c.want("leased", a.Granted, n)
	return fsm.LeaseRequest{Policy: "api", Window: a.Window.Start}
}

func TestHandoverWaitsForTheHolders(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	report := eu.leaseWithoutNeed(50)
	for end := root.now + 70_000; len(eu.notices) == 0 && root.now < end; {
		eu.send(check("api", 1, "k"), 4, 250)
	}
	root.advance(300)
	root.want("the recalls and the home", []any{len(eu.notices), root.status().Home.Region}, "[1 ]")
	used := root.status().Used
	report.Used, report.Returned = 20, 30
	eu.exchangeAs(report)
	root.advance(50)
	root.want("the home and the usage there", []any{root.status().Home.Region, eu.status().Used - used}, "[eu 20]")
}

func TestSilentHolderCostsOneHandover(t *testing.T) {
	root, eu := newEscrowed(t, quota)
	eu.leaseWithoutNeed(50)
	forwarded := eu.send(check("api", 1, "k"), 4, 200_000)
	root.want(fmt.Sprint("whether the escrow is back after ", forwarded, " forwarded requests"), eu.hasEscrow() && forwarded <= 6, true)
	eu.send(check("api", 1, "k"), 2, 20*minute)
	root.want("the home after the holder's lease has ended", root.status().Home.Region, "eu")
}

// The region keeps the record of the key's escrow until the window ends.
func TestStackGetsAHomeForAKeyThatHadAnEscrow(t *testing.T) {
	root, eu := newEscrowed(t, quota+", address: {limit: 1000, period: 24h}")
	root.advance(2 * hour)
	root.want("the home of the idle key", root.status().Home.Region, "")
	eu.want("whether the region decides the stack", eu.settle(stackWith("address")) && eu.decides(stackWith("address")), true)
}

// Leases pay for the stack only while both keys have escrows.
func TestKeysOfAStackGoHomeTogether(t *testing.T) {
	root := newRoot(t, "api: {limit: 1000000, period: 24h}, team: {limit: 1000000, period: 24h}")
	eu := root.region("eu")
	demand := func(name, key string) {
		eu.leader.RecordDemand(eu.Now(), []fsm.Demand{{Policy: name, Key: key, Holder: 1, Shortfall: 40, Expect: 500_000}})
	}
	for second := range 170 {
		demand("api", "k")
		demand("team", "a")
		if second == 0 {
			eu.must(eu.call(stackWith("team")).Err)
		}
		if second < 100 {
			root.must(root.do(&fsm.Exchange{
				EdgeID: "e", Incarnation: 1, Seq: uint64(second + 1), Leases: []fsm.LeaseRequest{{Policy: "team", Key: "a", Want: 10}},
			}).Err)
			root.want("delegated keys while another site uses the team", root.Machine().DelegatedKeys("eu"), 0)
		} else if second == 100 {
			window := root.Now() - root.Now()%(24*hour)
			root.must(root.do(&fsm.Exchange{
				EdgeID: "e", Incarnation: 1, Seq: 101, Leases: []fsm.LeaseRequest{{Policy: "team", Key: "a", Window: window, Returned: 10}},
			}).Err)
		}
		root.now += 1000
		root.runExchanges()
	}
	root.want("delegated keys afterwards", root.Machine().DelegatedKeys("eu"), 2)
}
