package health

import (
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// MaxClockLag is the largest difference between the cluster clock and the voters' median wall clock
// that is not reported. The leader steps the cluster clock when it lags by more.
const MaxClockLag = time.Second

// NoClusterAdvice is the advice for a node that has no data and knows of no node that has. Such a
// node cannot tell a first start from the loss of all disks, after which a bootstrap would grant
// every budget again. So the advice begins with that case, and has no command that could be pasted.
const NoClusterAdvice = "if these nodes have had a cluster, restore its backup as docs/operators/recovery.md describes; " +
	"to join a running cluster, start this node with --join; only if they never had one, see tkcoord init --help"

// DiskAdvice is the advice for a node that is short of disk space.
const DiskAdvice = "free some space on the file system of the data directory, or enlarge it"

// Facts are what one node knows about itself and its cluster at one moment. The zero value describes
// a healthy node.
type Facts struct {
	// Node is the name of the node.
	Node string

	// NotServing says why the node refuses all requests, such as a halted replica. It may be nil.
	NotServing error
	// IsSuperseded is true if the cluster was recovered without this node.
	IsSuperseded bool
	// IsBlank is true if the node has no data, and knows of no node that has.
	IsBlank bool
	// Starting says why the process has not been a working member yet. It may be nil.
	Starting error
	// IsStopping is true once the process has been asked to stop.
	IsStopping bool
	// Unavailable says why the node cannot pass requests to a leader at this moment. It may be nil.
	Unavailable error
	// LeaderlessFor is for how long the node has not been caught up with a leader, or 0 if it is.
	LeaderlessFor time.Duration
	// UnreachedFor is for how long the node's calls to the leader have failed, or 0 if they succeed.
	UnreachedFor time.Duration
	// LeaderDialError is why the node, which has not caught up with its leader yet, cannot connect to that leader. It may be nil.
	LeaderDialError error
	// Patience is how long those states may last before the node is not ready. It is longer than
	// an election.
	Patience time.Duration

	// ExpiredAt is when the node's certificate or its authority has expired, or zero if neither has.
	ExpiredAt time.Time
	// AuthorityExpired is true if it is the authority that has expired.
	AuthorityExpired bool
	// HasServerCertificate is true if the node's certificate is an ordinary one, which tkcoord cert has not issued.
	HasServerCertificate bool
	// UncertifiedHost is the host that the node advertises if its certificate does not name that host, and is otherwise empty.
	UncertifiedHost string
	InvalidFiles    []FileProblem
	// PolicyFileProblem says why the node has not applied its policy file, and PolicyFileAdvice what to do. Both may be empty.
	PolicyFileProblem, PolicyFileAdvice string
	// BackupDir is the directory of the node's backups, and BackupProblem says why those are not up to date. Both may be empty.
	// IsRolledBack is true if the problem is that the backups have a newer history than the node.
	BackupDir, BackupProblem string
	IsRolledBack             bool
	// JournalGaps has the gaps in the node's journal that no other node covers, and that no operator has accepted.
	JournalGaps []*tkcoordv1.JournalGap
	// JournalProblem says why the node cannot write its journal. UnjournaledPolicy names a policy that needs a journal, if the node has
	// none. Both may be empty.
	JournalProblem, UnjournaledPolicy string
	// DifferingFiles has, by the flag of a file, the nodes whose copies differ from this node's.
	DifferingFiles map[string][]string

	// LowDisk describes the node's disk if the node is short of space, and is otherwise nil.
	LowDisk *tkcoordv1.DiskStatus
	// FullVoters names the voters that are short of disk space, if the others are no majority.
	FullVoters []string
	// HasSlowDisk is true if the node's writes to its log stay slow. They then take about DiskLatency.
	HasSlowDisk bool
	DiskLatency time.Duration
	// MemoryBytes is the memory that the node may use, or 0 if that is unknown. State is nil before the bootstrap.
	MemoryBytes int64
	State       *tkcoordv1.StateUsage
	// Members is the number of the cluster's members. JoinRefusals says why the node, if it is the leader, adds no further ones.
	Members      int
	JoinRefusals []string

	// ClockIsBehind is true at a leader whose cluster clock has not made up for an outage yet.
	ClockIsBehind bool
	// ClockLag is how far the cluster clock is behind the voters' median wall clock. Only a leader knows it.
	ClockLag time.Duration

	// IsDrained is true if an operator has drained the node's region.
	IsDrained bool
	// RegionNotReady is any other reason why the node's place among the regions rules out traffic. It may be nil.
	RegionNotReady error
	// ParentMismatch says how the node's --parent differs from its cluster's, or is empty.
	ParentMismatch string
	// ParentUnreachable is true in a region whose parent does not respond or has removed it.
	ParentUnreachable bool
	// ParentJoinProblem says why the cluster has not joined its parent, or is empty.
	ParentJoinProblem string
	// Applicants names the clusters that ask to become regions of this one.
	Applicants []string
	// ClaimedRegions names the regions that a restored or recovered copy asks to replace.
	ClaimedRegions []string
	// AwaitedRegions names the regions that may still decide keys that this root had delegated before its recovery.
	AwaitedRegions []string
	// RootSurvival is nil unless the cluster is a root that has regions.
	RootSurvival *tkcoordv1.SiteSurvival

	Alarms []*tkcoordv1.Alarm
	// Holds lists recovery holds, and UnlistedHolds counts the others.
	Holds         []*tkcoordv1.RecoveryHold
	UnlistedHolds int64
}

// Derive returns the conditions of a node, and those of its cluster as far as the node knows them.
func Derive(f *Facts) Report {
	d := derivation{Facts: f}
	d.addResources()
	d.addMemory()
	d.addFiles()
	d.addMembership()
	if f.IsStopping {
		d.add(Stopping, "it is about to stop", "")
	}
	for _, a := range f.Alarms {
		d.add(Alarm, describeAlarm(a), "")
	}
	d.addClock()
	d.addRegions()
	for _, h := range f.Holds {
		d.report = append(d.report, OfHold(h))
	}
	if f.UnlistedHolds > 0 {
		d.add(RecoveryHold, fmt.Sprintf("%d more are on hold", f.UnlistedHolds), "to end all holds, run: tkcoord policy reopen --all")
	}
	return d.report
}

// A derivation is a report in the making.
type derivation struct {
	*Facts
	report Report
}

func (d *derivation) add(cause Cause, summary, advice string) {
	d.report = append(d.report, newCondition(cause, d.Node, summary, advice))
}

// addResources adds the conditions of certificates and disks, which often cause the others.
func (d *derivation) addResources() {
	switch {
	case d.ExpiredAt.IsZero():
	case d.AuthorityExpired:
		d.add(CertificateExpired, "the authority of its certificate expired at "+formatTime(d.ExpiredAt),
			"replace the authority as docs/operators/operations.md#certificates describes")
	case d.HasServerCertificate:
		d.add(CertificateExpired, "its certificate expired at "+formatTime(d.ExpiredAt),
			"renew the certificate, and replace the node's files, which needs no restart")
	default:
		d.add(CertificateExpired, "its certificate expired at "+formatTime(d.ExpiredAt),
			"run tkcoord cert node "+d.Node+", and replace the node's files, which needs no restart")
	}
	if len(d.FullVoters) > 0 {
		d.add(DisksFull, "the cluster refuses new work, because there is too little disk space on "+strings.Join(d.FullVoters, ", "),
			DiskAdvice)
	}
	if disk := d.LowDisk; disk != nil {
		d.add(DiskLow, fmt.Sprintf("it is short of disk space: %d MiB of %d MiB are available, and it needs %d MiB",
			disk.AvailableBytes>>20, disk.SizeBytes>>20, disk.NeededBytes>>20), DiskAdvice)
	}
	if d.HasSlowDisk {
		d.add(DiskSlow, fmt.Sprintf("its disk is slow: a write to its log takes about %v", d.DiskLatency.Round(time.Millisecond)),
			"check the disk, what else uses it, and the node's processor time; see docs/operators/operations.md#slow-disks")
	}
}

// addMembership adds the one condition, if any, that describes the node's relation to its leader.
func (d *derivation) addMembership() {
	const quorumAdvice = "run tkcoord status with the addresses of all nodes, to see whether the others have a quorum"
	isOverdue := d.LeaderlessFor > d.Patience && !d.ClockIsBehind // A leader that waits for its clock is no outage.
	switch {
	case d.IsSuperseded:
		d.add(Superseded, "the cluster was recovered without it, so it has stopped Raft and gossip",
			"stop the node, clear its data directory and start it again, and it joins as a new server")
	case d.NotServing != nil:
		d.add(NotServing, d.NotServing.Error(), "")
	case d.IsBlank:
		d.add(NoCluster, "it is in no cluster yet", NoClusterAdvice)
	case d.LeaderDialError != nil && isOverdue:
		d.add(LeaderUnreachable, "it cannot connect to the leader's gRPC port: "+d.LeaderDialError.Error(),
			"check the leader's certificate, and the network path to that port")
	case d.Starting != nil && !isOverdue:
		d.add(Starting, d.Starting.Error(), "")
	case d.Starting != nil:
		d.add(NoLeader, d.Starting.Error(), quorumAdvice)
	case d.Unavailable != nil && isOverdue:
		d.add(NoLeader, fmt.Sprintf("it has had no leader for %v: %v", d.LeaderlessFor.Round(time.Second), d.Unavailable), quorumAdvice)
	case d.Unavailable != nil && d.LeaderlessFor > 0:
		d.add(Election, "the leader is changing: "+d.Unavailable.Error(), "")
	case d.UnreachedFor > d.Patience:
		d.add(LeaderUnreachable, fmt.Sprintf("its calls to the leader have failed for %v", d.UnreachedFor.Round(time.Second)),
			"check the leader's log and the network path to its gRPC port; if no other node reaches the leader either, restart it")
	case d.Unavailable != nil:
		d.add(Behind, d.Unavailable.Error(), "")
	}
}

func (d *derivation) addClock() {
	switch {
	case d.ClockIsBehind:
		d.add(ClockCatchingUp, "the cluster clock is catching up after an outage, and changes of keys wait until it has", "")
	case d.ClockLag.Abs() > MaxClockLag:
		d.add(ClockLag, "the cluster clock is "+DescribeLag(d.ClockLag)+" the voters' median wall clock", "check NTP on the voters")
	}
}

func (d *derivation) addRegions() {
	if d.ParentUnreachable {
		d.add(ParentUnreachable, "this region is cut off from its parent, and can use only its half of each key that is at home here, "+
			"its escrow, and the fallbacks of policies", "run tkcoord region status to see why")
	}
	if d.ParentJoinProblem != "" && d.ParentMismatch == "" { // A node with a mistaken --parent does not make its cluster a region.
		d.add(ParentNotJoined, "this cluster has not joined its parent: "+d.ParentJoinProblem, "")
	}
	if d.IsDrained {
		d.add(Drained, "this region is drained, so its nodes are not ready", "to end that, run tkcoord region drain --undo at the parent")
	}
	if d.ParentMismatch != "" {
		d.add(ParentMismatch, d.ParentMismatch, "")
	}
	switch {
	case d.RegionNotReady == nil:
	case d.RegionNotReady.Error() == d.ParentMismatch:
		d.add(RegionNotReady, "it is not ready, and leaves the traffic to the nodes that reach the parent", "")
	default:
		d.add(RegionNotReady, d.RegionNotReady.Error(), "")
	}
	if s := d.RootSurvival; s != nil && !s.Survives && d.Unavailable == nil { // Without a leader, the node misjudges the members.
		d.add(SiteCritical, "the regions depend on this root, and "+s.Summary, s.Advice)
	}
	for _, name := range d.Applicants {
		d.add(RegionApplicant, "cluster "+name+" asks to be a region of this one", "to accept it, run: tkcoord region add "+name)
	}
	for _, name := range d.AwaitedRegions {
		d.report = append(d.report, OfAwaitedRegion(name))
	}
	for _, name := range d.ClaimedRegions {
		d.add(RegionCopy, "a second copy of region "+name+" is running and is refused", "run tkcoord region status to see what to do")
	}
}

func describeAlarm(a *tkcoordv1.Alarm) string {
	about := ""
	if a.NodeId != "" {
		about = "node " + a.NodeId + ": "
	}
	return fmt.Sprintf("%s: %s%s (since %s)", a.Kind, about, a.Detail, formatTime(time.UnixMilli(a.RaisedAtMs)))
}

// DescribeLag describes a clock that lags another clock by d, in words such as "2s behind" or "1s
// ahead of".
func DescribeLag(d time.Duration) string {
	switch {
	case d > 0:
		return d.String() + " behind"
	case d < 0:
		return (-d).String() + " ahead of"
	default:
		return "in sync with"
	}
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
