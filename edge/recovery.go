package edge

import (
	"strconv"

	"github.com/tkcoord/tkcoord/api/reason"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
)

// A lost cluster can be recovered from an older copy of its state, and then has a new generation.
// The recovered cluster may not know about the latest grants to this edge, so it honors none of
// them, and the edge drops its leases.

// handleRecovery handles an error which says that the cluster was recovered and has a different
// generation. The edge starts over if the generation is newer. handleRecovery
// returns false if it ignores the error, as it does for an older generation. e.mu must be held.
func (e *Edge) handleRecovery(info *errdetails.ErrorInfo) bool {
	generation, err := strconv.ParseUint(info.Metadata[reason.GenerationKey], 10, 64)
	was := e.holder
	if err != nil || !e.holder.AdvanceGeneration(generation) {
		return false
	}
	e.log.Warn("the cluster was recovered from an older state: starting over as a new holder", "generation", generation,
		"before", was.Generation)
	e.policyVersion, e.watchedVersion = 0, 0
	e.outdateShadowList()
	e.startOver()
	e.sessionsEnded++
	return true
}
