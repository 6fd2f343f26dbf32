package edge

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// An item is one strict check of a decider. Its caller sets the first group of fields, and
// must not change them after decider.submit. decider.mu guards the others.
type item struct {
	charge tkcoordv1.ChargeRequest
	// streak is shared by the items of one policy.
	streak *failureStreak
	// outlivesCaller keeps the item in its batch after a failed wait, until decider.retain.
	outlivesCaller bool
	// wantsReceipt is true if the first wait for the item must set receipt.
	wantsReceipt bool
	// trace is the caller's encoded span, or nil.
	trace []byte

	// waiting is true while a caller waits. It has waited since the time since, on the edge's clock, and
	// canceled is the Done channel of its context.
	waiting  bool
	since    clock.Nanos
	canceled <-chan struct{}
	// deadline is the deadline of that context on the edge's clock, or never.
	deadline clock.Nanos
	// done receives one value for each wait, after result and err have been set for the caller.
	done   chan struct{}
	result *tkcoordv1.BatchResult
	err    error
	// receipt is set together with the first result or error, if the item may have to be undone. It then belongs to the caller.
	receipt *receipt
	// lateResult is a result that arrived while no caller was waiting.
	lateResult *tkcoordv1.BatchResult

	batch    *itemBatch
	position int
	// finished is true once the item will not be sent again.
	finished bool
	// inFlight is true while the current attempt of its batch has sent the item, and has no result for it.
	inFlight bool
	// maybeExecuted is true if the cluster may have executed an earlier attempt.
	maybeExecuted bool
	// firstSentAt is when the item was first sent, on the edge's clock, or 0 if it never was.
	firstSentAt clock.Nanos
	// moves counts how often the item was moved to a new batch.
	moves int
}

// maxRetryAge is how long after its first attempt an item is retried without a caller, or is moved to a
// new batch although the cluster may have executed it. It is far below the 10 minutes after which the
// cluster forgets an idle sequence.
const maxRetryAge = clock.Nanos(30 * time.Second)

// encodeSpan returns the value of BatchItem.trace for a caller with the context ctx.
func encodeSpan(ctx context.Context) []byte {
	c := trace.SpanContextFromContext(ctx)
	if !c.IsValid() {
		return nil
	}
	id, span := c.TraceID(), c.SpanID()
	return append(append(append(make([]byte, 0, len(id)+len(span)+1), id[:]...), span[:]...), byte(c.TraceFlags()))
}

// size returns the number of decisions that the item asks for, and the length of its names in bytes.
func (it *item) size() (decisions, bytes int) {
	for _, p := range it.charge.Parts {
		bytes += len(p.Policy) + len(p.Key) + len(p.Plan)
	}
	return len(it.charge.Parts), bytes
}

func (it *item) startWaiting(ctx context.Context, now clock.Nanos) {
	it.waiting, it.since, it.canceled = true, now, ctx.Done()
	it.deadline = never
	if deadline, ok := ctx.Deadline(); ok {
		it.deadline = now + clock.Nanos(min(time.Until(deadline), maxDuration))
	}
}

// maxRecallWait is how long the cluster may need to recall reports and then credits, with a margin.
const maxRecallWait = clock.Nanos(2*escrow.RecallTimeout+250) * clock.NanosPerMilli

// recallWait returns how long the cluster may hold the item for a recall. It leaves a fifth of the time
// for which the caller still waits, so that a denial arrives before the caller gives up.
func (it *item) recallWait(patience, now clock.Nanos) clock.Nanos {
	return max(0, min((min(it.deadline, it.since+patience)-now)/5*4, maxRecallWait))
}

// isCanceled reports whether the context of a waiting caller has ended. The caller may not have noticed
// yet.
func (it *item) isCanceled() bool {
	select {
	case <-it.canceled:
		return it.waiting
	default:
		return false
	}
}

// wake ends the wait of the item's caller, if there is one.
func (it *item) wake(result *tkcoordv1.BatchResult, err error) {
	if it.waiting {
		if it.wantsReceipt && it.mayNeedUndo(result) {
			it.receipt = it.issueReceipt(result)
		}
		it.waiting, it.wantsReceipt, it.result, it.err = false, false, result, err
		it.done <- struct{}{}
	}
}

// mayNeedUndo reports whether the item's caller may have to undo it after the given result, which is nil for an error. Even a denial
// can follow a charge, if a region has lost the root's response and is now cut off.
func (it *item) mayNeedUndo(result *tkcoordv1.BatchResult) bool {
	if result.GetResponse().GetDecision().GetAllowed() {
		return it.charge.Undoable
	}
	return it.mayHaveEffect() && it.batch.header != nil
}

// issueReceipt returns the receipt of an item that was sent, and holds its batch open.
func (it *item) issueReceipt(result *tkcoordv1.BatchResult) *receipt {
	b, d := it.batch, result.GetResponse().GetDecision()
	b.hold()
	return &receipt{batch: b, Receipt: nodeclient.Receipt{
		Undo:   &tkcoordv1.UndoRequest{Charge: &it.charge, Batch: b.header, Position: uint32(it.position)},
		SentAt: b.numberedAt, IsAdmitted: d.GetAllowed() && !d.GetShadow(),
	}}
}

// finish gives the item its final result or error.
func (it *item) finish(result *tkcoordv1.BatchResult, err error) {
	if !it.waiting && !it.finished {
		it.lateResult = result
	}
	it.finished = true
	it.wake(result, err)
}

// mayHaveEffect reports whether the cluster may have executed the item, or may still execute its current attempt.
func (it *item) mayHaveEffect() bool { return it.maybeExecuted || it.inFlight }

// giveUp fails the item's caller with err, if there is one. The item is sent again only if it outlives
// its caller and the cluster may have executed it.
func (it *item) giveUp(err error) {
	if !it.outlivesCaller || !it.mayHaveEffect() {
		it.finished = true
	}
	it.wake(nil, err)
}

// An itemBatch is a list of items that are sent together. Each attempt sends the items that are not
// finished, and ends when all of them have a result or the stream ends.
type itemBatch struct {
	// items is indexed by position. An element is nil if its item has moved to another batch.
	items []*item
	// decisions and bytes are the sums of item.size.
	decisions, bytes int
	// capacity is the maximum size of the batch, in decisions.
	capacity int
	// waitingSince is a lower bound of item.since over the waiting items, or never.
	waitingSince clock.Nanos
	// header is nil until the batch is first sent, and is never modified. sequence and numberedAt are set together with it.
	header     *tkcoordv1.BatchHeader
	sequence   *sequence
	numberedAt time.Time
	// receipts is the number of the receipts in use that name the batch.
	receipts int

	// stream carries the current attempt, and is nil if there is none.
	stream *decideStream
	// attemptedAt is when the latest attempt began, and retryAt is the earliest time for the next one,
	// both on the edge's clock.
	attemptedAt, retryAt clock.Nanos
	// clusterID is the cluster to which the current attempt is addressed, or "" for any.
	clusterID string
	// inFlight is the number of items for which item.inFlight is true.
	inFlight int
	// answered is true if the current attempt has had a response.
	answered bool
	// interrupted is true if an attempt has ended because a stream that worked was closed.
	interrupted bool
}

func (b *itemBatch) add(it *item) {
	decisions, bytes := it.size()
	it.position = len(b.items)
	b.items, b.decisions, b.bytes = append(b.items, it), b.decisions+decisions, b.bytes+bytes
	it.batch, b.waitingSince = b, min(b.waitingSince, it.since)
}

func (b *itemBatch) isFull() bool {
	return b.decisions >= b.capacity || b.bytes >= maxBatchBytes
}

// pending iterates over the items that are not finished.
func (b *itemBatch) pending(yield func(*item) bool) {
	for _, it := range b.items {
		if it != nil && !it.finished && !yield(it) {
			return
		}
	}
}

// awaitsFirstResponse reports whether the batch has an attempt to which the node has not responded yet.
func (b *itemBatch) awaitsFirstResponse() bool { return b.stream != nil && !b.answered }

// needsAttempt reports whether the batch has unfinished items, but no attempt.
func (b *itemBatch) needsAttempt() bool { return b.stream == nil && !b.isDone() }

// isDone reports whether the batch has no attempt and needs none.
func (b *itemBatch) isDone() bool {
	if b.stream != nil {
		return false
	}
	for range b.pending {
		return false
	}
	return true
}

// hasWaiters reports whether a caller waits for any item.
func (b *itemBatch) hasWaiters() bool {
	for it := range b.pending {
		if it.waiting {
			return true
		}
	}
	return false
}

// giveUpWaitingSince fails the callers that have waited since the time at, or longer, with err.
func (b *itemBatch) giveUpWaitingSince(at clock.Nanos, err error) {
	b.waitingSince = never
	for it := range b.pending {
		if it.waiting && it.since <= at {
			it.giveUp(err)
		} else if it.waiting {
			b.waitingSince = min(b.waitingSince, it.since)
		}
	}
}

// takeItems returns the items for the current attempt, and marks them as in flight. It leaves out the
// items whose callers have just left, so that they are not charged.
func (b *itemBatch) takeItems(patience, now clock.Nanos) []*tkcoordv1.BatchItem {
	all := make([]*tkcoordv1.BatchItem, 0, len(b.items))
	slab := make([]tkcoordv1.BatchItem, len(b.items)) // One allocation serves all messages.
	for position, it := range b.items {
		if it != nil && it.isCanceled() {
			it.giveUp(context.Canceled) // decider.wait returns the context's own error instead.
		}
		if it == nil || it.finished {
			continue
		}
		w := &slab[position]
		w.Position, w.Trace, w.Charge = uint32(position), it.trace, &it.charge
		w.WaitMs = uint32(it.recallWait(patience, now) / clock.NanosPerMilli)
		if it.deadline != never && !it.maybeExecuted { // The result of an earlier attempt is needed in any case.
			w.TimeLeftMs = uint32(min(max(0, it.deadline-now), maxRetryAge)/clock.NanosPerMilli + 1)
		}
		all, it.inFlight = append(all, w), true
		if it.firstSentAt == 0 {
			it.firstSentAt = now
		}
	}
	b.inFlight = len(all)
	return all
}
