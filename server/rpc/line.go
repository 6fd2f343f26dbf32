package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
)

// A pendingCall waits for the answer of another node to a call.
type pendingCall struct {
	call     *tkcoordv1.Call
	caller   *Caller          // nil: this node
	deadline time.Time        // when nobody waits any more
	claimed  atomic.Bool      // by who sends it, or by who gave up before: it is not sent then
	done     chan relayResult // buffered: the answer never waits for its reader
}

// A relayResult is the answer to a call that was passed on.
type relayResult struct {
	reply *tkcoordv1.Reply
	err   error
}

// Bounds of a line.
const (
	// maxBatchesInFlight is how many batches may be under way at once. With one, a call
	// that arrives just after it was sent waits for two log entries. With many,
	// batches are small.
	maxBatchesInFlight = 2
	// A batch is closed once it has maxBatchCalls calls or maxBatchBytes. Its last call may
	// exceed that. It still fits into MaxMessage, with 250 bytes around each call.
	maxBatchCalls = 1024
	maxBatchBytes = 256 << 10
	// maxForwardedBytes bounds the request of a call. It is twice what fits into a log entry.
	maxForwardedBytes = MaxMessage / 2
	// maxRepliesBytes bounds the answer to a batch, in bytes. The shortest requests have
	// answers that are much longer than they are.
	maxRepliesBytes = 64 << 20
	// maxQueuedCalls bounds the calls that wait for a batch. Further ones are refused.
	maxQueuedCalls = 16_384
)

// A relayStream is a stream to one node. When the stream ends, the next call opens a
// new line.
type relayStream struct {
	queue chan *pendingCall
	slots chan struct{} // one token for each batch under way

	mu       sync.Mutex                // guards the rest
	inFlight map[uint64][]*pendingCall // batches that may have left this node, without an answer
	ended    bool                      // nobody waits any more
}

func newRelayStream() *relayStream {
	return &relayStream{queue: make(chan *pendingCall, maxQueuedCalls), slots: make(chan struct{}, maxBatchesInFlight), inFlight: make(map[uint64][]*pendingCall)}
}

// enqueue queues a waiter. It reports false if the line has ended.
func (l *relayStream) enqueue(w *pendingCall) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ended {
		return false
	}
	select {
	case l.queue <- w:
	default:
		w.done <- relayResult{err: fmt.Errorf("%d calls wait: %w", maxQueuedCalls, transport.ErrOverloaded)}
	}
	return true
}

// run opens the stream and uses it until it ends, or ctx does. It returns nil if
// the other node ended it in good order: what it did not answer, it did not begin.
func (l *relayStream) run(ctx context.Context, client tkcoordv1.RelayClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := client.Run(ctx, grpc.MaxCallRecvMsgSize(maxRepliesBytes))
	if err != nil {
		return err
	}
	var sending sync.WaitGroup
	sending.Go(func() {
		l.sendBatches(ctx, stream)
		cancel() // so that receive ends
	})
	err = l.receiveReplies(stream)
	cancel()
	sending.Wait()
	return err
}

// sendBatches sends batches until ctx ends or the stream does not take one.
func (l *relayStream) sendBatches(ctx context.Context, stream tkcoordv1.Relay_RunClient) {
	for id := uint64(1); ; id++ {
		select {
		case <-ctx.Done():
			return
		case l.slots <- struct{}{}:
		}
		batch := l.nextBatch(ctx)
		if len(batch) == 0 {
			return
		}
		l.mu.Lock()
		l.inFlight[id] = batch
		l.mu.Unlock()
		if stream.Send(batchRequest(id, batch)) != nil {
			return // receive tells why
		}
	}
}

// nextBatch waits for the next batch: all that waits, as far as it has room. It is empty if
// ctx ends first.
func (l *relayStream) nextBatch(ctx context.Context) (batch []*pendingCall) {
	for size := 0; len(batch) < maxBatchCalls && size < maxBatchBytes; {
		var w *pendingCall
		select {
		case w = <-l.queue:
		default:
			if len(batch) > 0 {
				return batch
			}
			select {
			case w = <-l.queue:
			case <-ctx.Done():
				return nil
			}
		}
		if w.claimed.CompareAndSwap(false, true) {
			batch, size = append(batch, w), size+len(w.call.Request)+w.caller.size()
			for _, p := range w.call.Policies {
				size += len(p) + 3
			}
		}
	}
	return batch
}

func batchRequest(id uint64, batch []*pendingCall) *tkcoordv1.RunRequest {
	req := &tkcoordv1.RunRequest{Id: id, Calls: make([]*tkcoordv1.Call, len(batch)), CallerIndexes: make([]uint32, len(batch))}
	place := map[*Caller]uint32{nil: 0} // NB: who has a certificate is one Caller for all calls of a connection
	var latest time.Time
	for i, w := range batch {
		req.Calls[i] = w.call
		by, ok := place[w.caller]
		if !ok {
			req.Callers = append(req.Callers, w.caller.toWire())
			by = uint32(len(req.Callers))
			place[w.caller] = by
		}
		req.CallerIndexes[i] = by
		if w.deadline.After(latest) {
			latest = w.deadline
		}
	}
	req.TimeoutMs = time.Until(latest).Milliseconds() + 1 // rounded up, so that the leader does not give up before the callers
	return req
}

// receiveReplies hands out answers until the stream ends, and returns why it did, nil for
// in good order.
func (l *relayStream) receiveReplies(stream tkcoordv1.Relay_RunClient) error {
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		l.mu.Lock()
		batch := l.inFlight[res.Id]
		delete(l.inFlight, res.Id)
		l.mu.Unlock()
		if len(res.Replies) != len(batch) {
			err = fmt.Errorf("%w: %d answers to %d calls", transport.ErrOutcomeUnknown, len(res.Replies), len(batch))
			failCalls(batch, err)
			return err
		}
		for i, w := range batch {
			w.done <- relayResult{reply: res.Replies[i]}
		}
		<-l.slots
	}
}

// failPending answers all waiters once the stream has ended.
func (l *relayStream) failPending(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ended = true
	why := fmt.Errorf("%w: the node that leads ended the stream", transport.ErrNotLeader)
	for len(l.queue) > 0 {
		failCalls([]*pendingCall{<-l.queue}, why)
	}
	if err != nil {
		why = fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, err)
	}
	for _, batch := range l.inFlight {
		failCalls(batch, why)
	}
}

func failCalls(batch []*pendingCall, err error) {
	for _, w := range batch {
		w.done <- relayResult{err: err}
	}
}
