package edge

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// Items pile up while a decider pauses for an overloaded cluster. If it sent them all when the pause ends, the
// nodes would stall, and the attempts of all edges would time out and be repeated. A slow start therefore follows each
// pause, as in TCP: only one attempt at a time waits for its first response, and the attempts grow while the cluster accepts them.

const (
	// slowStartItems is the number of items in the first attempt after a pause.
	slowStartItems = 32
	// maxSlowStart is the time after a pause at which its slow start ends at the latest.
	maxSlowStart = clock.Nanos(5 * time.Second)
)

// inSlowStart reports whether the decider is in a pause, or in the slow start after one. d.mu must be held, as for
// all methods below.
func (d *decider) inSlowStart(now clock.Nanos) bool {
	return d.attemptLimit(now) < maxBatchDecisions
}

// attemptLimit returns how many items an attempt may send.
func (d *decider) attemptLimit(now clock.Nanos) int {
	if d.slowStartLimit == 0 || now >= d.pausedUntil+maxSlowStart {
		return maxBatchDecisions
	}
	return d.slowStartLimit
}

// raiseAttemptLimit records that the cluster has accepted the current attempt of b.
func (d *decider) raiseAttemptLimit(b *itemBatch) {
	if b.attemptedAt >= d.pausedUntil {
		d.slowStartLimit = min(d.slowStartLimit+d.slowStartLimit/8, maxBatchDecisions)
	}
}

// backlogPatience returns the longest time for which a caller waits while a pause or a slow start holds its item back.
// Callers outwait a brief overload. In a lasting one they fail early, so that they do not pile up.
func (d *decider) backlogPatience() clock.Nanos {
	if d.pausedUntil-d.overloadedSince > d.patience() {
		return clock.Nanos(d.edge.cfg.AttemptTimeout)
	}
	return d.patience()
}

// attemptNewest starts at most one attempt, and returns when to look at the batches again. It prefers the newest batch,
// because in a lasting overload the callers of the oldest one would give up before their results arrive.
func (d *decider) attemptNewest(now clock.Nanos) clock.Nanos {
	batches := slices.Concat(d.open, d.unsent)
	isBusy := slices.ContainsFunc(batches, (*itemBatch).awaitsFirstResponse)
	next := never
	for _, b := range slices.Backward(batches) {
		if b.stream != nil || !isBusy {
			next = min(next, d.attemptWhenDue(b, now))
			isBusy = isBusy || b.awaitsFirstResponse()
		}
	}
	return next
}
