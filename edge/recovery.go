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

// A farewell has the last totals of a holder that gave up what it had.
type farewell struct {
	escrow.Holder
	asks []*tkcoordv1.LeaseRequest // not answered yet
	sent int                       // of them, in the exchange under way
}

// clusterRecovered handles the news that the cluster has another generation. It reports whether
// the edge follows: it ignores a lower one. Call it with mu held.
func (e *Edge) clusterRecovered(info *errdetails.ErrorInfo) bool {
	generation, err := strconv.ParseUint(info.Metadata[reason.GenerationKey], 10, 64)
	if f := &e.farewell; err == nil && generation == e.holder.Generation && len(f.asks) > 0 {
		f.asks = f.asks[f.sent:]
		return true
	}
	was := e.holder
	if err != nil || !e.holder.AdvanceGeneration(generation) {
		return false
	}
	e.log.Warn("the cluster was recovered from an older state: starting over as a new holder", "generation", generation,
		"before", was.Generation)
	e.farewell = farewell{}
	if info.Metadata[reason.AcceptsReportsKey] == "true" {
		e.farewell = farewell{Holder: was, asks: e.lastTotals()}
	}
	e.policies, e.watched = 0, 0
	e.startOver()
	e.sessionsEnded++
	return true
}

// lastTotals ends all leases and returns what was used of them.
func (e *Edge) lastTotals() (asks []*tkcoordv1.LeaseRequest) {
	e.everyKey(func(k *Key) {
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
func (f *farewell) next(edgeID string) *tkcoordv1.ExchangeRequest {
	bytes := 0
	for f.sent = 0; f.sent < min(len(f.asks), maxAsks); f.sent++ {
		a := f.asks[f.sent]
		bytes += len(a.GetPolicy()) + len(a.GetKey()) + askOverhead
		if bytes > maxAskBytes && f.sent > 0 {
			break
		}
	}
	if f.sent == 0 {
		return nil
	}
	f.Seq++
	return &tkcoordv1.ExchangeRequest{
		EdgeId: edgeID, Incarnation: f.Incarnation, Session: uint64(f.Session), Seq: f.Seq, LeaseRequests: f.asks[:f.sent],
		ClusterId: f.Owner, Generation: f.Generation,
	}
}
