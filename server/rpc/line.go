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

// A waiter waits for the answer of another node to a call.
type waiter struct {
	call   *tkcoordv1.Call
	caller *Caller     // nil: this node
	until  time.Time   // when nobody waits any more
	taken  atomic.Bool // by who sends it, or by who gave up before: it is not sent then
	done   chan passed // buffered: the answer never waits for its reader
}

// A passed is the answer to a call that was passed on.
type passed struct {
	reply *tkcoordv1.Reply
	err   error
}

// Bounds of a line.
const (
	// batchesAhead is how many batches may be under way at once. With one, a call
	// that arrives just after it was sent waits for two log entries. With many,
	// batches are small.
	batchesAhead = 2
	// A batch is closed once it has maxBatch calls or maxBatchBytes. Its last call may
	// exceed that. It still fits into MaxMessage, with 250 bytes around each call.
	maxBatch      = 1024
	maxBatchBytes = 256 << 10
	// maxPassedOn bounds the request of a call. It is twice what fits into a log entry.
	maxPassedOn = MaxMessage / 2
	// maxReplies bounds the answer to a batch, in bytes. The shortest requests have
	// answers that are much longer than they are.
	maxReplies = 64 << 20
	// maxWaiting bounds the calls that wait for a batch. Further ones are refused.
	maxWaiting = 16_384
)

// A line is a stream to one node. When the stream ends, the next call opens a
// new line.
type line struct {
	waiting chan *waiter
	slots   chan struct{} // one token for each batch under way

	mu    sync.Mutex           // guards the rest
	sent  map[uint64][]*waiter // batches that may have left this node, without an answer
	ended bool                 // nobody waits any more
}

func newLine() *line {
	return &line{waiting: make(chan *waiter, maxWaiting), slots: make(chan struct{}, batchesAhead), sent: make(map[uint64][]*waiter)}
}

// add queues a waiter. It reports false if the line has ended.
func (l *line) add(w *waiter) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ended {
		return false
	}
	select {
	case l.waiting <- w:
	default:
		w.done <- passed{err: fmt.Errorf("%d calls wait: %w", maxWaiting, transport.ErrOverloaded)}
	}
	return true
}

// run opens the stream and uses it until it ends, or ctx does. It returns nil if
// the other node ended it in good order: what it did not answer, it did not begin.
func (l *line) run(ctx context.Context, client tkcoordv1.RelayClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := client.Run(ctx, grpc.MaxCallRecvMsgSize(maxReplies))
	if err != nil {
		return err
	}
	var sending sync.WaitGroup
	sending.Go(func() {
		l.send(ctx, stream)
		cancel() // so that receive ends
	})
	err = l.receive(stream)
	cancel()
	sending.Wait()
	return err
}

// send sends batches until ctx ends or the stream does not take one.
func (l *line) send(ctx context.Context, stream tkcoordv1.Relay_RunClient) {
	for id := uint64(1); ; id++ {
		select {
		case <-ctx.Done():
			return
		case l.slots <- struct{}{}:
		}
		batch := l.next(ctx)
		if len(batch) == 0 {
			return
		}
		l.mu.Lock()
		l.sent[id] = batch
		l.mu.Unlock()
		if stream.Send(request(id, batch)) != nil {
			return // receive tells why
		}
	}
}

// next waits for the next batch: all that waits, as far as it has room. It is empty if
// ctx ends first.
func (l *line) next(ctx context.Context) (batch []*waiter) {
	for size := 0; len(batch) < maxBatch && size < maxBatchBytes; {
		var w *waiter
		select {
		case w = <-l.waiting:
		default:
			if len(batch) > 0 {
				return batch
			}
			select {
			case w = <-l.waiting:
			case <-ctx.Done():
				return nil
			}
		}
		if w.taken.CompareAndSwap(false, true) {
			batch, size = append(batch, w), size+len(w.call.Request)+w.caller.size()
			for _, p := range w.call.Policies {
				size += len(p) + 3
			}
		}
	}
	return batch
}

func request(id uint64, batch []*waiter) *tkcoordv1.RunRequest {
	req := &tkcoordv1.RunRequest{Id: id, Calls: make([]*tkcoordv1.Call, len(batch)), AskedBy: make([]uint32, len(batch))}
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
		req.AskedBy[i] = by
		if w.until.After(latest) {
			latest = w.until
		}
	}
	req.TimeoutMs = time.Until(latest).Milliseconds() + 1 // rounded up, so that the leader does not give up before the callers
	return req
}

// receive hands out answers until the stream ends, and returns why it did, nil for
// in good order.
func (l *line) receive(stream tkcoordv1.Relay_RunClient) error {
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		l.mu.Lock()
		batch := l.sent[res.Id]
		delete(l.sent, res.Id)
		l.mu.Unlock()
		if len(res.Replies) != len(batch) {
			err = fmt.Errorf("%w: %d answers to %d calls", transport.ErrOutcomeUnknown, len(res.Replies), len(batch))
			fail(batch, err)
			return err
		}
		for i, w := range batch {
			w.done <- passed{reply: res.Replies[i]}
		}
		<-l.slots
	}
}

// end answers all waiters once the stream has ended.
func (l *line) end(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ended = true
	why := fmt.Errorf("%w: the node that leads ended the stream", transport.ErrNotLeader)
	for len(l.waiting) > 0 {
		fail([]*waiter{<-l.waiting}, why)
	}
	if err != nil {
		why = fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, err)
	}
	for _, batch := range l.sent {
		fail(batch, why)
	}
}

func fail(batch []*waiter, err error) {
	for _, w := range batch {
		w.done <- passed{err: err}
	}
}
