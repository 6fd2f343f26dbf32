package edge

import "github.com/tkcoord/tkcoord/clock"

// This file implements Batch.shrinkWhenScarce. The option has more effect in a region than in a
// single cluster, because a key in a region learns too late that other regions need the same
// budget.

// shrinksToForecast reports whether k holds only the credits that it expects to spend, instead of
// whole batches. b is nil if the limiter has no Batch.
func (k *Key) shrinksToForecast(b *Batch) bool {
	return b == nil || b.shrinkWhenScarce && (k.limiter.regional || k.hasOtherHolders && k.safetyFactor <= 0)
}

const (
	// Demand counts as a burst if it is at least burstRate times the average rate that the limit
	// allows.
	burstRate = 4
	// A burst has ended after a pause of burstPause times the average interval between two spent
	// credits, but at least minReturnIdle and at most the limiter's usual idle time.
	burstPause = 8
	// burstSample is the smallest number of spent credits from which a burst is detected.
	burstSample = 4
)

// A burst detects that a key is spending credits much faster than the limit can sustain. Such
// demand often stops abruptly, so the key then counts as idle after a short pause, and returns its
// credits.
type burst struct {
	// filledAt is when recordFill started the current measurement of the spending rate, on the
	// edge's clock. It is 0 if there is none, as after the key has run out of credits.
	filledAt clock.Nanos
	// taken is the total number of credits that the key had spent at filledAt.
	taken int64
	// pause is the idle time after which the burst counts as over, or 0 if the key is not in a
	// burst.
	pause clock.Nanos
}

// recordFill records that k has received credits for waiting requests, which starts a measurement
// of its spending rate. It does so only with b.shrinkWhenScarce, and for a budget that a region
// leases from the root.
func (k *Key) recordFill(b *Batch, now clock.Nanos) {
	if b.shrinkWhenScarce && k.limiter.regional {
		k.burst.filledAt, k.burst.taken = now, k.totalAdmitted
	}
}

// detectBurst is called when k has run out of credits. It decides from the spending rate since
// recordFill whether k is in a burst.
func (e *Edge) detectBurst(k *Key, now clock.Nanos) {
	b := &k.burst
	if b.filledAt == 0 {
		return
	}
	n := k.totalAdmitted - b.taken
	each := (now - b.filledAt) / clock.Nanos(max(n, burstSample))
	b.filledAt = 0
	switch {
	case float64(each)*burstRate*float64(k.limiter.limit.Load()) > float64(k.windowLen):
		b.pause = 0
	case n >= burstSample:
		b.pause = min(max(burstPause*each, clock.Nanos(minReturnIdle)), k.limiter.idleAfter())
	}
}

// idleAt returns the time, on the edge's clock, at which k becomes idle unless it is used again
// before then.
func (k *Key) idleAt() clock.Nanos {
	if k.burst.pause > 0 {
		return k.activeAt + k.burst.pause
	}
	return k.activeAt + k.limiter.idleAfter()
}

// keepsIdleCredits reports whether k keeps its credits while it is idle.
func (k *Key) keepsIdleCredits(b *Batch) bool { return b.keepsIdleCredits() && k.burst.pause == 0 }

// If the limit is at least manyBatches times the batch size, an unused batch is too small to
// matter.
const manyBatches = 1024

// keepFactor returns the safety factor that determines how many credits k keeps. A key with a Batch
// may send no further lease request in this window, and so never learn that credits have become
// scarce. In a region its factor is therefore at most 0, unless the batch is too small to matter.
func (k *Key) keepFactor(b *Batch) float64 {
	if b != nil && k.limiter.regional && k.limiter.limit.Load()/manyBatches < b.Size {
		return min(k.stockFactor(), 0)
	}
	return k.stockFactor()
}
