package edge

import (
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// traffic counts the requests for one key that the edge has decided itself. The cluster uses the counts
// only for metrics. Edge.mu guards the fields that are not atomic.
type traffic struct {
	// denied has the denials that have not been reported yet. shadowed has those that the shadow mode of the
	// key's policy has admitted, and is nil before the first of them.
	denied   reasonCounts
	shadowed atomic.Pointer[reasonCounts]
	// repeated is the cached denial, other than a block, that the edge has repeated last, or nil.
	repeated atomic.Pointer[cachedDenial]
	// admitted is the number of credits that requests have spent and that have not been reported as
	// traffic yet.
	admitted escrow.Credits
	// extraUnits is by how much those credits exceed the number of their requests. A request with a cost of 1 need not touch it.
	extraUnits atomic.Int64
	// totalAdmitted is the demand that the forecast sees: the credits that requests have spent until
	// the latest tally, and the units that strict checks have earned.
	totalAdmitted int64
	// tallied is the part of the current lease's used total that has already been added to
	// admitted.
	tallied escrow.Credits
	// listed is true while the key is in Edge.trafficKeys.
	listed atomic.Bool
}

// denyingWindow returns the name of the further window that has caused the latest repeated denial, or "".
func (t *traffic) denyingWindow() string {
	if c := t.repeated.Load(); c != nil {
		return c.WindowName
	}
	return ""
}

// reasonCounts has a number of requests for each Reason. A nil *reasonCounts has none.
type reasonCounts [strategy.NumReasons]atomic.Int32

// list returns the counts without trailing zeros.
func (c *reasonCounts) list() (counts []int64) {
	for reason := 0; c != nil && reason < len(c); reason++ {
		if n := c[reason].Load(); n > 0 {
			counts = append(append(counts, make([]int64, reason-len(counts))...), int64(n))
		}
	}
	return counts
}

// subtract removes an earlier result of list from the counts.
func (c *reasonCounts) subtract(counts []int64) {
	for reason, n := range counts {
		c[reason].Add(-int32(n))
	}
}

// Traffic is reported at most once per trafficInterval, except while the edge is closing. One
// report is bounded by maxTrafficKeys and maxTrafficBytes. Keys that do not fit wait for the next
// report.
const (
	trafficInterval = time.Second
	maxTrafficKeys  = 4096
	maxTrafficBytes = 128 << 10
)

// tally adds the credits that were spent from k's lease since the last tally to k's traffic.
func (e *Edge) tally(k *Key) {
	if l := k.lease.Load(); l != nil {
		e.tallyUsed(k, l.Used())
	}
}

// tallyUsed adds the credits that were spent since the previous tally to k's traffic and earnings, given
// used, the used total of k's lease.
func (e *Edge) tallyUsed(k *Key, used escrow.Credits) {
	n := used - k.tallied
	if n == 0 {
		return
	}
	k.admitted, k.totalAdmitted, k.tallied = k.admitted+n, k.totalAdmitted+int64(n), used
	k.earnings.add(k.status.Load().end, n)
	e.listTraffic(k)
}

// listTraffic adds k to the keys that have traffic to report.
func (e *Edge) listTraffic(k *Key) {
	if !e.noTraffic && len(e.trafficKeys) < e.cfg.MaxKeys && !k.listed.Swap(true) {
		e.trafficKeys = append(e.trafficKeys, k)
	}
}

// countDenial counts a denial that the edge has made without the cluster. A key that is only denied sends
// no lease requests, so the report may need an exchange of its own. Edge.mu must not be held.
func (k *Key) countDenial(reason Reason, isShadowed bool) {
	e, counts := k.edge, &k.denied
	if isShadowed {
		if k.shadowed.Load() == nil {
			k.shadowed.CompareAndSwap(nil, new(reasonCounts))
		}
		counts = k.shadowed.Load()
	}
	if e.noTraffic || reason >= strategy.NumReasons || counts[reason].Add(1) > 1 {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.listTraffic(k)
	if e.denialReportAt == 0 {
		e.denialReportAt = e.now() + clock.Nanos(trafficInterval)
		e.queue.signal()
	}
}

// untilDenialReport returns the time until the edge must send an exchange to report denials, or never.
func (e *Edge) untilDenialReport(now clock.Nanos) clock.Nanos {
	if e.denialReportAt == 0 {
		return never
	}
	return max(0, max(e.denialReportAt, e.trafficReportedAt+clock.Nanos(trafficInterval))-now)
}

// addTraffic adds the unreported admission and denial counts to the exchange b, if a traffic report
// is due.
func (e *Edge) addTraffic(b *exchangeBatch, now clock.Nanos) {
	if e.trafficReportedAt != 0 && now-e.trafficReportedAt < clock.Nanos(trafficInterval) && !e.closing {
		return
	}
	bytes := 0
	for _, k := range e.trafficKeys {
		bytes += len(k.limiter.policy) + len(k.name) + itemOverhead
		if len(b.trafficKeys) == maxTrafficKeys || bytes > maxTrafficBytes {
			break
		}
		b.trafficKeys = append(b.trafficKeys, k)
		b.req.Traffic = append(b.req.Traffic, &tkcoordv1.Traffic{
			Policy: k.limiter.policy, Key: k.name, Admitted: int64(k.admitted),
			AdmittedRequests: max(0, int64(k.admitted)-k.extraUnits.Load()), // extraUnits may be ahead of the latest tally.
			DeniedByReason:   k.denied.list(), ShadowedByReason: k.shadowed.Load().list(), Window: k.denyingWindow(),
		})
	}
	if len(b.trafficKeys) == len(e.trafficKeys) {
		e.denialReportAt = 0
	}
}

// ackTraffic subtracts the counts that the successful exchange b reported from the unreported
// counts of its keys.
func (e *Edge) ackTraffic(b *exchangeBatch, now clock.Nanos) {
	if len(b.trafficKeys) == 0 {
		return
	}
	e.trafficReportedAt = max(now, 1)
	e.trafficKeys = append([]*Key(nil), e.trafficKeys[len(b.trafficKeys):]...)
	for i, k := range b.trafficKeys {
		t := b.req.Traffic[i]
		k.admitted -= escrow.Credits(t.Admitted)
		k.extraUnits.Add(t.AdmittedRequests - t.Admitted)
		k.denied.subtract(t.DeniedByReason)
		k.shadowed.Load().subtract(t.ShadowedByReason)
		k.listed.Store(false)
		e.tally(k)
		denied := k.denied.list() != nil || k.shadowed.Load().list() != nil
		if denied || k.admitted > 0 {
			e.listTraffic(k)
		}
		if denied && e.denialReportAt == 0 {
			e.denialReportAt = now
		}
	}
}
