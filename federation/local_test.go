package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// reported returns the local policies that the first region of c has reported.
func (c *cluster) reported() []fsm.LocalPolicy { return c.Machine().Regions()[0].Local.Policies }

// If one policy file is applied to the regions before the root, the tree still admits its limit
// only once.
func TestFileAppliedToRegionsFirst(t *testing.T) {
	root := newRoot(t, "other: {concurrency: {limit: 512, adaptive: {min: 4}}}")
	eu := root.region("eu")
	regions, file := []*cluster{eu, eu.region("paris"), root.region("us")}, federated(20, "1d")
	admitted := 0
	for _, r := range regions {
		root.want("the file in "+r.name, r.put(file), fsm.ErrRegion)
		admitted += r.drain("api")
	}
	root.must(root.put(file))
	root.advance(5000)
	for _, r := range regions {
		root.want("the same file again in "+r.name, r.put(file), nil)
		admitted += r.drain("api")
	}
	root.want("admitted", admitted, 20)
}

func TestLocalPolicyIsChangedOnlyIfDeclared(t *testing.T) {
	us := newRoot(t, "other: {concurrency: {limit: 512, adaptive: {min: 4}}}").region("us")
	us.must(us.putLocal(federated(20, "1d")))
	us.want("changing it undeclared", us.put(federated(21, "1d")), fsm.ErrRegion)
	us.must(us.putLocal(federated(22, "1d")))
	us.want("alarms", us.alarms(), []string{})
	us.want("admitted", us.drain("api"), 22)
	us.must(us.Commit(fsm.Policies{Delete: []string{"api"}}))
	us.want("adding it again undeclared", us.put(federated(22, "1d")), fsm.ErrRegion)
}

// The root learns of a local policy two levels below it, and raises an alarm when it gets a policy
// with the same name.
func TestRootTakesLocalName(t *testing.T) {
	root := newRoot(t, "other: {concurrency: {limit: 512, adaptive: {min: 4}}}")
	eu := root.region("eu")
	paris := eu.region("paris")
	root.must(eu.putLocal("mine: {concurrency: {limit: 512, adaptive: {min: 4}}}"))
	root.must(paris.putLocal("mine: {concurrency: {limit: 512, adaptive: {min: 4}}}, " + federated(20, "1d")))
	root.advance(3000)
	root.want("reported", root.reported(),
		[]fsm.LocalPolicy{{Name: "mine"}, {Region: "paris", Name: "api"}, {Region: "paris", Name: "mine"}})
	root.want("alarms about two local policies of one name", append(root.alarms(), eu.alarms()...), []string{})
	root.restart()

	root.must(root.put(federated(20, "1d")))
	root.advance(8000)
	root.want("alarms at the root and in the region", append(root.alarms(), paris.alarms()...), []string{fsm.AlarmPolicy, fsm.AlarmPolicy})
	root.want("reported afterwards", root.reported(), []fsm.LocalPolicy{{Name: "mine"}, {Region: "paris", Name: "mine"}})
	root.advance(hour)
	root.want("alarms at the root an hour later", root.alarms(), []string{})
}

func TestClusterWithPoliciesJoins(t *testing.T) {
	const own = "own: {strategy: fixedWindow, limit: 3, period: 1m}"
	root := newRoot(t, federated(20, "1d"))
	us := root.applicant("us")
	root.must(us.put(federated(20, "1d") + ", " + own))
	root.must(root.change(fsm.AddRegion, "us"))
	root.advance(3000)
	root.want("alarms at the root", root.alarms(), []string{fsm.AlarmPolicy})
	root.want("alarms in the region", us.alarms(), []string{fsm.AlarmPolicy, fsm.AlarmUndeclared})
	root.want("admitted under its own policy", us.drain("own"), 3)
	root.must(us.putLocal(own))
	root.want("alarms after it was declared local", us.alarms(), []string{})
	root.want("admitted after that", us.drain("own"), 0)
}

func TestClusterWithPoliciesJoinsRootWithout(t *testing.T) {
	root := (&tree{t: t, now: start}).bootstrap("root")
	us := root.applicant("us")
	root.must(us.put(federated(20, "1d")))
	root.must(root.change(fsm.AddRegion, "us"))
	root.advance(3000)
	root.want("alarms", us.alarms(), []string{fsm.AlarmUndeclared})
	root.must(us.change(fsm.LeaveParent, ""))
	root.want("alarms after it has left", us.alarms(), []string{})
}

func TestLocalReportSurvivesFaults(t *testing.T) {
	root := newRoot(t, "other: {concurrency: {limit: 512, adaptive: {min: 4}}}")
	us := root.region("us")
	ofRoot, ofRegion := root.Snapshot(), us.Snapshot()
	us.requestsLost = true
	root.must(us.putLocal("a: {concurrency: {limit: 512, adaptive: {min: 4}}}"))
	root.advance(100)
	delayed := us.requests[len(us.requests)-1]
	root.must(us.putLocal("b: {concurrency: {limit: 512, adaptive: {min: 4}}}"))
	us.requestsLost = false
	root.advance(1000)
	root.reply(delayed)
	both := []fsm.LocalPolicy{{Name: "a"}, {Name: "b"}}
	root.want("after a delayed exchange", root.reported(), both)

	root.restore(ofRoot)
	root.advance(3000)
	root.want("after the root was restored", root.reported(), both)
	us.elect()
	root.advance(100)
	us.restore(ofRegion)
	root.advance(3000)
	root.want("after the region was restored", root.reported(), []fsm.LocalPolicy{})
}

func TestLocalReportIsBounded(t *testing.T) {
	root := newRoot(t, "other: {concurrency: {limit: 512, adaptive: {min: 4}}}")
	us := root.region("us")
	many := "first: {concurrency: {limit: 512, adaptive: {min: 4}}}"
	for i := range 99 {
		many += fmt.Sprintf(", p%0255d: {concurrency: {limit: 512, adaptive: {min: 4}}}", i)
	}
	root.must(us.putLocal(many))
	root.advance(100)
	report := root.Machine().Regions()[0].Local
	root.want("reported and omitted", []int{len(report.Policies), int(report.Omitted)}, []int{64, 36})
}
