package edge

import (
	"math"
	"runtime"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// This file estimates Decision.Remaining for a key with a lease. The estimate is the key's ceiling minus the credits that the
// edge has spent from the lease. Every lease response and every decision of the cluster implies a value of the ceiling,
// which this file calls a reading.
//
// Within a fixed window, the owner's readings only fall unless the key is adjusted. But they can arrive out of order, and those
// of a region are older than they seem. A reading therefore raises the ceiling only if it is known to be newer than the ceiling.

// A reading is what one response of the cluster says about the remaining units of a key.
type reading struct {
	// end is the end of the window on the cluster clock. It is 0 under a strategy without fixed windows.
	end clock.Millis
	// ceiling is the remaining units plus the spent credits that the edge had reported.
	ceiling escrow.Credits
	// sentAt and receivedAt are the times of the request and the response, on the edge's clock.
	sentAt, receivedAt clock.Nanos
}

// unknownAge is the age of a reading that must not raise the ceiling.
const unknownAge = clock.Nanos(math.MaxInt64)

// ceilingChanging is the value of Key.ceiling while a goroutine that holds Edge.mu replaces the key's lease.
const ceilingChanging = math.MinInt64

// mergeReading makes r the key's basis, unless r would raise the ceiling within a window and may be older than the basis.
// The numbers in r are at most age older than its request. Edge.mu must be held.
func (k *Key) mergeReading(r reading, age clock.Nanos) {
	old := &k.basis
	sincePrevious := r.sentAt - old.receivedAt
	accept := false
	switch {
	case r.end == 0 || r.end > old.end: // The limit refills, or a new window has begun.
		accept = true
	case r.end < old.end: // Only a policy change can make the window end earlier.
		accept = sincePrevious >= 0
	case r.ceiling < old.ceiling:
		accept = true
	case sincePrevious >= age: // The numbers in r are newer than the basis.
		accept = true
	default: // A change of the key or its policy may have raised the ceiling.
		accept = sincePrevious >= 0 && k.limiter.changedSince(k.name, old.sentAt)
	}
	if accept {
		*old = r
	}
}

// applyLeaseReading merges the reading of a lease response, and publishes the ceiling for the key's lease l. Edge.mu must be
// held.
func (k *Key) applyLeaseReading(l *escrow.Lease, r reading, age clock.Nanos) {
	k.readingsLag = age > 0
	k.mergeReading(r, age)
	if k.basis.end != r.end || k.basis.ceiling < l.Used()+l.Left() { // The key holds more credits than the ceiling allows.
		k.basis = r
	}
	k.ceiling.Store(int64(k.basis.ceiling))
}

// correctRemaining merges d, a decision of the cluster on the named key, into the key's estimate. The cluster must have made
// the decision after sentAt, on the edge's clock, and for the key's own limit.
//
// The cluster does not know the admissions that the edge has not reported yet, but the estimate includes them. If the key has
// a lease and d.Remaining is not exact, correctRemaining therefore lowers d.Remaining to the estimate.
func (l *Limiter) correctRemaining(key string, d *Decision, sentAt clock.Nanos) {
	k := l.keys.find(key)
	hasCount := !d.properties().IsBlock && !d.Reason.Undecided() && d.ResetAt.UnixMilli() > 0
	if k == nil || !hasCount {
		return
	}
	l.edge.mu.Lock()
	defer l.edge.mu.Unlock()
	lease, now := k.lease.Load(), l.edge.now()
	r := reading{ceiling: escrow.Credits(d.Remaining), sentAt: sentAt, receivedAt: now}
	if !k.refills {
		r.end = clock.Millis(d.ResetAt.UnixMilli())
	}
	if lease == nil || !k.leaseCountsIn(d, now) {
		// The reading is kept because the response to a lease request that is in flight may be older. Its age does not
		// matter, because no estimate has been derived from the previous one.
		k.mergeReading(r, 0)
		return
	}
	// If an exchange has overlapped with the decision, the cluster may not have had its report, and the reading may be too high.
	reported := k.reportInFlight.In(lease.Window()).Used
	overlaps := reported != k.acked.In(lease.Window()).Used || k.status.Load().receivedAt > sentAt
	age := clock.Nanos(0)
	mayBeEstimateOfRegion := k.readingsLag && d.RemainingIsEstimate
	if overlaps || mayBeEstimateOfRegion {
		age = unknownAge
	}
	r.ceiling += reported
	mayUndoTopUp := r.ceiling < k.basis.ceiling && l.changedSince(key, sentAt)
	k.mergeReading(r, age)
	if mayUndoTopUp { // The response to the report restores the ceiling in that case.
		l.edge.reportNow(k)
	}
	if k.basis.end == r.end {
		k.ceiling.Store(int64(k.basis.ceiling))
	}
	d.Held = int64(k.held(now))
	if d.RemainingIsEstimate {
		d.Remaining = min(d.Remaining, k.estimateRemaining(lease))
	}
}

// estimateRemaining returns the estimate of the key's remaining units, given its lease. Edge.mu must be held.
func (k *Key) estimateRemaining(l *escrow.Lease) int64 {
	return max(0, k.ceiling.Load()-int64(l.Used()))
}

// localDecision returns the Decision for a request that was admitted from the key's lease at time at on
// the edge's clock.
func (k *Key) localDecision(at clock.Nanos) (d Decision) {
	d.Allowed, d.Source, d.Unenforced, d.RemainingIsEstimate = true, FromCredits, k.limiter.isInShadow(), true
	for {
		ceiling, l, status := k.ceiling.Load(), k.lease.Load(), k.status.Load()
		if ceiling == ceilingChanging {
			runtime.Gosched()
			continue
		}
		if l == nil { // The edge has just started over.
			return d
		}
		used := l.Used()
		if k.ceiling.Load() != ceiling {
			continue
		}
		d.Limit, d.Remaining, d.Held = int64(status.limit), max(0, ceiling-int64(used)), int64(l.Left())
		end, resetAfter := status.end, status.windowEndAt-at
		d.ChargedAt = time.UnixMilli(int64(status.clusterTime(at)))
		if refill := status.timeToRefill(d.Limit - d.Remaining); refill > max(0, resetAfter) { // Credits were spent since the response.
			end, resetAfter = end+clock.Millis((refill-resetAfter)/clock.NanosPerMilli), refill
		}
		d.ResetAt, d.ResetAfter = time.UnixMilli(int64(end)), time.Duration(max(0, resetAfter))
		d.Window = time.Duration(status.windowLen) * time.Millisecond
		return d
	}
}
