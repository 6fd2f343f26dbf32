package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A membership is the part of a region's state that outlasts its sessions at the parent.
type membership struct {
	// seeksParent is true from LeaveParent until the cluster has a new parent, or until BecomeRoot. Its
	// regions do not keep it from joining a parent during that time, because it was never their root.
	seeksParent bool
	// hasRootPolicies is true once the region has made a complete copy of the root's policies.
	hasRootPolicies bool
	// draining is true if the parent's newest reply said that the region is being drained.
	draining bool
	// isRefused is true if the parent's newest answer has refused the region, or has said that the region is removed.
	isRefused bool
	// acceptedBy is the parent's generation in its newest reply to this generation of the region, or 0.
	acceptedBy uint64
}

// A Position describes the place of a cluster in the tree of clusters.
type Position struct {
	// IsRegion is true if a parent has accepted the cluster, and HasRootPolicies if the cluster has then
	// copied the root's policies.
	IsRegion, HasRootPolicies bool
	// Draining is true if an operator is draining the region. Removed is true if an operator has removed
	// it or declared it destroyed.
	Draining, Removed bool
	// IsRefused is true if the parent's newest answer has refused the region, or has said that the region is removed.
	IsRefused bool
	// AcceptedBy is the value for RegionExchange.AcceptedBy.
	AcceptedBy uint64
	// SeeksParent is true if the cluster has left a parent, and has neither joined another one nor become
	// a root.
	SeeksParent bool
	// IsRootOfRegions is true if the cluster is a root that regions have joined. It cannot join a parent.
	IsRootOfRegions bool
}

// Position returns the place of this cluster in the tree of clusters.
func (s *state) Position() Position {
	e := &s.regions
	destroyed := slices.ContainsFunc(s.alarms, func(a RaisedAlarm) bool { return a.Kind == AlarmDestroyed })
	return Position{
		IsRegion: e.hasParent(), HasRootPolicies: e.hasRootPolicies, Draining: e.draining, Removed: e.parent.Removed || destroyed,
		IsRefused: e.isRefused, AcceptedBy: e.acceptedBy, SeeksParent: e.seeksParent, IsRootOfRegions: e.isRootOfRegions(),
	}
}

// HasUndeclaredPolicies reports whether this cluster has policies of its own that were not declared local.
// Only a cluster that has run without a parent can have any.
func (s *state) HasUndeclaredPolicies() bool {
	for _, p := range cow.Sorted(s.policies) {
		if p.isUndeclared() {
			return true
		}
	}
	return false
}

func (f *topology) isRootOfRegions() bool {
	return f.parent.Owner == "" && !f.seeksParent &&
		slices.ContainsFunc(f.regions, func(r RegionState) bool { return !r.Removed && r.ClusterID != "" })
}

func appendMembership(b []byte, m *membership) []byte {
	b = appendBool(appendBool(b, m.seeksParent), m.hasRootPolicies)
	return appendNumbers(appendBool(appendBool(b, m.draining), m.isRefused), m.acceptedBy)
}

func (r *reader) membership() membership {
	return membership{r.bool(), r.bool(), r.bool(), r.bool(), r.uvarint()}
}
