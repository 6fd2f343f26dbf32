package edge

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// A decider sends an edge's strict checks, its items, to the cluster in batches on one
// stream. It retries an item until the item has a result or its caller has given up. The cluster
// recognizes a retry by the number of its batch and its position there; see BatchHeader in
// decide.proto. A decider is safe for concurrent use.
//
// A batch collects items until it is first sent. That happens at once unless an earlier batch still
// waits for its first response, so batches grow with the load and a lone caller never waits.
type decider struct {
	edge  *Edge
	nodes decideNodes
	// goroutines tracks the goroutines of all streams.
	goroutines sync.WaitGroup

	// mu guards the remaining fields, and all batches, items and streams. No goroutine blocks while it
	// holds mu.
	mu sync.Mutex
	// sequences has the sequences that new batches may use.
	sequences []*sequence
	// lastNumber is the number of the most recent batch. All sequences share it, so that a number identifies a batch.
	lastNumber uint64
	// unsent has the batches without a number, oldest first. Only one can have an attempt; see nextUnsent.
	unsent []*itemBatch
	// open has the batches that have a number and may still be sent, in ascending order.
	open []*itemBatch
	// stream is the stream for new attempts, or nil.
	stream *decideStream
	// lastSentAt is when the most recent batch got its number, on the edge's clock.
	lastSentAt clock.Nanos
	// woken is the number of callers that the most recent response woke.
	woken int

	// pausedUntil is the time, on the edge's clock, before which nothing is sent because the cluster is
	// overloaded. pauseErr is the error that started the pause, and overloads counts the pauses since
	// the cluster last accepted a batch.
	pausedUntil clock.Nanos
	pauseErr    error
	overloads   int
	// slowStart is nil unless the decider is working off the backlog of a pause.
	slowStart *slowStart

	// timer calls schedule at timerAt, on the edge's clock. timerAt is never if it is stopped.
	timer   *time.Timer
	timerAt clock.Nanos
	closed  bool
}

const (
	// A batch is full when it has maxBatchDecisions decisions or maxBatchBytes bytes of names. A slow start lowers the first bound.
	maxBatchDecisions = 512
	maxBatchBytes     = 128 << 10
	// No further batch is sent while the open batches number maxOpenBatches or have maxOpenDecisions
	// decisions. Both are below the bounds of the cluster.
	maxOpenBatches   = 1000
	maxOpenDecisions = 16_000
	// maxBatchDelay is how long after the previous batch a batch is sent even if the previous one has
	// no response yet. It keeps a distant cluster from costing a caller two round trips.
	maxBatchDelay = clock.Nanos(5 * time.Millisecond)
	// Once more than fewOpenBatches are open, each of them adds openBatchDelay to the time between two
	// batches. Slow items then share their batches instead of reaching maxOpenBatches: at a round trip
	// of 150 ms to a region's parent, at most about 120 batches are open, 1.2 ms apart.
	fewOpenBatches = 16
	openBatchDelay = clock.Nanos(10 * time.Microsecond)
)

func newDecider(e *Edge, nodes decideNodes) *decider {
	return &decider{edge: e, nodes: nodes, timerAt: never}
}

// submit queues an item for a caller that then calls wait with the same context.
func (d *decider) submit(ctx context.Context, it *item) {
	it.done, it.trace = make(chan struct{}, 1), encodeSpan(ctx)
	now := d.edge.now()
	d.mu.Lock()
	defer d.mu.Unlock()
	it.startWaiting(ctx, now)
	d.endSlowStartIfIdle(now)
	if d.closed {
		it.finish(nil, ErrClosed)
	} else if d.enqueue(it) {
		d.schedule(now)
	}
}

// enqueue adds an item to the newest unsent batch. It reports whether that may change what is due.
func (d *decider) enqueue(it *item) (reschedule bool) {
	if len(d.unsent) == 0 || d.unsent[len(d.unsent)-1].isFull() {
		d.unsent = append(d.unsent, &itemBatch{capacity: d.batchCapacity(), waitingSince: never})
	}
	b := d.unsent[len(d.unsent)-1]
	reschedule = it.since < b.waitingSince
	b.add(it)
	return reschedule || b.isFull()
}

// wait returns the result of an item, after submit or resume. The error wraps ErrUnavailable only if
// a region is cut off, backlogPatience has passed, or the edge's own timeouts have expired: the item has been failing for
// Config.UnavailableAfter, including the failures of earlier items in its streak, or the exchange loop has
// found the cluster to be unreachable. If ctx ends first, the error is that of ctx, and the edge goes
// on to find out whether the cluster is unreachable, for the sake of later callers.
func (d *decider) wait(ctx context.Context, it *item) (*tkcoordv1.BatchResult, error) {
	select {
	case <-it.done:
	case <-ctx.Done():
		d.mu.Lock()
		it.giveUp(ctx.Err())
		d.mu.Unlock()
		<-it.done
	}
	if it.err == nil {
		return it.result, nil
	}
	mayBeOutage := errors.Is(it.err, ErrUnavailable) && !errors.Is(it.err, errParentUnreachable)
	if (ctx.Err() != nil || mayBeOutage) && !d.isBackingOff() {
		d.edge.probeCluster()
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return nil, it.err
}

// isBackingOff reports whether the decider is in a pause or a slow start.
func (d *decider) isBackingOff() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.edge.now() < d.pausedUntil || d.slowStart != nil
}

// retain follows a failed wait for an item with item.outlivesCaller. If wanted is true and the cluster
// may have executed the item, the decider goes on retrying it for up to maxRetryAge, and retain returns
// true. Otherwise the item is dropped.
func (d *decider) retain(it *item, wanted bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if wanted && (it.mayHaveEffect() || it.lateResult != nil) {
		return true
	}
	it.finished = true
	return false
}

// resume lets a caller wait again for a retained item. It returns false if the item has failed for good.
func (d *decider) resume(ctx context.Context, it *item) bool {
	now := d.edge.now()
	d.mu.Lock()
	defer d.mu.Unlock()
	if it.finished && it.lateResult == nil {
		return false
	}
	it.startWaiting(ctx, now)
	if it.finished {
		it.wake(it.lateResult, nil)
		return true
	}
	it.batch.retryAt, it.batch.waitingSince = now, min(it.batch.waitingSince, now)
	d.schedule(now)
	return true
}

// schedule does everything that is due at now, and sets the timer for the rest. d.mu must be held, as
// for all methods below.
func (d *decider) schedule(now clock.Nanos) {
	if d.closed {
		return
	}
	d.endSlowStartInOutage()
	next := never
	for _, list := range [...][]*itemBatch{d.open, d.unsent} {
		for _, b := range list {
			next = min(next, d.enforceTimeouts(b, now))
		}
	}
	// A batch that leaves d.open is acknowledged by the next new batch of its sequence, unless it is held.
	d.open, d.unsent = slices.DeleteFunc(d.open, (*itemBatch).isDone), slices.DeleteFunc(d.unsent, (*itemBatch).isDone)
	d.setTimer(min(next, d.startAttempts(now)), now)
}

// enforceTimeouts ends the attempt of b if it has timed out, and fails the callers that cannot get a
// result in time; see patience and backlogPatience. It returns when to look at b again.
func (d *decider) enforceTimeouts(b *itemBatch, now clock.Nanos) clock.Nanos {
	if b.stream != nil && now >= d.attemptDeadline(b) {
		d.endStream(b.stream, errStreamTimeout, now)
	}
	earliestResult, patience, err := now, d.patience(), errWaitTimeout
	if isThrottled := now < d.pausedUntil || d.slowStart != nil; isThrottled && b.stream == nil {
		earliestResult, patience, err = max(now, d.pausedUntil), d.backlogPatience(b), d.pauseErr
	}
	if b.waitingSince <= earliestResult-patience {
		b.giveUpWaitingSince(earliestResult-patience, err)
	}
	if b.waitingSince == never {
		return never
	}
	return b.waitingSince + patience
}

// nextBatchAt returns the earliest time at which the unsent batch b may be sent.
func (d *decider) nextBatchAt(b *itemBatch) clock.Nanos {
	var delay clock.Nanos
	if len(d.open) > fewOpenBatches {
		delay = clock.Nanos(len(d.open)) * openBatchDelay
	}
	decisions := 0
	for _, earlier := range d.open {
		decisions += earlier.decisions
		if earlier.awaitsFirstResponse() && !b.isFull() {
			delay = max(delay, maxBatchDelay)
		}
	}
	if len(d.open) >= maxOpenBatches || decisions >= maxOpenDecisions {
		return never
	}
	return d.lastSentAt + delay
}

// startAttempts starts the attempts that are due at now, retries first. It returns when the next attempt is due or times out.
func (d *decider) startAttempts(now clock.Nanos) clock.Nanos {
	next, isWindowFull := never, false
	attemptAt := func(b *itemBatch, at clock.Nanos) {
		if b.stream == nil {
			if due := max(at, d.pausedUntil); due > now {
				next = min(next, due)
				return
			}
			// Smaller batches must not overtake a batch that does not fit, or it would starve.
			isWindowFull = isWindowFull || !d.fitsWindow(b)
			if isWindowFull {
				return // The next response or timeout makes room.
			}
			b.attemptedAt, b.answered = now, false
			d.currentStream().enqueue(b)
		}
		next = min(next, d.attemptDeadline(b))
	}
	for _, b := range d.open {
		attemptAt(b, b.retryAt)
	}
	if len(d.unsent) > 0 {
		b := d.nextUnsent()
		attemptAt(b, max(b.retryAt, d.nextBatchAt(b)))
	}
	return next
}

// attemptDeadline returns when the current attempt of b times out. Once the node has sent its first
// response, the remaining items may be waiting for a recall, which is no failure of the node.
func (d *decider) attemptDeadline(b *itemBatch) clock.Nanos {
	deadline := b.attemptedAt + clock.Nanos(d.edge.cfg.AttemptTimeout)
	if b.answered {
		deadline += maxRecallWait
	}
	return deadline
}

// patience returns the longest time for which a caller waits for its item.
func (d *decider) patience() clock.Nanos {
	return clock.Nanos(d.edge.cfg.UnavailableAfter + d.edge.cfg.AttemptTimeout)
}

// setTimer makes sure that schedule runs again at the time at, or earlier.
func (d *decider) setTimer(at, now clock.Nanos) {
	if at >= d.timerAt {
		return
	}
	d.timerAt = at
	if d.timer != nil {
		d.timer.Reset(time.Duration(at - now))
		return
	}
	d.timer = time.AfterFunc(time.Duration(at-now), func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.timerAt = never
		d.schedule(d.edge.now())
	})
}

// close fails all items with ErrClosed, and waits for the goroutines of the streams. It locks d.mu itself.
func (d *decider) close() {
	d.mu.Lock()
	d.closed = true
	if d.timer != nil {
		d.timer.Stop()
	}
	if d.stream != nil {
		d.stream.stop()
	}
	for _, b := range slices.Concat(d.open, d.unsent) {
		if b.stream != nil {
			b.stream.stop()
		}
		for it := range b.pending {
			it.finish(nil, ErrClosed)
		}
	}
	d.mu.Unlock()
	d.goroutines.Wait()
}
