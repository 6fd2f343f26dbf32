package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Traffic is what the edge decided by itself for one key since its last report.
// It is sent with exchanges that are made anyway, and is only for metrics.
// Denials are counted in Key.denied.
type traffic struct {
	admitted      escrow.Credits // credits that requests took
	totalAdmitted int64          // the same since the key was added
	tallied       escrow.Credits // used credits of the present lease that are in admitted, or were reported
	listed        bool           // the key is in Edge.trafficKeys
}

// Traffic is reported once a second, for at most so many keys. The others are
// in the next exchange.
const (
	trafficInterval = time.Second
	maxTrafficKeys  = 4096
	maxTrafficBytes = 128 << 10
)

// tally counts what was admitted from the present lease.
func (e *Edge) tally(k *Key) {
	if l := k.lease.Load(); l != nil {
		e.tallyUsed(k, l.Used())
	}
}

// tallyUsed counts what was admitted, given the used credits of the key's lease.
func (e *Edge) tallyUsed(k *Key, used escrow.Credits) {
	k.admitted += used - k.tallied
	k.totalAdmitted += int64(used - k.tallied)
	k.tallied = used
	if !e.noTraffic && !k.listed && (k.admitted > 0 || k.denied.Load() > 0) {
		k.listed = true
		e.trafficKeys = append(e.trafficKeys, k)
	}
}

// addTraffic adds traffic to an exchange.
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

// ackTraffic notes that the traffic in an exchange was received.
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
