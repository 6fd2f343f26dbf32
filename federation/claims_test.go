package federation

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// restoredCopy starts a second cluster from a backup of the region c, with the same parent.
func (c *cluster) restoredCopy() *cluster {
	other := c.bootstrap(c.name)
	other.parent = c.parent
	other.recoverFrom(c.Snapshot())
	return other
}

func (c *cluster) checkReplacement(by *cluster) error {
	return c.Machine().Regions()[0].CheckReplacement(by.Machine().Generation(), c.Now())
}

func TestDrillDoesNotAffectTheRegion(t *testing.T) {
	for _, production := range []string{"connected", "cut off", "cut off from a restored root"} {
		t.Run(production, func(t *testing.T) {
			root := newRoot(t, federated(20, "1m"))
			us := root.region("us")
			root.nextWindow(minute)
			us.requestsLost = production != "connected"
			drill := us.restoredCopy()
			if strings.HasSuffix(production, "restored root") {
				root.restore(root.Snapshot())
			}
			root.nextWindow(minute)
			root.nextWindow(minute)
			root.want("the reply to the copy", drill.problem, fsm.ErrRegion)
			root.want("it names the command", strings.Contains(drill.problem.Error(), "tkcoord region replace us"), true)
			root.want("a check in the copy", drill.do(check("api", 1, "k")).Decisions, "[]")
			if !us.requestsLost {
				root.want("replacing a running region", root.checkReplacement(drill), fsm.ErrRegion)
			}
			root.restart()

			us.requestsLost = false
			root.nextWindow(minute)
			root.nextWindow(minute)
			root.want("the region's problem", us.problem, nil)
			root.want("admitted in the region", us.drain("api"), 20)
		})
	}
}

func TestReplacementIsReversed(t *testing.T) {
	root := newRoot(t, federated(20, "1m"))
	us := root.region("us")
	us.requestsLost = true
	other := us.restoredCopy()
	other.requestsLost = true
	root.advance(11_000)
	root.want("replacing it by a copy that has not asked", root.checkReplacement(other), fsm.ErrRegion)
	other.requestsLost = false
	root.advance(2000)
	root.must(root.checkReplacement(other))
	root.must(other.replaceAtParent())
	us.requestsLost = false
	root.nextWindow(minute)
	root.want("admitted by the copy", other.drain("api"), 20)
	root.want("the reply to the former region", us.problem, fsm.ErrRegion)

	other.requestsLost = true
	root.advance(11_000)
	root.must(root.checkReplacement(us))
	root.must(us.replaceAtParent())
	root.nextWindow(minute)
	root.nextWindow(minute)
	root.want("admitted after the name was given back", us.drain("api"), 20)
}

// The root's backup is older than the operator's replacement of the region.
func TestReplacementOutlastsARecoveryOfTheRoot(t *testing.T) {
	root := newRoot(t, federated(20, "1m"))
	us := root.region("us")
	backup := root.Snapshot()
	us.restore(us.Snapshot())
	root.advance(3000)
	root.restore(backup)
	root.nextWindow(minute)
	root.want("admitted", us.drain("api"), 20)
}

// If the region was cut off from the replacement until the recovery of the root, then neither of them
// knows of the replacement, and the operator must repeat it.
func TestReplacementThatOnlyALostLogKnew(t *testing.T) {
	root := newRoot(t, federated(20, "1m"))
	us := root.region("us")
	backup := root.Snapshot()
	us.requestsLost = true
	us.restore(us.Snapshot())
	root.restore(backup)
	us.requestsLost = false
	root.nextWindow(minute)
	root.want("the response to the region", us.problem, fsm.ErrRegion)
	root.must(us.replaceAtParent())
	root.nextWindow(minute)
	root.want("admitted", us.drain("api"), 20)
}

func TestRegionWithRegionsChangesItsParent(t *testing.T) {
	root := newRoot(t, federated(20, "1m"))
	eu := root.region("eu")
	paris := eu.region("paris")
	root.want("admitted under the first root", paris.drain("api"), 20)

	other := root.bootstrap("other")
	other.must(other.put(federated(7, "1m")))
	other.must(other.change(fsm.AddRegion, "eu"))
	eu.parent = other
	eu.must(eu.change(fsm.LeaveParent, ""))
	eu.restart()
	root.advance(5000)
	other.advance(minute - other.Now()%minute + 1000)
	root.want("admitted under the second root", []int{paris.drain("api"), eu.drain("api"), other.drain("api")}, []int{7, 0, 0})

	eu.parent = nil
	eu.must(eu.change(fsm.LeaveParent, ""))
	eu.must(eu.change(fsm.BecomeRoot, ""))
	eu.parent = other
	root.advance(3000)
	root.want("a root of regions that is given a parent", eu.problem, fsm.ErrRegion)
}
