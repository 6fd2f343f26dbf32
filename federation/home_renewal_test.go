package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// The key has no request between the loss of its home and the outage.
func TestUsedUpKeyGetsItsHomeBack(t *testing.T) {
	for _, name := range dividedStrategies {
		root, eu := newHome(t, "api: {strategy: "+name+", limit: 100, period: 1m}")
		eu.drain("api")
		root.advance(3 * minute)
		eu.cutOff()
		eu.want("admitted in an outage under "+name, eu.drain("api"), 50)
	}
}

func TestResetKeyGetsItsHomeBack(t *testing.T) {
	forEachStrategy(t, func(t *testing.T, policies string) {
		root, eu := newHome(t, policies)
		root.must(root.adjust(fsm.Reset, 0))
		root.advance(3000)
		eu.cutOff()
		eu.want("admitted in an outage", eu.drain("api"), 50)
	})
}

// The repeated ask of the earlier region must not count as a use of the key.
func TestKeyFollowsItsLatestRequest(t *testing.T) {
	root, eu := newHome(t, daily)
	us := root.region("us")
	for _, c := range []*cluster{us, eu, us} {
		c.admits(2)
		root.advance(5000)
	}
	root.advance(45_000)
	root.want("the home within a minute of the last request in eu", root.status().Home.Region, "")
	root.advance(10_000)
	root.want("the home after that minute", root.status().Home.Region, "us")
}

func TestReportRenewsAHalfThatIsMostlySpent(t *testing.T) {
	forEachStrategy(t, func(t *testing.T, policies string) {
		root, eu := newHome(t, policies)
		eu.admits(44)
		root.advance(minute + 5000)
		eu.cutOff()
		eu.want("admitted in an outage", eu.drain("api"), 27)
	})
}

// Near the end of a window, a home and the root may be in different windows.
func TestRootCorrectsRemainingByTheHomesView(t *testing.T) {
	for _, test := range []struct {
		mode  fsm.Mode
		shift clock.Millis
		want  string
	}{
		{fsm.ModeEach, 0, "[85 82]"},
		{fsm.ModeAll, 0, "[82 82]"},
		{fsm.ModeAll, -24 * hour, "[92 92]"},
		{fsm.ModeAll, 24 * hour, "[92 92]"},
	} {
		root, eu := newHome(t, daily)
		eu.admits(10)
		part := fsm.Part{Policy: "api", Key: "k", Cost: 3}
		charge := &fsm.Charge{Mode: test.mode, Parts: []fsm.Part{part, part}}
		charge.AtHome = eu.Machine().ViewsAtHome(charge.Parts, eu.Now())
		charge.AtHome[0].ResetAt += test.shift
		got := root.do(charge).Decisions
		root.want(fmt.Sprintf("remaining for %+v", test), []int64{got[0].Remaining, got[1].Remaining}, test.want)
	}
}

func TestReportRenewsUnderALoweredLimit(t *testing.T) {
	root, eu := newHome(t, "api: {strategy: fixedWindow, limit: 1000, period: 24h}")
	eu.admits(44)
	root.must(root.put(daily))
	root.advance(minute + 5000)
	eu.cutOff()
	eu.want("admitted in an outage", eu.drain("api"), 27)
}

// The latest cost is too large for a new delegation.
func TestReportRecallsNoKeyThatWouldNotReturn(t *testing.T) {
	root, eu := newHome(t, daily)
	for range 3 {
		eu.must(eu.call(check("api", 10, "k")).Err)
	}
	root.advance(minute + 5000)
	eu.cutOff()
	eu.want("admitted in an outage", eu.drain("api"), 19)
}

// Callers at the root keep the key at its limit, long after its two requests in the region.
func TestDeferredAskEnds(t *testing.T) {
	root := newRoot(t, "api: {strategy: gcra, limit: 20, period: 10m}")
	eu := root.region("eu")
	root.drain("api")
	eu.settle(check("api", 1, "k"))
	for range 60 {
		root.advance(minute)
		root.drain("api")
	}
	root.advance(10 * minute)
	root.want("deferred asks and delegated keys", len(eu.leader.homes.deferred)+root.Machine().DelegatedKeys("eu"), 0)
}

func TestSharedKeyRarelyMovesForShortDeadlines(t *testing.T) {
	root := newRoot(t, "api: {strategy: gcra, limit: 1000, period: 1m}")
	eu, hasty, moves := root.region("eu"), check("api", 1, "k"), 0
	hasty.CannotWaitForRoot = true
	for range 60 {
		eu.must(eu.do(hasty).Err)
		root.advance(1000)
		moves += root.Machine().DelegatedKeys("eu")
		root.admits(1)
	}
	root.want("delegations in a minute", moves, 7)
}
