// Package health derives the condition of a node and of its cluster.
//
// A node collects [Facts] about itself, and [Derive] turns them into a [Report]. Everything that
// says whether a node works shows that report: /readyz, the gRPC health service, the metrics behind
// the alerts, the status of a node, the console, and the explanations of keys and of failed calls.
// [Combine] joins the reports of all nodes for tkcoord status and tkcoord doctor.
package health

import (
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A Cause names a kind of condition. It is the value of a metric label, and scripts rely on it.
type Cause string

// These are the causes that a node reports. The table causes describes each of them.
const (
	CertificateExpired Cause = "certificate-expired"
	DisksFull          Cause = "disks-full"
	DiskLow            Cause = "disk-low"
	DiskSlow           Cause = "disk-slow"
	MemoryLow          Cause = "memory-low"
	StateFull          Cause = "state-full"
	StateNearlyFull    Cause = "state-nearly-full"
	PaidReserveLow     Cause = "paid-reserve-low"
	TooManyKeys        Cause = "too-many-keys"
	JoinRefused        Cause = "join-refused"
	NotServing         Cause = "not-serving"
	Superseded         Cause = "superseded"
	NoCluster          Cause = "no-cluster"
	Starting           Cause = "starting"
	Stopping           Cause = "stopping"
	Election           Cause = "election"
	NoLeader           Cause = "no-leader"
	LeaderUnreachable  Cause = "leader-unreachable"
	Behind             Cause = "behind"
	ClockCatchingUp    Cause = "clock-catching-up"
	ClockLag           Cause = "clock-lag"
	Alarm              Cause = "alarm"
	RecoveryHold       Cause = "recovery-hold"
	Drained            Cause = "drained"
	RegionNotReady     Cause = "region-not-ready"
	ParentMismatch     Cause = "parent-mismatch"
	ParentUnreachable  Cause = "parent-unreachable"
	ParentNotJoined    Cause = "parent-not-joined"
	RegionApplicant    Cause = "region-applicant"
	RegionCopy         Cause = "region-copy"
	RegionAwaited      Cause = "region-awaited"
	SiteCritical       Cause = "site-critical"

	CertificateMismatch Cause = "certificate-mismatch"
	FileInvalid         Cause = "file-invalid"
	FileDiffers         Cause = "file-differs"
	PolicyFileRefused   Cause = "policy-file-refused"
	BackupFailed        Cause = "backup-failed"
	RolledBack          Cause = "rolled-back"
	JournalGap          Cause = "journal-gap"
	JournalMissing      Cause = "journal-missing"
	JournalFailed       Cause = "journal-failed"
)

// These are the causes that only Combine finds, because they need the responses of several nodes.
const (
	NoQuorum Cause = "no-quorum"
	Member   Cause = "member"
)

// The traits of a cause say what follows from each of its conditions.
type traits struct {
	// title is the heading of the condition for people.
	title string
	// ofCluster is true if the condition concerns the whole cluster, and not only the reporting node.
	ofCluster bool
	// unready is true if the node should not be sent traffic.
	unready bool
	// undecided is true if the node cannot get requests decided.
	undecided bool
	// warning is true if the condition needs attention, but does not affect the service.
	warning bool
}

// causes has the traits of each cause. A node stays ready if other nodes would fare no better, as
// during an election, with full disks in the whole cluster, or in a region that has lost its parent.
// A node that has a leader and is only behind it also stays ready, because overload makes all followers fall behind.
var causes = map[Cause]traits{
	CertificateExpired: {title: "A certificate has expired", unready: true, undecided: true},
	DisksFull:          {title: "The disks are full", ofCluster: true, undecided: true},
	DiskLow:            {title: "A node is short of disk space"},
	DiskSlow:           {title: "A node has a slow disk"},
	MemoryLow:          {title: "A node has too little memory for the maximum state size"},
	StateFull:          {title: "The state has reached its maximum size", ofCluster: true},
	StateNearlyFull:    {title: "The state has nearly reached its maximum size", ofCluster: true, warning: true},
	PaidReserveLow:     {title: "The reserve for plans and payments is running out", ofCluster: true},
	TooManyKeys:        {title: "Keys may be denied because of other keys", ofCluster: true},
	JoinRefused:        {title: "The state does not fit a new node", ofCluster: true},
	NotServing:         {title: "This node does not serve", unready: true, undecided: true},
	Superseded:         {title: "The cluster was recovered without this node", unready: true, undecided: true},
	NoCluster:          {title: "This node is in no cluster", unready: true, undecided: true},
	Starting:           {title: "This node is starting", unready: true, undecided: true},
	Stopping:           {title: "This node is stopping", unready: true, warning: true},
	Election:           {title: "A leader is being elected", undecided: true, warning: true},
	NoLeader:           {title: "This node has no leader", unready: true, undecided: true},
	LeaderUnreachable:  {title: "This node does not reach its leader", unready: true, undecided: true},
	Behind:             {title: "This node is behind the leader", undecided: true},
	ClockCatchingUp:    {title: "The cluster clock is catching up", ofCluster: true, warning: true},
	ClockLag:           {title: "The cluster clock differs from the wall clocks", ofCluster: true, warning: true},
	Alarm:              {title: "Alarm", ofCluster: true},
	RecoveryHold:       {title: "On hold after a recovery", ofCluster: true},
	Drained:            {title: "This region is drained", ofCluster: true, unready: true, warning: true},
	RegionNotReady:     {title: "This node is not ready for traffic", unready: true},
	ParentMismatch:     {title: "This node names another parent"},
	ParentUnreachable:  {title: "Cut off from the parent", ofCluster: true},
	ParentNotJoined:    {title: "This cluster has not joined its parent", ofCluster: true},
	RegionApplicant:    {title: "A cluster asks to be a region", ofCluster: true, warning: true},
	RegionCopy:         {title: "A restored copy claims a region", ofCluster: true},
	RegionAwaited:      {title: "The recovery waits for a region", ofCluster: true, warning: true},
	SiteCritical:       {title: "The loss of one site can cut all regions off", ofCluster: true, warning: true},
	NoQuorum:           {title: "The cluster has no leader", ofCluster: true, undecided: true},
	Member:             {title: "A member is not healthy"},

	CertificateMismatch: {title: "A certificate does not name its node's address"},
	FileInvalid:         {title: "A file of a node is invalid"},
	FileDiffers:         {title: "A file differs between nodes"},
	PolicyFileRefused:   {title: "The policy file was not applied"},
	BackupFailed:        {title: "The backups are not up to date"},
	RolledBack:          {title: "The backups are newer than a node's data"},
	JournalGap:          {title: "A journal lacks lines"},
	JournalMissing:      {title: "A node has no journal"},
	JournalFailed:       {title: "A node cannot write its journal"},
}

// NodeCauses returns the causes that Derive can report, in alphabetical order.
func NodeCauses() []Cause {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(causes)), func(c Cause) bool { return c == NoQuorum || c == Member })
}

// Title returns a heading for the conditions with this cause.
func (c Cause) Title() string {
	if t, known := causes[c]; known {
		return t.title
	}
	return string(c) // A newer node may report a cause that this release does not know.
}

// StopsService reports whether a condition with this cause makes a node unready, or keeps it from
// getting requests decided.
func (c Cause) StopsService() bool { return causes[c].unready || causes[c].undecided }

// A Condition is one reason why a node or its cluster needs attention.
type Condition = tkcoordv1.Condition

// newCondition returns a condition that node reports. advice may be empty.
func newCondition(cause Cause, node, summary, advice string) *Condition {
	t := causes[cause]
	if t.ofCluster {
		node = ""
	}
	return &Condition{Cause: string(cause), NodeId: node, Summary: summary, Advice: advice, Warning: t.warning}
}

// Describe returns the summary of a condition and its advice in one line.
func Describe(c *Condition) string {
	if c.Advice == "" {
		return c.Summary
	}
	return c.Summary + "; " + c.Advice
}

// A Report lists conditions, and has each cause before its consequences. It is empty if all is well.
// A Report is not modified after it has been returned, so it is safe for concurrent use.
type Report []*Condition

// Find returns the first condition with the given cause, or nil.
func (r Report) Find(cause Cause) *Condition {
	if i := slices.IndexFunc(r, func(c *Condition) bool { return Cause(c.Cause) == cause }); i >= 0 {
		return r[i]
	}
	return nil
}

// Has reports whether r has a condition with the given cause.
func (r Report) Has(cause Cause) bool { return r.Find(cause) != nil }

// IsReady reports whether the node that has made the report should be sent traffic. A node that is
// not ready still answers the requests that it gets, from its credits or by its fail mode.
func (r Report) IsReady() bool {
	return !slices.ContainsFunc(r, func(c *Condition) bool { return causes[Cause(c.Cause)].unready })
}

// IsDeciding reports whether the node that has made the report can get requests decided.
func (r Report) IsDeciding() bool {
	return !slices.ContainsFunc(r, func(c *Condition) bool { return causes[Cause(c.Cause)].undecided })
}

// Explain describes in one line why the node is not ready or not deciding, and what to do. It
// returns "" if the node is both.
func (r Report) Explain() string {
	problem, advice := r.Diagnose()
	return strings.Join(append([]string{problem}, advice...), "; ")
}

// Diagnose is like Explain, but returns the problem apart from the advice, which has no duplicates.
func (r Report) Diagnose() (problem string, advice []string) {
	var summaries []string
	for _, c := range r {
		// A disk that is full or slow may be the reason why there is no leader.
		cause := Cause(c.Cause)
		isAboutDisk := cause == DiskLow || cause == DiskSlow
		isRelevant := cause.StopsService() || isAboutDisk && !r.IsDeciding()
		if !isRelevant {
			continue
		}
		summaries = append(summaries, c.Summary)
		if c.Advice != "" && !slices.Contains(advice, c.Advice) {
			advice = append(advice, c.Advice)
		}
	}
	return strings.Join(summaries, "; also, "), advice
}
