package fsm

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
)

// A parent refuses every cluster that an operator has not added as a region. It remembers two kinds
// of such clusters for its operator: applicants, which have asked to join, and former regions that
// were declared destroyed. Neither kind counts against MaxRegions.

const (
	// maxApplicants bounds the number of applicants that a parent remembers. At the bound, a new
	// applicant replaces the one that has been silent longest.
	maxApplicants = 16
	// applicantTTL is for how many ms of the cluster clock an applicant stays listed after its most
	// recent request.
	applicantTTL clock.Millis = 60_000
	// maxDestroyed bounds the number of destroyed regions that a parent remembers. At the bound, a
	// new entry replaces the oldest. That region is then treated like any unknown cluster.
	maxDestroyed = MaxRegions
)

// These alarms report that a region is still running although it was declared destroyed. While it
// was disconnected, it may have decided delegated keys that the root had already taken back.
const (
	// AlarmReturned is raised at the parent. It ends when AddRegion or ClearRegionAlarm has been
	// applied to each destroyed region that has contacted the parent again.
	AlarmReturned = "region-returned"
	// AlarmDestroyed is raised in the region. It ends when the parent accepts the region again, or
	// with LeaveParent.
	AlarmDestroyed = "region-destroyed"
)

// ErrDestroyed is the error with which a parent refuses a region that was declared destroyed. It
// wraps ErrRegion.
var ErrDestroyed = fmt.Errorf("%w: this region was declared destroyed", ErrRegion)

// Applicants returns the clusters that were refused within the past minute because no operator has
// added them, at most maxApplicants of them. The cluster whose request is the most recent comes
// last.
func (m *Machine) Applicants() []RegionState {
	return slices.DeleteFunc(slices.Clone(m.regions.applicants), func(r RegionState) bool { return m.now-r.LastSeen >= applicantTTL })
}

// DestroyedRegions returns the regions that were declared destroyed, oldest first. LastSeen is 0
// unless the region has contacted the parent again and AlarmReturned is raised for it. The caller
// must not modify the result.
func (s *state) DestroyedRegions() []RegionState { return s.regions.destroyed }

// refuseApplicant records the sender of x as an applicant, and returns the error that tells it that
// it has not been added as a region.
func (e *regionEngine) refuseApplicant(x *RegionExchange) error {
	others := slices.DeleteFunc(e.m.Applicants(), func(r RegionState) bool { return r.Name == x.EdgeID && r.ClusterID == x.ClusterID })
	applicant := RegionState{Name: x.EdgeID, ClusterID: x.ClusterID, LastSeen: e.m.now}
	if x.Local != nil {
		applicant.Local = *x.Local
	}
	e.applicants = appendBounded(others, applicant, maxApplicants)
	return fmt.Errorf("%w: cluster %q has not been added as a region; run at the parent: tkcoord region add %[2]s", ErrRegion, x.EdgeID)
}

// refuseDestroyed returns ErrDestroyed and raises AlarmReturned if the sender of x was declared
// destroyed, and returns nil otherwise. A later generation of that cluster was restored from a backup
// or recovered, so it is treated as a new cluster.
func (e *regionEngine) refuseDestroyed(x *RegionExchange) error {
	i := slices.IndexFunc(e.destroyed, func(r RegionState) bool {
		return r.Name == x.EdgeID && r.ClusterID == x.ClusterID && x.OwnGeneration <= r.Generation
	})
	if i < 0 {
		return nil
	}
	first := e.destroyed[i].LastSeen == 0
	e.destroyed = slices.Clone(e.destroyed)
	e.destroyed[i].LastSeen = e.m.now
	if first {
		e.updateReturnedAlarm()
	}
	if k, known := e.findRegion(x.EdgeID); known && e.regions[k].ClusterID != "" {
		return fmt.Errorf("%w, and cluster %s has its name now: stop the nodes of this cluster", ErrDestroyed, e.regions[k].ClusterID)
	}
	return fmt.Errorf("%w; stop its nodes, or readmit it at the parent: tkcoord region add %s", ErrDestroyed, x.EdgeID)
}

// rememberDestroyed records that an operator has declared a region destroyed.
func (e *regionEngine) rememberDestroyed(r RegionState) {
	if r.ClusterID == "" { // No cluster ever joined under this name, so there is none to refuse later.
		return
	}
	r = RegionState{
		Name: r.Name, ClusterID: r.ClusterID, Generation: r.Generation, Authority: r.Authority, Access: r.Access,
		trustedUntil: r.trustedUntil,
	}
	e.destroyed = appendBounded(e.destroyed, r, maxDestroyed)
	e.updateReturnedAlarm()
}

// readmitRegion removes a name from the list of applicants. If a destroyed region with that name
// has contacted the parent again, readmitRegion allows it to rejoin and returns its former
// certificate authority. Otherwise it returns "".
//
// NB: a destroyed region that has not contacted the parent again stays refused. In that case the
// operator is adding a replacement, and does not know that the old cluster may still be running.
func (e *regionEngine) readmitRegion(name string) (authority string) {
	e.applicants = slices.DeleteFunc(e.m.Applicants(), func(r RegionState) bool { return r.Name == name })
	e.destroyed = slices.DeleteFunc(slices.Clone(e.destroyed), func(r RegionState) bool {
		returned := r.Name == name && r.LastSeen != 0
		if returned {
			authority = r.Authority
		}
		return returned
	})
	e.updateReturnedAlarm()
	return authority
}

// clearRegionAlarm ends AlarmReturned for a destroyed region whose nodes have been stopped. The
// region stays destroyed, so another request from it raises the alarm again.
func (e *regionEngine) clearRegionAlarm(name string) Result {
	all, found := slices.Clone(e.destroyed), false
	for i := range all {
		r := &all[i]
		if r.Name != name || r.LastSeen == 0 {
			continue
		}
		if e.m.now-r.LastSeen < livenessTimeout {
			return Result{Err: r.stillRunningError(e.m.now)}
		}
		r.LastSeen, found = 0, true
	}
	if !found {
		return Result{Err: fmt.Errorf("%w: no destroyed region %q has returned; tkcoord status shows the alarms", ErrRegion, name)}
	}
	e.destroyed = all
	e.updateReturnedAlarm()
	return Result{}
}

// updateReturnedAlarm raises AlarmReturned with the names of the destroyed regions that have
// contacted the parent again, or clears the alarm if there are none.
func (e *regionEngine) updateReturnedAlarm() {
	var names []string
	for _, r := range e.destroyed {
		if r.LastSeen != 0 && !slices.Contains(names, r.Name) {
			names = append(names, r.Name)
		}
	}
	if len(names) == 0 {
		e.m.applyAlarm(Alarm{Kind: AlarmReturned, Clear: true})
		return
	}
	const maxNamed = 16 // keeps the text within maxDetailLen
	e.m.applyAlarm(Alarm{Kind: AlarmReturned, Detail: fmt.Sprintf(
		"region %s was declared destroyed and has returned, so limits with delegated keys may have been exceeded; "+
			"run tkcoord region status for the next steps", strings.Join(names[:min(len(names), maxNamed)], ", "))})
}

// appendBounded returns a new slice with the last limit-1 elements of all, followed by r.
func appendBounded[T any](all []T, r T, limit int) []T {
	return append(slices.Clone(all[max(0, len(all)-limit+1):]), r)
}
