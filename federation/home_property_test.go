package federation

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// An admission is a request that some site has admitted, at the key's time there.
type admission struct {
	at   clock.Millis
	cost int64
}

// admit makes one attempt at a check of the key "k", without giving any leader a turn.
func (c *cluster) admit(cost int64) (_ admission, isAllowed bool) {
	forwarded := c.forwarded
	r := c.try(check("api", cost, "k"))
	at := c.all[0].Now()
	if c.parent != nil && c.forwarded == forwarded {
		at = c.Machine().HomeTime(c.Now())
	}
	return admission{at, cost}, r.Err == nil && r.Decisions[0].Allowed
}

// TestHomesKeepTheLimit checks the first sentence of G11 under random faults. A cluster without regions replays the admissions.
func TestHomesKeepTheLimit(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		name := rapid.SampledFrom(dividedStrategies).Draw(rt, "strategy")
		policies := fmt.Sprintf("api: {strategy: %s, limit: 64, period: 64s}", name)
		// Unlike newRoot, this keeps no cluster until the end of the whole test.
		root, central := (&tree{t: t, now: start}).bootstrap("root"), (&tree{t: t, now: start}).bootstrap("central")
		root.must(errors.Join(root.put(policies), central.put(policies)))
		eu, us := root.region("eu"), root.region("us")
		sites := []*cluster{eu, eu, eu, root, eu, us, eu}
		var admitted []admission
		use := func(c *cluster, n int, cost int64) {
			for range n {
				if a, ok := c.admit(cost); ok {
					admitted = append(admitted, a)
				}
			}
		}
		use(eu, 2, 1)
		root.advance(50)
		for range 40 {
			switch c := sites[rapid.IntRange(0, len(sites)-1).Draw(rt, "site")]; rapid.IntRange(0, 9).Draw(rt, "action") {
			case 0, 2, 4, 6:
				use(c, rapid.IntRange(1, 40).Draw(rt, "requests"), rapid.Int64Range(1, 4).Draw(rt, "cost"))
			case 1, 3, 7:
				root.now += rapid.SampledFrom([]clock.Millis{30, 300, 3000, 20_000, 70_000}).Draw(rt, "pause")
				root.advance(30)
			case 5:
				c.requestsLost, c.repliesLost = rapid.Bool().Draw(rt, "requests are lost"), rapid.Bool().Draw(rt, "replies are lost")
			case 8:
				c.elect()
			case 9:
				c.step(rapid.SampledFrom([]clock.Millis{2000, 100_000}).Draw(rt, "step"))
			}
		}
		slices.SortStableFunc(admitted, func(a, b admission) int { return cmp.Compare(a.at, b.at) })
		root.restart()
		eu.restart()
		for i, a := range admitted {
			central.now = a.at
			if _, ok := central.admit(a.cost); !ok {
				rt.Fatalf("a central limiter denies the last of %v", admitted[:i+1])
			}
		}
	})
}
