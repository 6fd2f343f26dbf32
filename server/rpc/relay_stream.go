package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/gather"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// A pendingCall is a relayed call that is waiting for the other node's reply.
type pendingCall struct {
	call *tkcoordv1.Call
	// caller is nil for this node's own calls.
	caller *Caller
	// isSingle is true if the call may wait for those of other callers.
	isSingle bool
	// deadline is when the caller stops waiting.
	deadline time.Time
	// claimed is set by whichever comes first: the stream, to send the call, or the caller, to
	// withdraw it. A withdrawn call is never sent.
	claimed atomic.Bool
	// done receives the result. It is buffered, so delivering the result never blocks.
	done chan relayResult
}

// A relayResult is the reply to a relayed call, or the error that prevented a reply.
type relayResult struct {
	reply *tkcoordv1.Reply
	err   error
}

// These constants bound a relayStream.
const (
	// maxBatchesInFlight is how many batches may await their replies at once. With only one, a call
	// that just misses a batch would wait for two log entries. With many, the batches would be
	// small.
	maxBatchesInFlight = 2
	// A batch is complete once it has maxBatchCalls calls, maxBatchKeys keys or maxBatchBytes bytes. Its last call may
	// take it beyond the last two. The batch then still fits into MaxMessage, allowing for 250
	// bytes of overhead per call.
	maxBatchCalls = 1024
	maxBatchKeys  = 4096
	maxBatchBytes = 256 << 10
	// maxForwardedBytes bounds the encoded request of a forwarded call. It is twice the maximum
	// size of a log entry.
	maxForwardedBytes = MaxMessage / 2
	// maxRepliesBytes bounds the response to a batch. It is large because short requests can have
	// much longer responses.
	maxRepliesBytes = 64 << 20
)

// A relayStream is the client side of one Relay.Run stream to another node. It sends queued calls
// in batches and delivers the replies. Once it has ended, the relay opens a new stream for the next
// call. The queue has no bound of its own, because the gate bounds the calls that can reach it.
type relayStream struct {
	priority admission.Priority
	// maxGather is the longest time after a reply for which the next batch waits for the callers of single calls.
	maxGather time.Duration
	// queued is signaled when the queue may have become non-empty.
	queued chan struct{}
	// overflowed is true if the last batch left calls in the queue.
	overflowed atomic.Bool
	// slots is a semaphore that holds one token for each batch in flight.
	slots chan struct{}

	mu    sync.Mutex // guards the fields below
	queue []*pendingCall
	// isUrgent is true if the queue must not wait for the callers that singles expects.
	isUrgent bool
	singles  gather.Forecast
	// inFlight maps batch IDs to the batches that may have been sent and have no reply yet.
	inFlight map[uint64]sentBatch
	// ended is true once failPending has run. No call can be queued after that.
	ended bool
}

// A sentBatch is a batch that awaits its replies.
type sentBatch struct {
	calls  []*pendingCall
	sentAt time.Time
}

func newRelayStream(p admission.Priority, maxGather time.Duration) *relayStream {
	return &relayStream{
		priority:  p,
		maxGather: maxGather,
		queued:    make(chan struct{}, 1),
		slots:     make(chan struct{}, maxBatchesInFlight),
		inFlight:  make(map[uint64]sentBatch),
		singles:   gather.Forecast{MinCallers: transport.MinGatheredCallers / 2}, // A follower has only a part of the callers.
	}
}

// enqueue queues a call for the next batch. It returns false if the stream has ended.
func (s *relayStream) enqueue(w *pendingCall) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return false
	}
	if len(s.queue) == cap(s.queue) {
		// Without this, withdrawn calls would pile up while the other node does not reply.
		s.queue = slices.DeleteFunc(s.queue, func(w *pendingCall) bool { return w.claimed.Load() })
		s.queue = slices.Grow(s.queue, len(s.queue))
	}
	s.queue = append(s.queue, w)
	if w.isSingle {
		s.singles.Arrive()
	} else {
		s.isUrgent = true
	}
	if len(s.queue) > 1 && !s.gatherDeadline().IsZero() {
		return true // The first call has woken the sender, which now has a timer.
	}
	select {
	case s.queued <- struct{}{}:
	default:
	}
	return true
}

// gatherDeadline returns the time until which the queued calls wait for further ones, or the zero time. s.mu must be held.
func (s *relayStream) gatherDeadline() time.Time {
	if s.isUrgent {
		return time.Time{}
	}
	return s.singles.Deadline(len(s.queue))
}

// run opens the gRPC stream and uses it until the stream or ctx ends. It returns nil if the other
// node closed the stream gracefully, which guarantees that calls without a reply were not executed.
func (s *relayStream) run(ctx context.Context, client tkcoordv1.RelayClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := client.Run(ctx, grpc.MaxCallRecvMsgSize(maxRepliesBytes))
	if err != nil {
		return err
	}
	var sending sync.WaitGroup
	sending.Go(func() {
		s.sendBatches(ctx, stream)
		cancel() // Make receiveReplies return.
	})
	err = s.receiveReplies(stream)
	cancel()
	sending.Wait()
	return err
}

// sendBatches sends batches until ctx ends or a send fails.
func (s *relayStream) sendBatches(ctx context.Context, stream tkcoordv1.Relay_RunClient) {
	for id := uint64(1); ; id++ {
		select {
		case <-ctx.Done():
			return
		case s.slots <- struct{}{}:
		}
		batch := s.nextBatch(ctx)
		if len(batch) == 0 {
			return
		}
		s.mu.Lock()
		s.inFlight[id] = sentBatch{batch, time.Now()}
		s.mu.Unlock()
		req := batchRequest(id, batch)
		req.HighPriority = s.priority == admission.High
		if stream.Send(req) != nil {
			return // receiveReplies reports the error.
		}
	}
}

// nextBatch waits for at least one call, and returns as many queued calls as fit into a batch. It
// returns nil if ctx ends first.
func (s *relayStream) nextBatch(ctx context.Context) []*pendingCall {
	for {
		batch, rest := s.takeBatch()
		if len(batch) > 0 {
			return batch
		}
		var due <-chan time.Time
		if rest > 0 {
			due = time.After(rest)
		}
		select {
		case <-s.queued:
		case <-due:
		case <-ctx.Done():
			return nil
		}
	}
}

// takeBatch is like nextBatch, but does not wait. If the queued calls should wait for further ones, it returns no
// calls, and rest is for how long.
func (s *relayStream) takeBatch() (batch []*pendingCall, rest time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if rest := time.Until(s.gatherDeadline()); rest > 0 && len(s.queue) > 0 {
		return nil, rest
	}
	for size, keys := 0, 0; len(s.queue) > 0 && len(batch) < maxBatchCalls && size < maxBatchBytes && keys < maxBatchKeys; {
		w := s.queue[0]
		s.queue[0], s.queue = nil, s.queue[1:]
		if !w.claimed.CompareAndSwap(false, true) {
			continue
		}
		batch, size = append(batch, w), size+len(w.call.Request)+w.caller.size()
		size += binary.MaxVarintLen64 * (len(w.call.Batch.GetUnacknowledged()) + len(w.call.Batch.GetEpochs()))
		keys += admission.Weigh(w.call.Request) - admission.CallWeight
		for _, p := range w.call.Policies {
			size += len(p) + 3
		}
	}
	s.isUrgent = len(s.queue) > 0
	s.overflowed.Store(s.isUrgent)
	return batch, 0
}

// batchRequest builds the message for a batch. Its timeout lasts until the latest deadline of any
// of the calls.
func batchRequest(id uint64, batch []*pendingCall) *tkcoordv1.RunRequest {
	req := &tkcoordv1.RunRequest{Id: id, Calls: make([]*tkcoordv1.Call, len(batch)), CallerIndexes: make([]uint32, len(batch))}
	// NB: All calls on a connection with a client certificate share one *Caller, so that caller is
	// encoded only once.
	indexOf := map[*Caller]uint32{nil: 0}
	var latest time.Time
	for i, w := range batch {
		req.Calls[i] = w.call
		index, ok := indexOf[w.caller]
		if !ok {
			req.Callers = append(req.Callers, w.caller.toWire())
			index = uint32(len(req.Callers))
			indexOf[w.caller] = index
		}
		req.CallerIndexes[i] = index
		if w.deadline.After(latest) {
			latest = w.deadline
		}
	}
	// Round up, so that the leader does not give up before the callers do.
	req.TimeoutMs = time.Until(latest).Milliseconds() + 1
	return req
}

// receiveReplies delivers replies to their calls until the stream ends. It returns nil if the
// stream was closed gracefully, and otherwise the stream's error.
func (s *relayStream) receiveReplies(stream tkcoordv1.Relay_RunClient) error {
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		batch := s.endBatch(res.Id)
		if len(res.Replies) != len(batch) {
			err = fmt.Errorf("%w: got %d replies for %d calls", transport.ErrOutcomeUnknown, len(res.Replies), len(batch))
			failCalls(batch, err)
			return err
		}
		for i, w := range batch {
			w.done <- relayResult{reply: res.Replies[i]}
		}
		<-s.slots
	}
}

// endBatch removes a batch whose replies have arrived, and returns its calls. It returns nil for an unknown ID.
func (s *relayStream) endBatch(id uint64) []*pendingCall {
	s.mu.Lock()
	defer s.mu.Unlock()
	batch, singles, now := s.inFlight[id], 0, time.Now()
	delete(s.inFlight, id)
	for _, w := range batch.calls {
		if w.isSingle {
			singles++
		}
	}
	s.singles.Answer(singles, now, min(now.Sub(batch.sentAt), s.maxGather))
	return batch.calls
}

// failPending fails all remaining calls after the stream has ended with err, the result of run.
// Calls in flight have an unknown outcome unless err is nil. All other calls are known not to have
// been executed.
func (s *relayStream) failPending(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	why := fmt.Errorf("%w: the leader closed the relay stream", transport.ErrNotLeader)
	failCalls(s.queue, why)
	s.queue = nil
	if err != nil {
		why = fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, err)
	}
	for _, batch := range s.inFlight {
		failCalls(batch.calls, why)
	}
}

func failCalls(batch []*pendingCall, err error) {
	for _, w := range batch {
		w.done <- relayResult{err: err}
	}
}
