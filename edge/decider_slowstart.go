package edge

import (
	"errors"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// Items pile up while a decider pauses for an overloaded cluster. If it sent them all when the pause ends, the nodes would
// stall, and the attempts of all edges would time out and be repeated. Each pause therefore begins a slow start. As in TCP,
// a congestion window then bounds the decisions in flight, and grows while the cluster accepts them. The slow start
// ends when no backlog is left, or when the cluster turns out to be unreachable.
//
// d.mu must be held for all methods in this file.

const (
	// initialWindow is the congestion window after a pause, in decisions.
	initialWindow = 32
	// The window grows by one for every windowGrowthDivisor accepted decisions, and so by a quarter in each round trip. If
	// it doubled, a slow node's latency could jump past Config.AttemptTimeout before the node sheds anything.
	windowGrowthDivisor = 4
	// A large window is divided into batchesPerWindow batches, because a node can shed only whole batches.
	batchesPerWindow = 4
)

// A slowStart is the state of a decider from a pause until its backlog is gone.
type slowStart struct {
	// since is when the first of its pauses began, on the edge's clock.
	since clock.Nanos
	// accepted counts the decisions that the cluster has accepted since the latest pause or failure of a node.
	accepted int
}

// shrinkWindow returns to the initial window, if there is a slow start.
func (d *decider) shrinkWindow() {
	if d.slowStart != nil {
		d.slowStart.accepted = 0
	}
}

// growWindow records that the cluster has accepted the current attempt of b, which has sent sentItems of its items.
func (d *decider) growWindow(b *itemBatch, sentItems int) {
	if d.slowStart == nil || b.attemptedAt < d.pausedUntil { // An attempt from before the pause says nothing about the time after it.
		return
	}
	d.slowStart.accepted += b.decisions * sentItems / len(b.items)
	if len(d.unsent) <= 1 && !slices.ContainsFunc(d.open, (*itemBatch).needsAttempt) { // A batch that collects new items is no backlog.
		d.slowStart = nil
	}
}

// endSlowStartIfIdle ends a slow start whose callers have all given up, once its last pause is long past.
func (d *decider) endSlowStartIfIdle(now clock.Nanos) {
	isIdle := len(d.open) == 0 && len(d.unsent) == 0
	if d.slowStart != nil && isIdle && now > d.pausedUntil+d.patience() {
		d.slowStart = nil
	}
}

// endSlowStartInOutage ends the slow start if the cluster is unreachable for another reason than overload, so that all callers
// learn of the outage at once.
func (d *decider) endSlowStartInOutage() {
	if d.slowStart != nil && d.edge.unreachable.Load() && !errors.Is(d.edge.knownError(), ErrOverloaded) {
		d.slowStart = nil
	}
}

func (s *slowStart) window() int { return initialWindow + s.accepted/windowGrowthDivisor }

// batchCapacity returns the maximum size of a new batch, in decisions.
func (d *decider) batchCapacity() int {
	if d.slowStart == nil {
		return maxBatchDecisions
	}
	return min(max(initialWindow, d.slowStart.window()/batchesPerWindow), maxBatchDecisions)
}

// fitsWindow reports whether the congestion window lets b be sent. A batch that is larger than the window is sent alone.
func (d *decider) fitsWindow(b *itemBatch) bool {
	if d.slowStart == nil {
		return true
	}
	unanswered := 0
	for _, other := range d.open {
		if other.awaitsFirstResponse() {
			unanswered += other.decisions
		}
	}
	return unanswered == 0 || unanswered+b.decisions <= d.slowStart.window()
}

// nextUnsent returns the unsent batch that is queued on a stream, or else the batch to queue next. d.unsent must not be empty.
// A slow start prefers the second newest batch, which is certainly full. In a lasting overload, the callers of the oldest would
// give up before their results arrive.
func (d *decider) nextUnsent() *itemBatch {
	if i := slices.IndexFunc(d.unsent, func(b *itemBatch) bool { return b.stream != nil }); i >= 0 {
		return d.unsent[i]
	}
	if d.slowStart == nil {
		return d.unsent[0]
	}
	return d.unsent[max(0, len(d.unsent)-2)]
}

// backlogPatience returns the longest time for which the callers of b wait while a pause or the window holds b back. That is
// normally Config.UnavailableAfter plus Config.AttemptTimeout. Once the overload has lasted that long, the callers of a batch
// that was never sent wait only for Config.AttemptTimeout, so that they do not pile up. Close still waits for the full time,
// because the tokens that it reports would otherwise be lost.
func (d *decider) backlogPatience(b *itemBatch) clock.Nanos {
	isLasting := d.slowStart != nil && d.pausedUntil-d.slowStart.since > d.patience()
	if isLasting && b.header == nil && d.edge.stopErr.Load() == nil {
		return clock.Nanos(d.edge.cfg.AttemptTimeout)
	}
	return d.patience()
}
