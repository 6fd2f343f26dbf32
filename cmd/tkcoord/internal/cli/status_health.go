package cli

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/jsonv1"
)

// maxClockLag is the largest difference between the cluster clock and the voters' median wall clock
// that is not reported as a problem. The leader steps the cluster clock when the difference is
// larger.
const maxClockLag = time.Second

// reporter returns a function that adds a problem of the given kind to r. It adds each text once,
// because a node may have been queried at two addresses.
func (r *statusReport) reporter(kind problemKind) func(format string, args ...any) {
	if r.problemKinds == nil {
		r.problemKinds = make(map[string]problemKind)
	}
	return func(format string, args ...any) {
		if text := fmt.Sprintf(format, args...); !slices.Contains(r.Problems, text) {
			r.Problems, r.problemKinds[text] = append(r.Problems, text), kind
		}
	}
}

// findProblems fills r.Problems with the conditions, other than alarms, that an operator should
// know about.
func (r *statusReport) findProblems(results []statusResult) {
	problem := r.reporter(nodeProblem)
	if r.Leader == nil && len(r.Members) > 0 {
		r.reporter(leaderProblem)("no leader is known: no credits are granted, and this status may be stale")
	}
	if slices.ContainsFunc(results, func(a statusResult) bool { return a.res.GetParentUnreachable() && !a.res.Stale && r.isMember(a) }) {
		r.reporter(parentProblem)("this region is cut off from its parent: tkcoord region status says why")
	}
	if s := freshestStatus(results); !s.Stale {
		if s.ParentJoinProblem != "" {
			r.reporter(parentProblem)("this cluster has not joined its parent: %s", s.ParentJoinProblem)
		}
		for _, name := range slices.Compact(slices.Sorted(slices.Values(s.RegionApplicants))) {
			r.reporter(applicantProblem)("cluster %s asks to be a region of this one; to accept it, run: tkcoord region add %[1]s", name)
		}
	}
	r.findRegionProblems(results, r.reporter(parentProblem))
	r.findHolds()
	r.findLowDisks(results)
	if r.MedianLagMs != nil {
		if lag := time.Duration(*r.MedianLagMs) * time.Millisecond; lag.Abs() > maxClockLag {
			r.reporter(clockProblem)("the cluster clock is %s the voters' median wall clock", lagText(lag))
		}
	}
	for _, m := range r.Members {
		switch {
		case m.Role == jsonv1.RoleReplaced:
			problem("node %s is a new server, which does not vote yet: take no other node down", m.NodeID)
			continue
		case m.Node == nil:
			problem("node %s did not answer: %s", m.NodeID, m.Error)
			continue
		case !m.Node.Serving:
			problem("node %s does not serve: %s", m.NodeID, m.Node.NotServingReason)
		case !m.Healthy:
			problem("node %s is not healthy", m.NodeID)
		}
		if r.Leader != nil && m.Node.Leader != nil && m.Node.Leader.NodeID != r.Leader.NodeID {
			problem("node %s says that %s is the leader, in term %d", m.NodeID, m.Node.Leader.NodeID, m.Node.Term)
		}
	}
	for _, a := range results {
		r.reportUnknownAddress(a, problem)
	}
	r.reportNonmembers(results, problem)
}

// reportNonmembers reports the nodes that responded but are not members, with the reason that they
// give. Nodes with the same reason, such as those that wait for tkcoord init, are reported
// together.
func (r *statusReport) reportNonmembers(results []statusResult, problem func(string, ...any)) {
	var reasons []string
	nodes := map[string][]string{}
	for _, a := range results {
		if a.res == nil || r.isMember(a) || r.isForeign(a) {
			continue
		}
		why := cmp.Or(a.res.NotServingReason, "it was removed, or is about to join")
		if nodes[why] == nil {
			reasons = append(reasons, why)
		}
		nodes[why] = append(nodes[why], a.res.NodeId)
	}
	for _, why := range reasons {
		if who := nodes[why]; len(who) == 1 {
			problem("node %s is not a member: %s", who[0], why)
		} else {
			problem("nodes %s are not members: each says that %s", strings.Join(who, ", "), why)
		}
	}
}

func (r *statusReport) isMember(a statusResult) bool {
	return slices.ContainsFunc(r.Members, func(m memberReport) bool {
		return m.GRPCAddress == a.addr || a.res != nil && a.res.NodeId == m.NodeID
	})
}

// isForeign reports whether a response came from a node of another cluster.
func (r *statusReport) isForeign(a statusResult) bool {
	return a.res != nil && a.res.ClusterId != r.ClusterID && a.res.ClusterId != ""
}

// reportUnknownAddress reports an address that belongs to another cluster, or that is unreachable
// and belongs to no member.
func (r *statusReport) reportUnknownAddress(a statusResult, problem func(string, ...any)) {
	switch {
	case r.isForeign(a):
		problem("%s answers for another cluster, %s (%s)", a.addr, a.res.Cluster, a.res.ClusterId)
	case a.res == nil && !r.isMember(a):
		problem("%s did not answer: %v", a.addr, a.err)
	}
}

// lagText describes a clock that lags another clock by d, in words such as "2s behind" or "1s ahead
// of".
func lagText(d time.Duration) string {
	switch {
	case d > 0:
		return d.String() + " behind"
	case d < 0:
		return (-d).String() + " ahead of"
	default:
		return "in sync with"
	}
}

// findLowDisks adds a problem for each node that reports a lack of disk space. The node's own report
// has the current figures, and is available even if no leader can record the alarm.
func (r *statusReport) findLowDisks(results []statusResult) {
	for _, a := range results {
		disk := a.res.GetLowDisk()
		if disk == nil {
			continue
		}
		r.reporter(diskProblem)("%s is short of disk space: %d MiB of %d MiB are available",
			a.res.NodeId, disk.AvailableBytes>>20, disk.SizeBytes>>20)
	}
}

// findHolds adds a problem for each recovery hold that the status lists.
func (r *statusReport) findHolds() {
	for _, h := range r.Holds {
		r.reporter(holdProblem)("%s", describeHold(h))
	}
	if more := r.HeldPolicies - int64(len(r.Holds)); more > 0 {
		r.reporter(holdProblem)("%d more are on hold; to end all holds, run: tkcoord policy reopen --all", more)
	}
}

// errNoCluster says that the nodes that have responded are in no cluster.
var errNoCluster = hint(errors.New("no node that answers is in a cluster"),
	"if they have lost one, see docs/guides/recovery.md; only for a new cluster, run tkcoord init")

// checkLeader returns nil if the cluster has a leader, and otherwise an error that says what to do.
func (r *statusReport) checkLeader() error {
	if r.Leader != nil {
		return nil
	}
	if len(r.Members) == 0 {
		return errNoCluster
	}
	var voters int
	var emptied, silent []string
	for _, m := range r.Members {
		if m.Role == jsonv1.RoleNonVoter {
			continue
		}
		voters++
		if m.Node == nil {
			silent = append(silent, m.NodeID)
		} else if m.Node.LastIndex == 0 {
			emptied = append(emptied, m.NodeID)
		}
	}
	slices.Sort(emptied)
	slices.Sort(silent)
	switch spare := voters - (voters/2 + 1); {
	case len(emptied) > spare:
		return hint(fmt.Errorf("no leader: the majority is lost, because the data of %s is gone", strings.Join(emptied, " and ")),
			"no leader will be elected: run tkcoord operator recover on node %s, see docs/guides/recovery.md", r.NodeID)
	case len(emptied)+len(silent) > spare:
		return hint(fmt.Errorf("no leader: too few voters answer, and %s must run", strings.Join(silent, " or ")),
			"start or reconnect the nodes; if their disks are permanently lost, run tkcoord operator recover, see docs/guides/recovery.md")
	}
	return hint(errors.New("no leader, although a majority of the voters answers"),
		"an election takes seconds; if this lasts, check the nodes' logs and the connections between their Raft ports")
}
