package cli

import (
	"errors"
	"slices"

	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// A statusReport is the output of tkcoord status. It is the status of the node with the most recent
// view, as the HTTP API returns it, together with the responses of the other members and the conditions
// that follow from them.
type statusReport struct {
	jsonv1.Status
	Members    []memberReport     `json:"members"`    // takes the place of Status.Members
	Conditions []jsonv1.Condition `json:"conditions"` // takes the place of Status.Conditions
	// health is the source of Conditions.
	health health.Report
	// isStandalone is true if the only node was started with --standalone.
	isStandalone bool
	// stateText describes Status.State, and is empty if that is absent.
	stateText string
}

// A memberReport is a member with its own response to a status request.
type memberReport struct {
	jsonv1.Member
	Error string             `json:"error"` // empty if the node responded
	Node  *jsonv1.NodeStatus `json:"node"`  // null if the node did not respond
}

// newStatusReport combines the results of status requests. At least one result must have a
// response.
func newStatusReport(results []statusResult) *statusReport {
	responses := make([]health.Response, len(results))
	for i, s := range results {
		responses[i] = health.Response{Address: s.addr, Status: s.res, Err: s.err}
	}
	view := freshestStatus(results)
	r := &statusReport{Status: jsonv1.StatusOf(view), Members: []memberReport{}, health: health.Combine(view, responses)}
	r.Conditions, r.isStandalone = jsonv1.ConditionsOf(r.health), view.Standalone
	if view.State != nil {
		r.stateText = health.DescribeState(view.State)
	}
	for i, m := range view.Members {
		member := memberReport{Member: r.Status.Members[i]}
		if s, failure := health.FindMember(m, responses); s != nil {
			member.Node = new(jsonv1.NodeStatusOf(s))
		} else {
			member.Error = failure.Error()
		}
		r.Members = append(r.Members, member)
	}
	if view.SiteSurvival.GetSurvives() && slices.ContainsFunc(r.Members, memberReport.mayHaveJustFailed) {
		r.SiteSurvival = nil // The verdict may count on that voter.
	}
	return r
}

// mayHaveJustFailed reports whether m is a voter that did not respond, although the cluster still considers it healthy.
func (m memberReport) mayHaveJustFailed() bool {
	return m.Role != jsonv1.RoleNonVoter && m.Healthy && m.Node == nil
}

// isForeign reports whether a response came from a node of another cluster.
func (r *statusReport) isForeign(a statusResult) bool {
	return a.res != nil && a.res.ClusterId != r.ClusterID && a.res.ClusterId != ""
}

// checkDeciding returns nil if the cluster decides requests, and otherwise an error that says what to do.
func (r *statusReport) checkDeciding() error {
	for _, cause := range []health.Cause{health.NoQuorum, health.DisksFull} {
		if c := r.health.Find(cause); c != nil {
			return conditionError(c)
		}
	}
	isDeciding := func(m memberReport) bool { return m.Node != nil && m.Node.Deciding }
	if c := r.health.Find(health.LeaderUnreachable); c != nil && !slices.ContainsFunc(r.Members, isDeciding) {
		return hint(errors.New("no node that answers reaches the leader"), "%s", c.Advice)
	}
	return nil
}

// conditionError returns the error that reports a condition with advice.
func conditionError(c *health.Condition) error { return hint(errors.New(c.Summary), "%s", c.Advice) }
