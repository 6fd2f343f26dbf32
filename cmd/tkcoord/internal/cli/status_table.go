package cli

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// write prints the report as text, with the conditions first.
func (r *statusReport) write(w io.Writer) error {
	var top table
	for _, c := range r.health {
		top.row(conditionLine(c))
	}
	if len(top.rows) > 0 {
		top.rows = append(top.rows, nil)
	}
	if err := top.write(w); err != nil {
		return err
	}
	facts := r.summaryTable()
	facts.rows = append(facts.rows, nil)
	if err := facts.write(w); err != nil {
		return err
	}
	members := r.membersTable()
	return members.write(w)
}

// conditionLine describes a condition at the top of the status.
func conditionLine(c *health.Condition) string {
	switch cause := health.Cause(c.Cause); {
	case cause == health.Alarm:
		return "!!! ALARM " + c.Summary
	case cause == health.NoQuorum: // The error of the command has the advice.
		return "! " + c.Summary + "; this status may be stale"
	case strings.Contains(c.NodeId, ","):
		return "! each of the nodes " + c.NodeId + ": " + health.Describe(c)
	case c.NodeId != "":
		return "! node " + c.NodeId + ": " + health.Describe(c)
	}
	return "! " + health.Describe(c)
}

func (r *statusReport) summaryTable() *table {
	t := table{minWidth: labelWidth}
	t.row("cluster", fmt.Sprintf("%s (%s)", r.Cluster, cmp.Or(r.ClusterID, "not formed yet")))
	leader := "NONE"
	if r.Leader != nil {
		leader = fmt.Sprintf("%s at %s", r.Leader.NodeID, r.Leader.Address)
	}
	t.row("leader", fmt.Sprintf("%s, term %d", leader, r.Term))
	t.row("log", fmt.Sprintf("last %d, committed %d, applied %d, cluster version %s",
		r.LastIndex, r.CommitIndex, r.AppliedIndex, r.ifKnown(fmt.Sprint(r.ClusterVersion))))
	t.row("clock", r.clockText())
	if r.ClusterID != "" && r.MedianLagMs != nil {
		t.row("median", health.DescribeLag(time.Duration(*r.MedianLagMs)*time.Millisecond)+" the voters' median wall clock")
	}
	t.row("policies", r.ifKnown(fmt.Sprintf("version %d", r.PolicyVersion)))
	t.row("in use", r.ifKnown(fmt.Sprintf("%s, %s", pluralize(r.Edges, "edge"), pluralize(r.Budgets, "budget"))))
	t.row("state", r.ifKnown(r.stateText))
	label := "sites"
	for line := range strings.Lines(wrapText(strings.Repeat(" ", labelWidth), r.sitesText())) {
		t.rows, label = append(t.rows, []string{label, strings.TrimSpace(line)}), ""
	}
	t.row("seen by", r.NodeID)
	return &t
}

// sitesText says whether the cluster survives the loss of a site, and what to change unless a condition says that.
func (r *statusReport) sitesText() string {
	switch s := r.SiteSurvival; {
	case s == nil:
		return "unknown"
	case s.Survives || r.health.Has(health.SiteCritical):
		return s.Summary
	default:
		return s.Summary + "; " + s.Advice
	}
}

// ifKnown returns text, which describes the replicated state, or "unknown" if the node r.NodeID has
// not loaded that state. A node that restarts without a snapshot loads it only once there is a leader.
func (r *statusReport) ifKnown(text string) string {
	if r.ClusterID != "" && r.ClusterVersion == 0 {
		return "unknown"
	}
	return text
}

// clockText compares the cluster clock with the wall clock of the node r.NodeID.
func (r *statusReport) clockText() string {
	if r.ClusterID == "" {
		return "" // an uninitialized cluster has no clock
	}
	if r.ClockMs == 0 {
		return "unknown"
	}
	behind := time.Duration(r.WallMs-r.ClockMs) * time.Millisecond
	return fmt.Sprintf("%s, %s the wall clock of %s", formatMillis(r.ClockMs), health.DescribeLag(behind), r.NodeID)
}

// membersTable returns the table of members. To fit into 80 columns it omits details: conditions are
// printed in full above the table, and -o json has every number.
func (r *statusReport) membersTable() *table {
	var t table
	t.row("NODE", "ROLE", "STATE", "ADDRESS", "APPLIED", "LAG", "CLOCK", "SITE", "VERSION")
	for _, m := range r.Members {
		applied, wall := "", ""
		if n := m.Node; n != nil {
			applied = fmt.Sprint(n.AppliedIndex)
		}
		if m.Node != nil && r.ClusterID != "" && r.ClockMs != 0 { // otherwise there is no clock to compare with
			wall = formatDuration(m.WallOffsetMs)
		}
		if m.Role == jsonv1.RoleReplaced { // m.Node describes the new server.
			applied, wall = "", ""
		}
		name := m.NodeID
		if slices.ContainsFunc(r.Members, func(o memberReport) bool { return o.NodeID == m.NodeID && o.ServerID != m.ServerID }) {
			name = m.ServerID // The node has lost its disk, and its new server is not a voter yet.
		}
		t.row(name, m.Role, m.state(), m.GRPCAddress, applied, formatLag(m.Lag), wall, m.Site, shortVersion(m.Version))
	}
	return &t
}

// pseudoVersion matches the version that Go gives to a build between two releases, which ends with
// a time and a commit hash.
var pseudoVersion = regexp.MustCompile(`-(?:0\.)?\d{14}-([0-9a-f]{7})[0-9a-f]{5}(\+dirty)?$`)

// shortVersion shortens a pseudo-version to its commit hash, and returns other versions unchanged.
func shortVersion(v string) string {
	if m := pseudoVersion.FindStringSubmatch(v); m != nil {
		return m[1] + m[2]
	}
	return v
}

// state summarizes the health of a member in one or two words.
func (m *memberReport) state() string {
	switch {
	case m.Node == nil:
		return "NO ANSWER"
	case !m.Node.Deciding:
		return "NOT DECIDING"
	case !m.Node.Ready:
		return "NOT READY"
	case m.hasCondition(health.DiskSlow): // Such a node often lags too.
		return "DISK SLOW"
	case !m.Healthy:
		return "NOT HEALTHY"
	case m.hasCondition(health.DiskLow):
		return "DISK LOW"
	case m.hasCondition(health.MemoryLow):
		return "MEMORY LOW"
	case m.Gossip != "alive":
		return "gossip: " + cmp.Or(m.Gossip, "none")
	}
	return "ok"
}

// hasCondition reports whether the member, which must have responded, reports a condition with the given cause.
func (m *memberReport) hasCondition(cause health.Cause) bool {
	return slices.ContainsFunc(m.Node.Conditions, func(c jsonv1.Condition) bool { return health.Cause(c.Cause) == cause })
}

// formatLag formats the number of log entries by which a member lags the leader, or returns "" if
// it is unknown.
func formatLag(entries *int64) string {
	if entries == nil {
		return ""
	}
	return fmt.Sprint(*entries)
}
