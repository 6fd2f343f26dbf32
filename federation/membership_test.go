package federation

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

func TestClusterThatWasNotAdded(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.applicant("us")
	root.nextWindow(minute)
	root.want("the parent's reply", us.problem, fsm.ErrRegion)
	root.want("it names the command", strings.Contains(us.problem.Error(), "tkcoord region add us"), true)
	root.want("a check in that cluster", us.do(check("api", 1, "k")).Err, fsm.ErrUnknownPolicy)
	root.want("admitted at the root", root.drain("api"), 100)
	root.want("regions and applicants", []int{len(root.Machine().Regions()), len(root.Machine().Applicants())}, []int{0, 1})
	root.restart()

	root.must(root.change(fsm.AddRegion, "us"))
	root.want("applicants after it was added", len(root.Machine().Applicants()), 0)
	root.nextWindow(minute)
	root.want("admitted after it was added", us.drain("api"), 100)
}

// Applicants do not count against MaxRegions, and are forgotten when they stop sending requests.
func TestApplicantsAreBounded(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	for i := range 2 * fsm.MaxRegions {
		x := &fsm.RegionExchange{Exchange: fsm.Exchange{EdgeID: fmt.Sprint("r", i), Incarnation: 1, Seq: 1}, ClusterID: "other"}
		root.want("an exchange", root.Commit(x), fsm.ErrRegion)
	}
	root.want("applicants", len(root.Machine().Applicants()), 16)
	root.restart()
	root.want("admitted in a region", root.region("us").drain("api"), 100)
	root.advance(minute + 3000)
	root.want("applicants a minute later", len(root.Machine().Applicants()), 0)
}

// destroyedByMistake returns a root, and a region that was declared destroyed although it was only
// partitioned.
func destroyedByMistake(t *testing.T) (root, us *cluster) {
	root = newRoot(t, federated(20, "1m"))
	us = root.region("us")
	root.nextWindow(minute)
	us.call(check("api", 1, "k"))
	us.call(check("api", 1, "k"))
	root.advance(1000) // The key goes home.
	us.requestsLost = true
	root.advance(11_000)
	root.must(root.change(fsm.DestroyRegion, "us"))
	root.nextWindow(minute)
	root.nextWindow(minute)
	return root, us
}

// reconnect heals the partition of a destroyed region, and checks that the region is refused, with
// an alarm on both sides.
func (c *cluster) reconnect() {
	c.t.Helper()
	c.requestsLost = false
	c.advance(3000)
	c.want("the parent's reply", c.problem, fsm.ErrDestroyed)
	c.want("alarms at the parent", c.parent.alarms(), []string{fsm.AlarmReturned})
	c.want("alarms in the region", c.alarms(), []string{fsm.AlarmDestroyed})
	c.parent.restart()
}

func TestDestroyedRegionIsTakenBack(t *testing.T) {
	root, us := destroyedByMistake(t)
	root.want("admitted during the cut, as the documents warn", []int{us.drain("api"), root.drain("api")}, []int{10, 20})
	us.reconnect()
	root.nextWindow(minute)
	root.want("admitted after it has returned", []int{us.drain("api"), root.drain("api")}, []int{0, 20})

	root.must(root.change(fsm.AddRegion, "us"))
	root.nextWindow(minute)
	root.want("alarms after it was added", append(root.alarms(), us.alarms()...), []string{})
	root.want("admitted after it was added", []int{us.drain("api"), root.drain("api")}, []int{20, 0})
}

// Adding the name again for a replacement does not readmit the destroyed cluster.
func TestDestroyedRegionReturnsBeforeItsReplacement(t *testing.T) {
	root, us := destroyedByMistake(t)
	root.must(root.change(fsm.AddRegion, "us"))
	us.reconnect()
}

func TestDestroyedRegionReturnsAfterItsReplacement(t *testing.T) {
	root, old := destroyedByMistake(t)
	replacement := root.region("us")
	old.reconnect()
	root.must(root.change(fsm.AddRegion, "us"))
	old.reconnect()
	root.want("clearing the alarm while it runs", root.change(fsm.ClearRegionAlarm, "us"), fsm.ErrRegion)

	old.requestsLost = true
	root.advance(11_000)
	root.want("alarms after it was stopped", root.alarms(), []string{fsm.AlarmReturned})
	root.want("clearing the alarm of another name", root.change(fsm.ClearRegionAlarm, "eu"), fsm.ErrRegion)
	root.must(root.change(fsm.ClearRegionAlarm, "us"))
	root.want("alarms after they were cleared", root.alarms(), []string{})
	root.want("admitted by the replacement", replacement.drain("api"), 20)

	old.reconnect()
	root.must(old.change(fsm.LeaveParent, ""))
	root.want("alarms of a cluster that has left", old.alarms(), []string{})
}

// A destroyed region that is restored from a backup is a new cluster. It must be added, and raises no alarm.
func TestDestroyedRegionIsRestored(t *testing.T) {
	root, us := destroyedByMistake(t)
	us.recoverFrom(us.Snapshot())
	us.requestsLost = false
	root.advance(3000)
	root.want("applicants", len(root.Machine().Applicants()), 1)
	root.must(root.change(fsm.AddRegion, "us"))
	root.advance(3000)
	root.want("alarms", append(root.alarms(), us.alarms()...), []string{})
	root.want("admitted", us.drain("api"), 20)
}
