package cli

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"time"
)

// write shows the report to a person, alarms first.
func (r *statusReport) write(w io.Writer) error {
	var top table
	for _, al := range r.Alarms {
		about := ""
		if al.NodeID != "" {
			about = "node " + al.NodeID + ": "
		}
		top.row(fmt.Sprintf("!!! ALARM %s: %s%s (since %s)", al.Kind, about, al.Detail, instant(al.RaisedAtMs)))
	}
	for _, p := range r.Problems {
		top.row("! " + p)
	}
	if len(top.rows) > 0 {
		top.rows = append(top.rows, nil)
	}
	if err := top.write(w); err != nil {
		return err
	}
	facts := r.facts()
	facts.rows = append(facts.rows, nil)
	if err := facts.write(w); err != nil {
		return err
	}
	members := r.members()
	return members.write(w)
}

func (r *statusReport) facts() *table {
	t := table{least: facts}
	t.row("cluster", fmt.Sprintf("%s (%s)", r.Cluster, cmp.Or(r.ClusterID, "not formed yet")))
	leader := "NONE"
	if r.Leader != nil {
		leader = fmt.Sprintf("%s at %s", r.Leader.NodeID, r.Leader.Address)
	}
	t.row("leader", fmt.Sprintf("%s, term %d", leader, r.Term))
	t.row("log", fmt.Sprintf("last %d, committed %d, applied %d, level %d", r.LastIndex, r.CommitIndex, r.AppliedIndex, r.Level))
	t.row("clock", r.clock())
	if r.ClusterID != "" && r.MedianLagMs != nil {
		t.row("median", aside(time.Duration(*r.MedianLagMs)*time.Millisecond)+" the voters' median wall clock")
	}
	t.row("policies", fmt.Sprintf("version %d", r.PolicyVersion))
	t.row("in use", fmt.Sprintf("%s, %s", count(r.Edges, "edge"), count(r.Budgets, "budget")))
	t.row("seen by", r.Source)
	return &t
}

// clock compares the cluster clock with wall clocks.
func (r *statusReport) clock() string {
	if r.ClusterID == "" {
		return "" // it starts with the cluster
	}
	behind := time.Duration(r.WallMs-r.ClockMs) * time.Millisecond
	return fmt.Sprintf("%s, %s the wall clock of %s", instant(r.ClockMs), aside(behind), r.Source)
}

// members fits into 80 columns. What is wrong stands above it in full, and -o json has
// every number.
func (r *statusReport) members() *table {
	var t table
	t.row("NODE", "ROLE", "STATE", "ADDRESS", "APPLIED", "LAG", "CLOCK", "REGION", "VERSION")
	for _, m := range r.Members {
		applied, wall := "", ""
		if n := m.Node; n != nil {
			applied = fmt.Sprint(n.AppliedIndex)
		}
		if m.Node != nil && r.ClusterID != "" { // the cluster's clock starts with it
			wall = span(m.WallOffsetMs)
		}
		t.row(m.NodeID, m.Role, m.state(), m.GRPCAddress, applied, lag(m.Lag), wall, m.Region, shortVersion(m.Version))
	}
	return &t
}

// unreleased is the version that Go gives to a build between two releases: it ends
// with the time and the commit.
var unreleased = regexp.MustCompile(`-(?:0\.)?\d{14}-([0-9a-f]{7})[0-9a-f]{5}(\+dirty)?$`)

// shortVersion leaves the commit of such a version.
func shortVersion(v string) string {
	if m := unreleased.FindStringSubmatch(v); m != nil {
		return m[1] + m[2]
	}
	return v
}

// state says in two words what is wrong with a member, if anything is.
func (m *memberReport) state() string {
	switch {
	case m.Node == nil:
		return "NO ANSWER"
	case !m.Node.Serving:
		return "NOT SERVING"
	case !m.Healthy:
		return "NOT HEALTHY"
	case m.Gossip != "alive":
		return "gossip: " + cmp.Or(m.Gossip, "none")
	}
	return "ok"
}

// lag shows entries behind the leader, nothing if unknown.
func lag(entries *int64) string {
	if entries == nil {
		return ""
	}
	return fmt.Sprint(*entries)
}
