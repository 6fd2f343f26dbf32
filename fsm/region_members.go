package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
)

// These constants bound the number of regions of one parent, the length of a region's name in
// bytes, and the size of its PEM-encoded certificate authority in bytes.
const (
	MaxRegions    = 64
	maxRegionName = 63
	maxAuthority  = 16 << 10
)

// A RegionState is what a parent knows about one of its regions. The records of applicants and of
// destroyed regions have the same type, with only some of the fields set.
type RegionState struct {
	Name string
	// ClusterID and Generation identify the cluster that has joined under this name. They are ""
	// and 0 until its first successful exchange. The parent accepts only that cluster in that
	// generation, because two clusters with one name would both decide the region's delegated keys.
	ClusterID  string
	Generation uint64
	// Removed is true from a RemoveRegion command until the next AddRegion. The parent grants the
	// region nothing during that time.
	Removed bool
	// Drain says whether an operator is draining the region.
	Drain DrainState
	// Claims lists the other generations of the region's cluster that the parent has refused, the most
	// recent one last; see LiveClaims.
	Claims []RegionClaim
	// Authority holds the PEM-encoded CA certificates that are trusted for this region alone, or
	// "".
	Authority string
	// Access says what the region may do at this cluster.
	Access RegionAccess
	// LastSeen is the time of the region's most recent successful exchange, on the parent's cluster
	// clock. It is 0 if there was none, and a recovery of the parent resets it to 0. For an
	// applicant or a destroyed region, it is the time of the most recent refused request.
	LastSeen clock.Millis
	// RoundTrip is the average round-trip time in ms that the region reported in its most recent
	// successful exchange.
	RoundTrip clock.Millis
	// Exchanges counts the region's successful exchanges.
	Exchanges uint64
	// Refused counts the region's lease requests that were granted less than they needed and were
	// given a RetryAfter. It excludes requests that failed with an error, and requests whose
	// outcome depended on this cluster's own parent.
	Refused uint64
	// Local is the region's newest report of its local policies.
	Local LocalReport
	// localSeq is the sequence number of the exchange that carried Local. It keeps a delayed
	// exchange from replacing Local with an older report.
	localSeq uint64
	// MayHoldLostKeys is true from a recovery of this root until the region has returned the keys that the lost root had
	// delegated to it. The recovery holds last at least that long.
	MayHoldLostKeys bool
	// trustedUntil is the index of the latest ChangeRegion with TrustsReports, or 0.
	trustedUntil uint64
}

// A DrainState is the progress of a DrainRegion command, as the parent knows it.
type DrainState uint8

// The states of a drain.
const (
	NotDraining DrainState = iota
	// DrainRequested means that the region may not know of the drain yet.
	DrainRequested
	// DrainAcknowledged means that the drain was in the region's log at its latest exchange.
	DrainAcknowledged
)

func checkRegionName(name string) error {
	if name == "" || len(name) > maxRegionName || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" {
		return fieldError("region", abbreviate(name), "1 to %d lower-case letters, digits and hyphens", maxRegionName)
	}
	return nil
}

func (f *topology) findRegion(name string) (int, bool) {
	return slices.BinarySearchFunc(f.regions, name, func(r RegionState, name string) int { return cmp.Compare(r.Name, name) })
}

func (f *topology) putRegion(r RegionState) {
	i, known := f.findRegion(r.Name)
	f.regions = slices.Clone(f.regions)
	if known {
		f.regions[i] = r
	} else {
		f.regions = slices.Insert(f.regions, i, r)
	}
}

// Regions returns the regions of this cluster, sorted by name. The caller must not modify the
// result.
func (s *state) Regions() []RegionState { return s.regions.regions }

// ChangeRegion is an operator's command. At a parent it adds, drains, replaces or removes a region,
// declares a region destroyed, or clears the alarm about a destroyed region. In a region it can also
// make the region leave its parent.
type ChangeRegion struct {
	// Action selects the operation.
	Action RegionChange
	// Name is the region to change. LeaveParent and BecomeRoot ignore it.
	Name string
	// Authority holds the PEM-encoded CA certificates that AddRegion trusts for this region. If it
	// is empty, the region keeps its current ones.
	Authority string
	// Policies and MayChangeKeys set the RegionAccess for AddRegion. If a field is empty, the region keeps its present value, which
	// a new region takes from the latest destroyed region of its name. The name * allows all policies.
	Policies      []string
	MayChangeKeys *bool
	// Generation is the generation of the region's cluster to which ReplaceRegion gives the name.
	Generation uint64
	// TrustsReports chooses service over safety for DestroyRegion and ReplaceRegion. The keys that were at home in the lost
	// cluster then continue from its latest reports. Otherwise each counts as if that cluster had spent its whole half.
	TrustsReports bool
}

// A RegionChange is the operation that a ChangeRegion command performs.
type RegionChange uint8

const (
	// AddRegion allows the cluster with this name to join as a region. It also readmits a region
	// that was removed, or that was declared destroyed and has contacted the parent since.
	AddRegion RegionChange = iota
	// RemoveRegion stops all further grants to a region. The credits that the region holds stay
	// counted until their windows end.
	RemoveRegion
	// DestroyRegion deletes a region from the parent's list of regions. The parent takes
	// the region's delegated keys back without its consent, so none of its nodes
	// may ever run again. If one does, the parent refuses it and raises AlarmReturned. The command
	// fails if the region's last successful exchange was less than livenessTimeout ago.
	DestroyRegion
	// LeaveParent makes this region forget its parent and the root's policies.
	LeaveParent
	// ClearRegionAlarm ends AlarmReturned for a destroyed region whose nodes have been stopped.
	ClearRegionAlarm
	// DrainRegion prepares a region for its removal. The region's nodes report that they are not ready,
	// and it keeps only the credits that its holders ask for. The parent
	// serves it as before.
	DrainRegion
	// UndrainRegion reverses DrainRegion.
	UndrainRegion
	// ReplaceRegion gives a region's name to another generation of its cluster, and refuses the present
	// one from then on. The proposer should call RegionState.CheckReplacement first.
	ReplaceRegion
	// BecomeRoot records that a cluster that has left its parent is not looking for a new one. Its leader
	// proposes it.
	BecomeRoot
)

func (ChangeRegion) kind() Kind { return KindChangeRegion }

// Validate returns an error for the first field that is out of range.
func (c ChangeRegion) Validate() error {
	namesRegion := c.Action != LeaveParent && c.Action != BecomeRoot
	if err := checkRegionName(c.Name); err != nil && namesRegion {
		return err
	}
	return cmp.Or(checkRegionPolicies(c.Policies), validateByDecoding(c, (*reader).changeRegion))
}

func (c ChangeRegion) append(b []byte) []byte {
	b = appendNumbers(appendString(appendString(append(b, byte(c.Action)), c.Name), c.Authority), c.Generation)
	b = appendRegionAccess(appendBool(b, c.TrustsReports), RegionAccess{c.Policies, c.MayChangeKeys != nil && *c.MayChangeKeys})
	return appendFlagField(b, tagAccessForbidsKeyChanges, c.MayChangeKeys != nil && !*c.MayChangeKeys)
}

func (r *reader) changeRegion() ChangeRegion {
	c := ChangeRegion{
		Action: RegionChange(r.count(uint64(BecomeRoot))), Name: r.string(maxRegionName), Authority: r.string(maxAuthority),
		Generation: r.count(MaxGeneration), TrustsReports: r.bool(),
	}
	access := r.regionAccess()
	c.Policies = access.Policies
	if access.MayChangeKeys || r.hasField(tagAccessForbidsKeyChanges) {
		c.MayChangeKeys = &access.MayChangeKeys
	}
	return c
}

// livenessTimeout is for how many ms of the parent's cluster clock a region must have been silent
// before the parent accepts that its nodes are stopped. A running region sends heartbeats much more
// often.
const livenessTimeout clock.Millis = 10_000

func (e *regionEngine) changeRegion(c ChangeRegion) Result {
	switch c.Action {
	case AddRegion:
		return e.addRegion(&c)
	case LeaveParent:
		return e.leaveParent()
	case ClearRegionAlarm:
		return e.clearRegionAlarm(c.Name)
	case BecomeRoot:
		e.seeksParent = false
		return Result{}
	}
	i, known := e.findRegion(c.Name)
	if !known {
		return Result{Err: fmt.Errorf("%w: this cluster has no region %q; tkcoord region status lists its regions", ErrRegion, c.Name)}
	}
	r := e.regions[i]
	isClusterLost := c.Action == DestroyRegion || c.Action == ReplaceRegion
	if isClusterLost && c.TrustsReports {
		r.trustedUntil = e.m.index
	}
	e.m.review.begin() // The region may have to give up its delegated keys.
	switch c.Action {
	case DestroyRegion:
		return e.destroyRegion(i, r)
	case DrainRegion:
		r.Drain = max(r.Drain, DrainRequested)
	case UndrainRegion:
		r.Drain = NotDraining
	case ReplaceRegion:
		r.switchGeneration(c.Generation)
	default:
		r.Removed = true
	}
	e.putRegion(r)
	return Result{}
}

func (e *regionEngine) addRegion(c *ChangeRegion) Result {
	r := RegionState{Name: c.Name}
	for _, destroyed := range e.destroyed {
		if destroyed.Name == c.Name { // The replacement of a lost region must not gain access unnoticed.
			r.Access = destroyed.Access
		}
	}
	if i, known := e.findRegion(c.Name); known {
		r = e.regions[i]
	} else if len(e.regions) >= MaxRegions {
		return Result{Err: fmt.Errorf("region: there are %d regions, the maximum: %w", MaxRegions, ErrExhausted)}
	}
	if r.Removed {
		r.Drain = NotDraining
	}
	r.Removed, r.Authority = false, cmp.Or(c.Authority, r.Authority)
	if r.ClusterID == "" {
		// A destroyed region may be readmitted only if no other cluster has joined under its name.
		former := e.readmitRegion(c.Name)
		r.Authority = cmp.Or(r.Authority, former)
	}
	e.changeAccess(&r, c)
	e.putRegion(r)
	return Result{}
}

func (e *regionEngine) destroyRegion(i int, r RegionState) Result {
	if r.LastSeen != 0 && e.m.now-r.LastSeen < livenessTimeout {
		return Result{Err: r.stillRunningError(e.m.now)}
	}
	e.m.noteSilence(&r)
	e.m.extendHoldsForHomes() // The region may have decided lost keys until now.
	e.regions = slices.Delete(slices.Clone(e.regions), i, i+1)
	e.m.sessions.end(RegionEdgeID(r.Name))
	e.rememberDestroyed(r)
	return Result{}
}

// stillRunningError returns the error for a command that requires the nodes of a region to be
// stopped, when the region has sent a request within livenessTimeout.
func (r *RegionState) stillRunningError(now clock.Millis) error {
	return fmt.Errorf("%w: region %q sent a request %d ms ago, so it is still running: stop its nodes, and try again %d s later",
		ErrRegion, r.Name, now-r.LastSeen, livenessTimeout/1000)
}

func appendRegion(b []byte, r *RegionState) []byte {
	b = appendString(appendString(appendString(b, r.Name), r.ClusterID), r.Authority)
	b = appendNumbers(b, r.Generation, r.Exchanges, r.Refused)
	b = appendBool(appendNumbers(b, r.LastSeen, r.RoundTrip), r.Removed)
	b = appendNumbers(appendLocalReport(b, &r.Local), r.localSeq, r.trustedUntil, uint64(r.Drain))
	return appendRegionAccess(appendBool(appendStructs(b, r.Claims, appendRegionClaim), r.MayHoldLostKeys), r.Access)
}

func (r *reader) region() RegionState {
	return RegionState{
		Name: r.string(maxRegionName), ClusterID: r.string(maxClusterID), Authority: r.string(maxAuthority),
		Generation: r.uvarint(), Exchanges: r.uvarint(), Refused: r.uvarint(), LastSeen: r.millis(), RoundTrip: r.millis(),
		Removed: r.bool(),
		Local:   r.localReport(), localSeq: r.uvarint(), trustedUntil: r.uvarint(),
		Drain: DrainState(r.count(uint64(DrainAcknowledged))), Claims: readStructs(r, maxClaims, (*reader).regionClaim),
		MayHoldLostKeys: r.bool(), Access: r.regionAccess(),
	}
}

// A cluster that was restored from a region's backup has the region's name and cluster ID, and a higher
// generation. The parent cannot tell a real recovery from a drill, not even if the region is silent,
// because the region may be cut off and still decide its delegated keys. So the parent refuses the
// copy, records its claim to the name, and leaves the decision to an operator.

// maxClaims bounds the number of claims that a parent remembers for one region.
const maxClaims = 4

// A RegionClaim records that another generation of a region's cluster has asked under the region's name.
type RegionClaim struct {
	Generation uint64
	// LastSeen is the time of its most recent request, on the parent's cluster clock.
	LastSeen clock.Millis
}

// LiveClaims returns the claims that were made within a minute before now, the most recent one last.
func (r *RegionState) LiveClaims(now clock.Millis) []RegionClaim {
	return slices.DeleteFunc(slices.Clone(r.Claims), func(c RegionClaim) bool { return now-c.LastSeen >= applicantTTL })
}

// CheckReplacement returns an error that wraps ErrRegion unless the given generation claims the region's
// name, and the generation that has the name has been silent for livenessTimeout. It returns nil if the
// generation has the name already.
func (r *RegionState) CheckReplacement(generation uint64, now clock.Millis) error {
	switch {
	case generation == r.Generation && generation != 0:
		return nil
	case !slices.ContainsFunc(r.LiveClaims(now), func(c RegionClaim) bool { return c.Generation == generation }):
		return fmt.Errorf("%w: generation %d of region %q has not contacted this cluster within the last minute: start it with --parent",
			ErrRegion, generation, r.Name)
	case r.LastSeen != 0 && now-r.LastSeen < livenessTimeout:
		return r.stillRunningError(now)
	}
	return nil
}

// switchGeneration gives the region's name to another generation of its cluster.
func (r *RegionState) switchGeneration(generation uint64) {
	if generation == r.Generation {
		return
	}
	r.Claims = slices.DeleteFunc(slices.Clone(r.Claims), func(c RegionClaim) bool { return c.Generation == generation })
	r.Generation, r.localSeq = generation, 0 // Each generation has its own sequence numbers.
}

// wasAcceptedBeforeRecovery reports whether an operator gave the name of r to the sender of x in a part of
// this cluster's log that a recovery has lost.
func (e *regionEngine) wasAcceptedBeforeRecovery(r *RegionState, x *RegionExchange) bool {
	isAcceptedByLostLog := x.AcceptedBy != 0 && x.AcceptedBy < e.m.recovery.Generation
	isSeenSinceRecovery, isNewerGeneration := r.LastSeen != 0, x.OwnGeneration > r.Generation
	return isAcceptedByLostLog && !isSeenSinceRecovery && isNewerGeneration
}

// refuseClaim records that another generation of the cluster of r has asked under its name, and returns
// the error for that generation.
func (e *regionEngine) refuseClaim(r RegionState, generation uint64) error {
	others := slices.DeleteFunc(r.LiveClaims(e.m.now), func(c RegionClaim) bool { return c.Generation == generation })
	r.Claims = appendBounded(others, RegionClaim{generation, e.m.now}, maxClaims)
	e.putRegion(r)
	if generation < r.Generation {
		return fmt.Errorf("%w: an operator has given the name %q to a restored or recovered copy of this cluster. If that copy is in "+
			"production, stop this cluster. If not, stop the copy and run at the parent: tkcoord region replace %[2]s", ErrRegion, r.Name)
	}
	return fmt.Errorf("%w: this cluster is a restored or recovered copy of region %q. A drill does not affect the region. "+
		"If the region is lost, run at the parent: tkcoord region replace %[2]s", ErrRegion, r.Name)
}

func appendRegionClaim(b []byte, c *RegionClaim) []byte {
	return appendNumbers(b, c.Generation, uint64(c.LastSeen))
}

func (r *reader) regionClaim() RegionClaim { return RegionClaim{r.uvarint(), r.millis()} }

// AssignDrillID gives m, a state that was restored from a backup and is not in service, another cluster
// ID. No node, parent, region or edge of the original cluster then accepts it. id must be valid for
// Bootstrap.ClusterID.
func (m *Machine) AssignDrillID(id string) { m.clusterID = id }
