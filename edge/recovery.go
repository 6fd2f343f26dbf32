package edge

import (
	"strconv"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
)

// A lost cluster can be recovered from an older copy of its state, and then has a new generation.
// The recovered cluster may not know about the latest grants to this edge, so it honors none of
// them, and the edge drops its leases. The cluster may ask the edge to report how much of those
// leases it had used.

// A finalReport has the final totals of the holder that this edge was before a cluster recovery.
type finalReport struct {
	escrow.Holder
	// requests has the entries of the report that the cluster has not acknowledged yet, one for
	// each key that has used credits.
	requests []*tkcoordv1.LeaseRequest
	// sent is the number of entries at the front of requests that the exchange in flight carries.
	sent int
}

// handleRecovery handles an error which says that the cluster was recovered and has a different
// generation. The edge starts over if the generation is newer. The cluster also responds to each
// part of the final report with this error, which then acknowledges that part. handleRecovery
// returns false if it ignores the error, as it does for an older generation. e.mu must be held.
func (e *Edge) handleRecovery(info *errdetails.ErrorInfo) bool {
	generation, err := strconv.ParseUint(info.Metadata[reason.GenerationKey], 10, 64)
	if f := &e.finalReport; err == nil && generation == e.holder.Generation && len(f.requests) > 0 {
		f.requests = f.requests[f.sent:]
		return true
	}
	was := e.holder
	if err != nil || !e.holder.AdvanceGeneration(generation) {
		return false
	}
	e.log.Warn("the cluster was recovered from an older state: starting over as a new holder", "generation", generation,
		"before", was.Generation)
	e.finalReport = finalReport{}
	if info.Metadata[reason.AcceptsReportsKey] == "true" {
		e.finalReport = finalReport{Holder: was, requests: e.lastTotals()}
	}
	e.policyVersion, e.watchedVersion = 0, 0
	e.outdateShadowList()
	e.startOver()
	e.sessionsEnded++
	return true
}

// lastTotals stops all leases, and returns lease requests that report how many credits each key has
// used.
func (e *Edge) lastTotals() (requests []*tkcoordv1.LeaseRequest) {
	e.eachKey(func(k *Key) {
		l := k.lease.Load()
		if l == nil {
			return
		}
		l.Stop() // Stop the lease first, so that the totals cannot change after they are read.
		h := l.Holding()
		if used := h.Granted - h.Returned; used > 0 {
			// Count credits that are on hold as used, because CheckAll may be spending them right
			// now.
			requests = append(requests, &tkcoordv1.LeaseRequest{
				Policy:        k.limiter.policy,
				Key:           k.name,
				WindowStartMs: int64(l.Window().Start),
				Used:          int64(used),
			})
		}
	})
	return requests
}

// next returns the exchange that carries the next part of the final report, or nil if nothing is
// left to send.
func (f *finalReport) next(edgeID string) *tkcoordv1.ExchangeRequest {
	bytes := 0
	for f.sent = 0; f.sent < min(len(f.requests), maxLeaseRequests); f.sent++ {
		a := f.requests[f.sent]
		bytes += len(a.GetPolicy()) + len(a.GetKey()) + itemOverhead
		if bytes > maxLeaseRequestBytes && f.sent > 0 {
			break
		}
	}
	if f.sent == 0 {
		return nil
	}
	f.Seq++
	return &tkcoordv1.ExchangeRequest{
		EdgeId: edgeID, Incarnation: f.Incarnation, Session: uint64(f.Session), Seq: f.Seq, LeaseRequests: f.requests[:f.sent],
		ClusterId: f.Owner, Generation: f.Generation,
	}
}
