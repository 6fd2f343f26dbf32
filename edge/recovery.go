package edge

import (
	"strconv"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
)

// A cluster that was lost is made anew from an older state. It may have forgotten what this
// edge was granted last, so it counts nothing of that any more, and the edge gives it up.
// Some clusters then want to know what was used of it.

// A finalReport has the last totals of a holder that gave up what it had.
type finalReport struct {
	escrow.Holder
	requests []*tkcoordv1.LeaseRequest // not answered yet
	sent     int                       // of them, in the exchange under way
}

// handleRecovery handles the news that the cluster has another generation. It reports whether
// the edge follows: it ignores a lower one. Call it with mu held.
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
	e.startOver()
	e.sessionsEnded++
	return true
}

// lastTotals ends all leases and returns what was used of them.
func (e *Edge) lastTotals() (asks []*tkcoordv1.LeaseRequest) {
	e.eachKey(func(k *Key) {
		l := k.lease.Load()
		if l == nil {
			return
		}
		l.Stop() // NB: before the totals are read
		h := l.Holding()
		if used := h.Granted - h.Returned; used > 0 { // what is on hold may be spent in this moment
			asks = append(asks, &tkcoordv1.LeaseRequest{
				Policy:        k.limiter.policy,
				Key:           k.name,
				WindowStartMs: int64(l.Window().Start),
				Used:          int64(used),
			})
		}
	})
	return asks
}

// next returns the next exchange of a farewell, nil after the last.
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
