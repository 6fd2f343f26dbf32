package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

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
