package edge

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A failure is the error of an attempt, or of some of its items, with its classification.
type failure struct {
	// cause is the error of the node or the stream, and err is the error for callers.
	cause, err error
	// why is the reason that a node has attached, or "".
	why string
	// retryable is true if the items should be sent again.
	retryable bool
}

func newFailure(cause error) *failure {
	f := &failure{cause: cause, why: reason.Of(cause)}
	if other, ok := asOtherCluster(cause); ok {
		cause = other
	}
	f.err, f.retryable = classifyError(cause)
	return f
}

// decodeFailure returns the failure for an encoded google.rpc.Status.
func decodeFailure(encoded []byte) *failure {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil || s.Code == 0 {
		return newFailure(fmt.Errorf("%w: it has an invalid status", escrow.ErrUnexpectedResponse))
	}
	return newFailure(status.ErrorProto(&s))
}

// blamesNode reports whether another node may do better.
func (f *failure) blamesNode() bool { return f.retryable && f.why != reason.Reconnect }

// applyResponse applies a response that has arrived on s. It returns an error, which ends the stream,
// if the response does not belong to an attempt on s or comes from another cluster.
func (d *decider) applyResponse(s *decideStream, res *tkcoordv1.DecideResponse) error {
	now := d.edge.now()
	d.mu.Lock()
	defer d.mu.Unlock()
	if s.stopped {
		return context.Canceled
	}
	b, err := d.findAttempt(s, res)
	if err != nil {
		return err
	}
	first, sentItems := !b.answered, b.inFlight
	s.answered, b.answered, d.woken = true, true, d.woken+len(res.Results)
	var f *failure
	if len(res.Status) > 0 {
		f = decodeFailure(res.Status)
		d.failAttempt(b, f, now)
	} else {
		f = d.applyResults(b, res.Results, now)
	}
	if f != nil && f.blamesNode() {
		d.nodes.recordFailure(s.address, f.cause)
	}
	// Only the first response speaks for this cluster. Later ones may come from a region's parent, whose
	// overload must not delay the other policies.
	if first && f != nil && isBackpressure(f.why) {
		d.pause(f, now)
	} else if first {
		d.overloads = 0
	}
	if first && f == nil {
		d.growWindow(b, sentItems)
	} else if first && f.blamesNode() {
		d.shrinkWindow()
	}
	d.schedule(now)
	return nil
}

// findAttempt returns the batch to which a valid response belongs.
func (d *decider) findAttempt(s *decideStream, res *tkcoordv1.DecideResponse) (*itemBatch, error) {
	i, ok := slices.BinarySearchFunc(d.open, res.Number, func(b *itemBatch, n uint64) int { return cmp.Compare(b.header.Number, n) })
	isInFlight := ok && d.open[i].stream == s && d.open[i].inFlight != 0
	if !isInFlight || d.open[i].header.Nonce != res.Nonce {
		return nil, fmt.Errorf("%w: batch %d is not in flight", escrow.ErrUnexpectedResponse, res.Number)
	}
	b := d.open[i]
	isOtherCluster := b.clusterID != "" && res.ClusterId != b.clusterID
	for _, r := range res.Results {
		switch {
		case int(r.Position) >= len(b.items), r.Response.GetDecision() == nil && len(r.Status) == 0:
			return nil, fmt.Errorf("%w: batch %d has no result at position %d", escrow.ErrUnexpectedResponse, res.Number, r.Position)
		case r.Response != nil && isOtherCluster:
			return nil, &otherClusterError{res.ClusterId}
		}
	}
	return b, nil
}

// applyResults applies some of the results of the current attempt of b, and ends the attempt if they
// are the last ones. It returns the last retryable failure among them, or nil.
func (d *decider) applyResults(b *itemBatch, results []*tkcoordv1.BatchResult, now clock.Nanos) (retryable *failure) {
	var f *failure
	var decoded []byte // the status from which f was decoded, which many items may share
	for _, r := range results {
		it := b.items[r.Position]
		if it == nil || !it.inFlight {
			continue // The result is a duplicate.
		}
		if len(r.Status) == 0 {
			it.inFlight, b.inFlight = false, b.inFlight-1
			it.streak.reset()
			it.finish(r, nil)
			continue
		}
		if !bytes.Equal(r.Status, decoded) {
			f, decoded = decodeFailure(r.Status), r.Status
		}
		// If the caller has more time than the attempt, it is the attempt that has run out of time, for example in an election.
		isCallersDeadline := it.deadline <= b.attemptedAt+clock.Nanos(d.edge.cfg.AttemptTimeout)
		if f.why == reason.DeadlineTooShort && isCallersDeadline && !it.maybeExecuted {
			d.failItem(b, int(r.Position), &failure{err: fmt.Errorf("%w: %w", ErrDeadlineTooSoon, f.cause)}, now)
			continue
		}
		d.failItem(b, int(r.Position), f, now)
		if f.retryable {
			retryable = f
		}
	}
	if retryable != nil {
		d.delayRetry(b, retryable, now)
	}
	if b.inFlight == 0 {
		d.endAttempt(b)
	}
	return retryable
}

// failAttempt ends the current attempt of b, whose remaining items have all failed with f.
func (d *decider) failAttempt(b *itemBatch, f *failure, now clock.Nanos) {
	sent := b.inFlight > 0
	for position, it := range b.items {
		if it == nil {
			continue
		}
		if isUnsent := !sent && !it.finished; it.inFlight || isUnsent {
			d.failItem(b, position, f, now)
		}
	}
	d.delayRetry(b, f, now)
	d.endAttempt(b)
}

// delayRetry postpones the next attempt of b after the failure f. Meanwhile the exchange loop looks for
// the leader, and finds out whether the cluster is unreachable or has been replaced.
func (d *decider) delayRetry(b *itemBatch, f *failure, now clock.Nanos) {
	if f.blamesNode() && !isBackpressure(f.why) {
		d.edge.probeCluster()
	}
	jitter := maxRetryJitter
	if !b.hasWaiters() {
		jitter = maxBackoff
	}
	b.retryAt = max(b.retryAt, now+clock.Nanos(retryDelay(f.cause, jitter)))
}

// failItem handles the failure of the current attempt for the item at a position of b.
func (d *decider) failItem(b *itemBatch, position int, f *failure, now clock.Nanos) {
	it := b.items[position]
	b.withdraw(it, f.retryable && reason.IsOutcomeUnknown(f.why))
	isHeaderRefused := f.why == reason.SequenceEpoch || f.why == reason.BatchReused
	isTooOld := now-it.firstSentAt >= maxRetryAge
	mayBeCounted := it.outlivesCaller && it.maybeExecuted
	switch {
	case b.header != nil && isHeaderRefused:
		d.updateSequence(b, f)
		d.moveItem(b, position, f, now)
	case f.why == reason.ParentUnreachable && mayBeCounted && !isTooOld:
		// The root may have counted the check before the partition, and would count a new item again.
		it.streak.reset()
		it.giveUp(f.err)
		b.retryAt = max(b.retryAt, now+clock.Nanos(retryDelay(f.cause, maxBackoff)))
	case !f.retryable:
		it.streak.reset()
		it.finish(nil, f.err)
	default:
		failingSince := min(it.since, it.streak.extend(b.attemptedAt, now))
		if !it.waiting && isTooOld {
			it.finish(nil, f.err)
		} else if d.edge.unreachable.Load() || now-failingSince >= clock.Nanos(d.edge.cfg.UnavailableAfter) {
			it.giveUp(f.err)
		}
	}
}

// withdraw records that the current attempt of b brings no decision for an item, if it has sent the item.
func (b *itemBatch) withdraw(it *item, maybeExecuted bool) {
	if it.inFlight {
		it.inFlight, b.inFlight = false, b.inFlight-1
		it.maybeExecuted = it.maybeExecuted || maybeExecuted
	}
}

// maxMoves bounds how often an item moves to a new batch. It needs one move for each cluster on its way
// that has no record of the sequence.
const maxMoves = 8

// moveItem moves an item from a batch that the cluster has refused for good to a new batch, where it is
// a new item to the cluster.
//
// That cannot charge the item twice. If an earlier attempt had been executed less than maxRetryAge ago,
// the cluster would still have the record of the sequence, unless a recovery has dropped the charge too.
func (d *decider) moveItem(b *itemBatch, position int, f *failure, now clock.Nanos) {
	it := b.items[position]
	b.items[position] = nil
	it.moves++
	switch {
	case it.finished:
	case !it.waiting || it.moves > maxMoves, it.maybeExecuted && now-it.firstSentAt >= maxRetryAge:
		it.finish(nil, fmt.Errorf("%w: %w", ErrUnavailable, f.cause))
	default:
		d.enqueue(it)
	}
}

// pause stops all attempts for the time that the overloaded cluster has asked for, plus a random time
// that grows for as long as the cluster sheds every batch.
func (d *decider) pause(f *failure, now clock.Nanos) {
	if now < d.pausedUntil { // The batch was sent before the current pause.
		d.pausedUntil = max(d.pausedUntil, now+clock.Nanos(retryHint(f.cause)))
		return
	}
	d.pausedUntil, d.pauseErr = now+clock.Nanos(retryDelay(f.cause, backoffLimit(d.overloads))), f.err
	d.overloads++
	d.slowStart = cmp.Or(d.slowStart, &slowStart{since: now})
	d.shrinkWindow()
}

// endStream stops s, which has failed with err, and ends its attempts.
func (d *decider) endStream(s *decideStream, err error, now clock.Nanos) {
	if s.stopped {
		return
	}
	s.stop()
	if d.stream == s {
		d.stream = nil
	}
	f := newFailure(err)
	if isBackpressure(f.why) {
		d.pause(f, now)
	} else if f.blamesNode() {
		d.nodes.recordFailure(s.address, err)
		d.shrinkWindow()
	}
	// A stream that has worked also ends if its node shuts down or its credentials have been replaced.
	// Callers must not notice that, so each batch gets one retry that does not count as a failure.
	interrupted := s.answered && status.Code(err) != codes.DeadlineExceeded && !errors.Is(err, escrow.ErrUnexpectedResponse)
	for _, b := range slices.Concat(d.open, d.unsent) {
		switch {
		case b.stream != s:
		case interrupted && !b.interrupted:
			b.interrupted = true
			for _, it := range b.items {
				if it != nil {
					b.withdraw(it, true)
				}
			}
			d.endAttempt(b)
		default:
			d.failAttempt(b, f, now)
		}
	}
}
