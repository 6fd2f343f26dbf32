package edge

import (
	"context"
	"errors"
	"io"
	"runtime"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// decideNodes is the part of a nodePool that a decider and an undoer use. Only the methods with a context block.
type decideNodes interface {
	address() string
	openDecide(ctx context.Context, address string) (decideClient, error)
	endSequence(context.Context, *tkcoordv1.EndSequenceRequest) error
	undo(context.Context, *tkcoordv1.UndoRequest) (*tkcoordv1.UndoResponse, error)
	recordFailure(address string, err error)
}

// A decideClient is the client's end of a call of Edge.Decide.
type decideClient interface {
	Send(*tkcoordv1.DecideRequest) error
	Recv() (*tkcoordv1.DecideResponse, error)
}

// A decideStream is a call of Edge.Decide at one node, with a goroutine that sends and one that
// receives. It is stopped when it fails, or when another stream has replaced it and its last attempt
// has ended.
type decideStream struct {
	address string
	cancel  context.CancelFunc
	// wake tells the sending goroutine that outbox is not empty.
	wake chan struct{}

	// decider.mu guards the remaining fields.

	// outbox has the batches whose attempts have not been sent yet.
	outbox []*itemBatch
	// attempts is the number of batches whose current attempt uses this stream.
	attempts int
	// answered is true if the node has sent a valid response.
	answered bool
	stopped  bool
}

// These errors end a stream from the edge's side.
var (
	errStreamTimeout = status.Error(codes.DeadlineExceeded, errAttemptTimeout.Error())
	errStreamClosed  = status.Error(codes.Unavailable, "the node closed the stream")
)

// enqueue makes s carry the current attempt of b.
func (s *decideStream) enqueue(b *itemBatch) {
	b.stream, s.outbox = s, append(s.outbox, b)
	s.attempts++
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

func (s *decideStream) stop() {
	s.stopped = true
	s.cancel()
}

// currentStream returns the stream to the node that the edge uses now, which is the leader if it is
// known, and starts that stream if necessary. d.mu must be held.
func (d *decider) currentStream() *decideStream {
	address := d.nodes.address()
	if old := d.stream; old != nil && old.address == address {
		return old
	} else if old != nil && old.attempts == 0 {
		old.stop()
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := &decideStream{address: address, cancel: cancel, wake: make(chan struct{}, 1)}
	d.stream = s
	d.goroutines.Go(func() {
		err := d.runStream(ctx, s)
		if errors.Is(err, io.EOF) {
			err = errStreamClosed
		}
		d.mu.Lock()
		defer d.mu.Unlock()
		now := d.edge.now()
		d.endStream(s, err, now)
		d.schedule(now)
	})
	return s
}

// runStream opens s, and applies its responses until it fails or ctx ends.
func (d *decider) runStream(ctx context.Context, s *decideStream) error {
	client, err := d.nodes.openDecide(ctx, s.address)
	if err != nil {
		return err
	}
	d.goroutines.Go(func() { d.sendAttempts(ctx, s, client) })
	for {
		res, err := client.Recv()
		if err == nil {
			err = d.applyResponse(s, res)
		}
		if err != nil {
			return err
		}
	}
}

// sendAttempts sends the batches in the outbox of s, until a send fails or ctx ends.
func (d *decider) sendAttempts(ctx context.Context, s *decideStream, client decideClient) {
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		d.yieldToCallers()
		for _, req := range d.takeRequests(s, d.edge.clusterID()) {
			if client.Send(req) != nil {
				return // Recv reports the error.
			}
		}
	}
}

// yieldToCallers lets the callers that the last response has woken run first, because many of them add
// another item at once. Otherwise a busy edge would alternate between two batches of half the size.
func (d *decider) yieldToCallers() {
	d.mu.Lock()
	woken := d.woken
	d.woken = 0
	d.mu.Unlock()
	if woken > 1 {
		runtime.Gosched()
	}
}

// takeRequests empties the outbox of s, and returns the requests for its batches.
func (d *decider) takeRequests(s *decideStream, clusterID string) (requests []*tkcoordv1.DecideRequest) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if s.stopped {
		return nil
	}
	now := d.edge.now()
	patience := d.patience()
	if d.pinnedDecisions() >= maxOpenDecisions/2 {
		patience = 0 // Further items that wait for a recall would soon keep all others from being sent.
	}
	for _, b := range s.outbox {
		req := &tkcoordv1.DecideRequest{
			Items: b.takeItems(patience, now), TimeoutMs: d.edge.cfg.AttemptTimeout.Milliseconds(),
			ClusterId: clusterID, Retry: b.header != nil,
		}
		if len(req.Items) == 0 {
			d.endAttempt(b)
			continue
		}
		if b.header == nil {
			d.assignNumber(b, now)
		}
		req.Header, b.clusterID = b.header, clusterID
		requests = append(requests, req)
	}
	clear(s.outbox)
	s.outbox = s.outbox[:0]
	d.schedule(now)
	return requests
}

// pinnedDecisions returns about how many items have their decisions, but still count against
// maxOpenDecisions because other items of their batches have none.
func (d *decider) pinnedDecisions() (n int) {
	for _, b := range d.open {
		if b.stream != nil && b.answered {
			n += len(b.items) - b.inFlight
		}
	}
	return n
}

// endAttempt detaches b from its stream.
func (d *decider) endAttempt(b *itemBatch) {
	s := b.stream
	b.stream = nil
	s.attempts--
	if s.attempts == 0 && s != d.stream {
		s.stop()
	}
}
