package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// traffic holds the number of leased credits that one key's admitted requests have spent, as of the
// latest tally. Key.denied holds the number of denied requests. Both are added to exchanges that
// are sent anyway, and the cluster uses them only for metrics.
type traffic struct {
	// admitted is the number of credits that requests have spent and that have not been reported as
	// traffic yet.
	admitted escrow.Credits
	// totalAdmitted is the number of credits that requests have spent from the key's creation until
	// the latest tally.
	totalAdmitted int64
	// tallied is the part of the current lease's used total that has already been added to
	// admitted.
	tallied escrow.Credits
	// listed is true while the key is in Edge.trafficKeys.
	listed bool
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

// tallyUsed adds the credits that were spent since the previous tally to k's traffic, given used,
// the used total of k's lease. If the edge reports traffic and k has unreported admissions or
// denials, it makes sure that k is in e.trafficKeys.
func (e *Edge) tallyUsed(k *Key, used escrow.Credits) {
	k.admitted += used - k.tallied
	k.totalAdmitted += int64(used - k.tallied)
	k.tallied = used
	if !e.noTraffic && !k.listed && (k.admitted > 0 || k.denied.Load() > 0) {
		k.listed = true
		e.trafficKeys = append(e.trafficKeys, k)
	}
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
			Policy: k.limiter.policy, Key: k.name, Admitted: int64(k.admitted), Denied: k.denied.Load(),
		})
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
		k.denied.Add(-t.Denied)
		k.listed = false
		e.tally(k)
	}
}
