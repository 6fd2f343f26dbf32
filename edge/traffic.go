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
	admitted escrow.Credits // credits that requests took
	taken    int64          // the same since the key was added
	tallied  escrow.Credits // used credits of the present lease that are in admitted, or were reported
	listed   bool           // the key is in Edge.news
}

// Traffic is reported once a second, for at most so many keys. The others are
// in the next exchange.
const (
	tellEvery    = time.Second
	maxTold      = 4096
	maxToldBytes = 128 << 10
)

// tally counts what was admitted from the present lease.
func (e *Edge) tally(k *Key) {
	if l := k.lease.Load(); l != nil {
		e.count(k, l.Used())
	}
}

// count counts what was admitted, given the used credits of the key's lease.
func (e *Edge) count(k *Key, used escrow.Credits) {
	k.admitted += used - k.tallied
	k.taken += int64(used - k.tallied)
	k.tallied = used
	if !e.mute && !k.listed && (k.admitted > 0 || k.denied.Load() > 0) {
		k.listed = true
		e.news = append(e.news, k)
	}
}

// tell adds traffic to an exchange.
func (e *Edge) tell(b *batch, now clock.Nanos) {
	if e.toldAt != 0 && now-e.toldAt < clock.Nanos(tellEvery) && !e.retiring {
		return
	}
	bytes := 0
	for _, k := range e.news {
		bytes += len(k.limiter.policy) + len(k.name) + askOverhead
		if len(b.told) == maxTold || bytes > maxToldBytes {
			break
		}
		b.told = append(b.told, k)
		b.req.Traffic = append(b.req.Traffic, &tkcoordv1.Traffic{
			Policy: k.limiter.policy, Key: k.name, Admitted: int64(k.admitted), Denied: k.denied.Load(),
		})
	}
}

// acknowledged notes that the traffic in an exchange was received.
func (e *Edge) acknowledged(b *batch, now clock.Nanos) {
	if len(b.told) == 0 {
		return
	}
	e.toldAt = max(now, 1)
	e.news = append([]*Key(nil), e.news[len(b.told):]...)
	for i, k := range b.told {
		t := b.req.Traffic[i]
		k.admitted -= escrow.Credits(t.Admitted)
		k.denied.Add(-t.Denied)
		k.listed = false
		e.tally(k)
	}
}
