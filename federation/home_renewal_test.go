package federation

import (
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// The keys of these tests have no request between the event that takes them from their home and the outage.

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
