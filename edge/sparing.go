package edge

import "github.com/tkcoord/tkcoord/clock"

// What Batch.shrinkWhenScarce does. In a region it does more than in a single cluster: a key there does not see
// soon enough that other regions want the same budget.

// shrinksToForecast reports whether a key holds only what it expects to spend. b is nil without batches.
func (k *Key) shrinksToForecast(b *Batch) bool {
	return b == nil || b.shrinkWhenScarce && (k.limiter.regional || k.hasOtherHolders && k.safetyFactor <= 0)
}

const (
	// A burst is demand at this many times the rate of the limit, or more.
	burstRate = 4
	// It has ended after a pause of this many times the usual gap between two credits.
	burstPause = 8
	// Fewer credits than this say nothing about a rate.
	burstSample = 4
)

// A burst finds out whether a key spends its credits much faster than the limit allows for long. Such
// demand often ends at once. The key then counts as idle after a short pause, and returns its credits.
type burst struct {
	filledAt clock.Nanos // when the key last got credits; 0 if it has asked for more since
	taken    int64       // Key.taken then
	pause    clock.Nanos // after which the burst has ended; 0 if there is none
}

// recordFill notes that a key has got credits for waiting requests.
func (k *Key) recordFill(b *Batch, now clock.Nanos) {
	if b.shrinkWhenScarce && k.limiter.regional {
		k.burst.filledAt, k.burst.taken = now, k.totalAdmitted
	}
}

// detectBurst notes that the credits of a key were too few.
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

// idleAt returns when a key counts as idle, unless it is used before.
func (k *Key) idleAt() clock.Nanos {
	if k.burst.pause > 0 {
		return k.activeAt + k.burst.pause
	}
	return k.activeAt + k.limiter.idleAfter()
}

// keepsIdleCredits reports whether credits stay with a key when it is idle.
func (k *Key) keepsIdleCredits(b *Batch) bool { return b.keepsIdleCredits() && k.burst.pause == 0 }

// With a limit of this many batches, or more, unused batches do not matter.
const manyBatches = 1024

// keepFactor returns the safety factor at which a key keeps credits. With a batch it may not ask again in this window,
// and so never hear that they have become scarce. So in a region it assumes that they are.
func (k *Key) keepFactor(b *Batch) float64 {
	if b != nil && k.limiter.regional && k.limiter.limit.Load()/manyBatches < b.Size {
		return min(k.stockFactor(), 0)
	}
	return k.stockFactor()
}
