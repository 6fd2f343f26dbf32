package health

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A Response is the result of a status request to one address.
type Response struct {
	Address string
	// Status is nil if the request has failed with Err.
	Status *tkcoordv1.StatusResponse
	Err    error
}

// FindMember returns the status with which a member has responded, or else the reason why there is
// none.
func FindMember(m *tkcoordv1.Member, responses []Response) (_ *tkcoordv1.StatusResponse, failure error) {
	failure = errors.New("its address is not known")
	for _, r := range responses {
		switch {
		case r.Status != nil && r.Status.NodeId == m.NodeId:
			return r.Status, nil
		case r.Address != m.GrpcAddress:
		case r.Status != nil:
			failure = fmt.Errorf("node %s answers at its address", r.Status.NodeId)
		default:
			failure = r.Err
		}
	}
	return nil, failure
}

// Combine returns the conditions of a whole cluster. view is the most recent of the responses. It
// provides the list of members and the conditions of the cluster, and each response adds those of
// its own node. Nodes that report the same condition share one, whose NodeId lists them.
func Combine(view *tkcoordv1.StatusResponse, responses []Response) Report {
	c := combination{view: view, responses: responses}
	for _, condition := range view.Conditions {
		// What a node without a leader knows about other clusters may be long out of date.
		if cause := Cause(condition.Cause); condition.NodeId == "" && (view.Leader != nil || !concernsOtherClusters(cause)) {
			c.add(condition)
		}
	}
	for _, m := range view.Members {
		c.addMember(m)
	}
	for _, r := range responses {
		c.addNonmember(r)
	}
	if view.Leader == nil {
		c.add(c.explainMissingLeader())
	}
	return c.report
}

func concernsOtherClusters(c Cause) bool {
	return c == ParentUnreachable || c == RegionApplicant || c == RegionCopy || c == RegionAwaited
}

// A combination is the result of Combine in the making.
type combination struct {
	view      *tkcoordv1.StatusResponse
	responses []Response
	report    Report
}

const nodeSeparator = ", "

// add adds a copy of a condition, or adds its node to an equal condition of other nodes.
func (c *combination) add(x *Condition) {
	for _, known := range c.report {
		if known.Cause == x.Cause && known.Summary == x.Summary && known.Advice == x.Advice {
			if !slices.Contains(strings.Split(known.NodeId, nodeSeparator), x.NodeId) { // A node may have two addresses.
				known.NodeId += nodeSeparator + x.NodeId
			}
			return
		}
	}
	c.report = append(c.report, &Condition{Cause: x.Cause, NodeId: x.NodeId, Summary: x.Summary, Advice: x.Advice, Warning: x.Warning})
}

// addOwnConditions adds the conditions that a node reports about itself, and reports whether there
// are any.
func (c *combination) addOwnConditions(s *tkcoordv1.StatusResponse) (found bool) {
	for _, x := range s.Conditions {
		switch cause := Cause(x.Cause); {
		case x.NodeId == "":
			continue
		case cause == NoCluster && c.view.ClusterId != "": // NB: The node's own advice mentions a bootstrap.
			c.add(newCondition(NoCluster, x.NodeId, "it has no data, and has not found the other nodes", "check its --join"))
		case (cause == NoLeader || cause == Election) && c.view.Leader == nil && s.LastIndex > 0: // explainMissingLeader covers it.
		case cause == NoLeader && c.view.Leader != nil && s.Leader == nil:
			c.add(newCondition(NoLeader, x.NodeId, x.Summary, "the other nodes have the leader "+c.view.Leader.NodeId+
				", so check the network path between their Raft ports and this node's"))
		case cause == RegionNotReady && c.report.Has(ParentNotJoined):
		default:
			c.add(x)
		}
		found = true
	}
	return found
}

const silentAdvice = "see the node's log; if the node does not start, run tkcoord doctor node on its machine; " +
	"if its disk is lost, see docs/operators/recovery.md"

func (c *combination) addMember(m *tkcoordv1.Member) {
	s, failure := FindMember(m, c.responses)
	switch {
	case m.Replaced:
		c.add(newCondition(Member, m.NodeId, "it is a new server, which does not vote yet", "take no other node down"))
		return
	case s == nil && IsExpiry(failure):
		c.add(OfFailedConnection(m.NodeId, failure))
		return
	case s == nil:
		c.add(newCondition(Member, m.NodeId, "it did not answer: "+failure.Error(), silentAdvice))
		return
	}
	if !c.addOwnConditions(s) && !m.Healthy {
		c.add(newCondition(Member, m.NodeId, "the other nodes do not reach it, or it lags behind them", "see the node's log"))
	}
	if c.view.Leader != nil && s.Leader != nil && s.Leader.NodeId != c.view.Leader.NodeId {
		c.add(newCondition(Member, m.NodeId, fmt.Sprintf("it says that %s is the leader, in term %d", s.Leader.NodeId, s.Term), ""))
	}
}

// addNonmember adds the conditions of an address unless it belongs to a member.
func (c *combination) addNonmember(r Response) {
	s := r.Status
	isMember := slices.ContainsFunc(c.view.Members, func(m *tkcoordv1.Member) bool {
		return m.GrpcAddress == r.Address || s != nil && s.NodeId == m.NodeId
	})
	switch {
	case s != nil && s.ClusterId != "" && s.ClusterId != c.view.ClusterId:
		c.add(newCondition(Member, "", fmt.Sprintf("%s answers for another cluster, %s (%s)", r.Address, s.Cluster, s.ClusterId), ""))
	case isMember:
	case s == nil:
		c.add(newCondition(Member, "", fmt.Sprintf("%s did not answer: %v", r.Address, r.Err), ""))
	case !c.addOwnConditions(s):
		c.add(newCondition(Member, s.NodeId, "it is not a member: it was removed, or is about to join", ""))
	}
}

// IsExpiry reports whether a connection has failed because the node's certificate, or its authority's,
// has expired or is not valid yet. failure may be nil.
func IsExpiry(failure error) bool { return expiryOf(failure) != nil }

// expiryOf returns the error of package x509 that makes IsExpiry true, or nil.
func expiryOf(failure error) error {
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](failure); ok && invalid.Reason == x509.Expired {
		return invalid
	}
	return nil
}

// ExpiryAdvice is the advice for an error for which IsExpiry is true.
const ExpiryAdvice = "compare this machine's clock, then renew the certificate, with tkcoord cert node NAME if that has issued it, " +
	"and replace the node's files, which needs no restart"

// OfFailedConnection returns the condition of a node to which no connection can be made. node is its
// name or its address.
func OfFailedConnection(node string, failure error) *Condition {
	if expiry := expiryOf(failure); expiry != nil {
		return newCondition(CertificateExpired, node, "its certificate, or the authority, has expired or is not valid yet: "+
			expiry.Error(), ExpiryAdvice)
	}
	return newCondition(Member, node, failure.Error(),
		"check --addr and the network; if the node does not start, run tkcoord doctor node on its machine")
}

// OfMissingCluster returns the condition of nodes of which none is in a cluster.
func OfMissingCluster() *Condition {
	return newCondition(NoQuorum, "", "no node that answers is in a cluster",
		"if they have lost one, see docs/operators/recovery.md; only if they never had one, see tkcoord init --help")
}

// explainMissingLeader returns the condition of a cluster in which no node knows a leader.
func (c *combination) explainMissingLeader() *Condition {
	if len(c.view.Members) == 0 {
		return OfMissingCluster()
	}
	var voters int
	var emptied, silent []string
	for _, m := range c.view.Members {
		if !m.Voter {
			continue
		}
		voters++
		if s, _ := FindMember(m, c.responses); s == nil {
			silent = append(silent, m.NodeId)
		} else if s.LastIndex == 0 {
			emptied = append(emptied, m.NodeId)
		}
	}
	slices.Sort(emptied)
	slices.Sort(silent)
	spare := voters - (voters/2 + 1)
	switch cause := cmp.Or(c.report.Find(CertificateExpired), c.report.Find(DisksFull), c.report.Find(DiskLow)); {
	case Report(c.view.Conditions).Has(Superseded): // NB: The members of the view are those of the lost cluster.
		return newCondition(NoQuorum, "", "no leader: the cluster was recovered, and none of its new members answers",
			"start the recovered node, or add its address to --addr")
	case len(emptied) > spare:
		return newCondition(NoQuorum, "", "no leader: the majority is lost, because the data of "+strings.Join(emptied, " and ")+" is gone",
			"no leader will be elected: run tkcoord operator recover on node "+c.view.NodeId+", see docs/operators/recovery.md")
	case cause != nil && Cause(cause.Cause) == CertificateExpired:
		return newCondition(NoQuorum, "", "no leader, and certificates have expired", cause.Advice)
	case len(emptied)+len(silent) > spare:
		return newCondition(NoQuorum, "", "no leader: too few voters answer, and "+strings.Join(silent, " or ")+" must run",
			"start or reconnect the nodes; if their disks are permanently lost, run tkcoord operator recover, "+
				"see docs/operators/recovery.md")
	case cause != nil:
		return newCondition(NoQuorum, "", "no leader, and disks are short of space", cause.Advice)
	case c.report.Has(DiskSlow):
		return newCondition(NoQuorum, "", "no leader, and a slow disk may be delaying the votes",
			"an election takes seconds; if this lasts, see docs/operators/operations.md#slow-disks")
	}
	return newCondition(NoQuorum, "", "no leader, although a majority of the voters answers",
		"an election takes seconds; if this lasts, check the nodes' logs and the connections between their Raft ports")
}
