package federation

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// These constants bound a callStream. A policy may add a call only while it has fewer calls than
// there are free places. One policy can therefore use at most half of maxCallsInFlight and of
// maxQueuedCalls.
const (
	// maxCallsInFlight lets one policy make 54,000 calls a second at a round trip of 150 ms.
	maxCallsInFlight = 1 << 14
	maxQueuedCalls   = 1 << 16
	// A RegionForwardRequest takes no more calls once it has wire.MaxForwardedCalls calls or
	// maxForwardBytes bytes.
	maxForwardBytes = 64 << 10
	// minParentTimeout is the shortest timeout that the parent is given for a call, unless the
	// caller's own deadline is earlier.
	minParentTimeout = 20 * time.Millisecond
	// maxSilence is for how long beyond a round trip a node may owe replies before calls go to
	// another.
	maxSilence = 500 * time.Millisecond
)

var (
	// errNotExecuted means that a call was not sent, or that the parent's node did not execute it.
	errNotExecuted = errors.New("the parent has not executed the call")
	// errRefused means that the parent's node does not serve this region.
	errRefused = fmt.Errorf("%w: its node has refused the region", errNotExecuted)
	// errBacklog sheds a call for which the queue has no room, or that has waited there for too
	// long.
	errBacklog = fmt.Errorf("%w: too many calls under this policy wait for the parent", transport.ErrOverloaded)
)

// A forwardedCall is one attempt to have the parent execute a call.
type forwardedCall struct {
	policy string
	call   *tkcoordv1.Call
	// batch is the original value of call.Batch, which nextRequest may abbreviate.
	batch *tkcoordv1.BatchHeader
	// maySkipLog is the value of call.MaySkipLog for this attempt.
	maySkipLog bool
	// roundTrip is the round-trip time to the parent. It is subtracted from the caller's timeout,
	// so that the reply arrives in time.
	roundTrip          time.Duration
	queuedAt, deadline time.Time
	// done is closed when reply or err is set.
	done  chan struct{}
	reply *tkcoordv1.Reply
	err   error

	// The stream's mutex guards the fields below. place is nil unless the call is in the queue, and
	// id is set when it is sent.
	place *list.Element
	id    uint64
}

func (c *forwardedCall) finish(reply *tkcoordv1.Reply, err error) {
	c.reply, c.err = reply, err
	close(c.done)
}

// A callStream is the region's side of one Region.Forward stream. It sends calls in batches without
// waiting for earlier replies. It is safe for concurrent use.
type callStream struct {
	identity func() *tkcoordv1.RegionIdentity
	// wake is signaled when there may be something to send.
	wake chan struct{}

	mu       sync.Mutex // guards the fields below
	queue    fairQueue[*forwardedCall]
	inFlight map[uint64]*forwardedCall
	// inFlightOf counts the calls in flight by policy.
	inFlightOf map[string]int
	// canceled lists the calls in flight whose callers have canceled, until the next request tells
	// the parent.
	canceled []uint64
	// silentSince is when the last response arrived, or the first call after it was sent.
	silentSince time.Time
	// ended is true once failPending has run.
	ended bool
}

func newCallStream(identity func() *tkcoordv1.RegionIdentity) *callStream {
	return &callStream{
		identity: identity, wake: make(chan struct{}, 1), inFlight: make(map[uint64]*forwardedCall), inFlightOf: make(map[string]int),
	}
}

// send queues c and waits for the parent's reply. ctx must have a deadline. The error wraps
// transport.ErrOutcomeUnknown if the parent may have executed the call, and otherwise
// errNotExecuted or errBacklog.
func (s *callStream) send(ctx context.Context, c *forwardedCall) (*tkcoordv1.Reply, error) {
	c.deadline, _ = ctx.Deadline()
	c.queuedAt, c.done = time.Now(), make(chan struct{})
	if err := s.enqueue(c); err != nil {
		return nil, err
	}
	select {
	case <-c.done:
		return c.reply, c.err
	case <-ctx.Done():
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case c.place != nil:
		s.queue.remove(c.policy, c.place)
		return nil, errNotExecuted
	case s.inFlight[c.id] != c: // The call has just finished.
		return c.reply, c.err
	case errors.Is(ctx.Err(), context.Canceled): // The parent knows the deadline already.
		s.canceled = append(s.canceled, c.id)
		s.wakeSender()
	}
	return nil, fmt.Errorf("%w: no reply has arrived", transport.ErrOutcomeUnknown)
}

func (s *callStream) enqueue(c *forwardedCall) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.ended:
		return errNotExecuted
	case s.queue.lenOf(c.policy) >= maxQueuedCalls-s.queue.size:
		return errBacklog
	}
	c.place = s.queue.push(c.policy, c)
	s.wakeSender()
	return nil
}

// hasFailed reports whether the stream has ended, or the parent's node has been silent for too
// long.
func (s *callStream) hasFailed(roundTrip time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ended || len(s.inFlight) > 0 && time.Since(s.silentSince) > roundTrip+maxSilence
}

func (s *callStream) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// run opens the gRPC stream and uses it until it ends. It returns nil if the parent has closed the
// stream gracefully.
func (s *callStream) run(client tkcoordv1.RegionClient) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := client.Forward(ctx)
	if err != nil {
		return err
	}
	var sending sync.WaitGroup
	sending.Go(func() { s.sendRequests(ctx, stream) })
	for err == nil {
		var res *tkcoordv1.RegionForwardResponse
		res, err = stream.Recv()
		if err == nil {
			s.deliverReplies(res.Replies)
		}
	}
	cancel()
	sending.Wait()
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// sendRequests sends requests until ctx ends or a send fails, which also ends the stream.
func (s *callStream) sendRequests(ctx context.Context, stream tkcoordv1.Region_ForwardClient) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		}
		runtime.Gosched() // Let the other calls of the same batch or log entry join the request.
		for req := s.nextRequest(); req != nil; req = s.nextRequest() {
			req.Identity = s.identity()
			if stream.Send(req) != nil {
				return
			}
		}
	}
}

// mayTakePlace reports whether a policy may have another call in flight.
func (s *callStream) mayTakePlace(policy string) bool {
	return s.inFlightOf[policy] < maxCallsInFlight-len(s.inFlight)
}

// nextRequest returns a request with the oldest calls of the policy whose turn it is, and counts
// them as in flight. It returns nil if there is nothing to send.
func (s *callStream) nextRequest() *tkcoordv1.RegionForwardRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	policy, ok := s.queue.nextTurn(s.mayTakePlace)
	if !ok && len(s.canceled) == 0 {
		return nil
	}
	req, now := &tkcoordv1.RegionForwardRequest{Policy: policy, Canceled: s.canceled}, time.Now()
	s.canceled = nil
	headers := make(batchHeaders)
	for bytes := 0; s.queue.lenOf(policy) > 0 && s.mayTakePlace(policy) &&
		len(req.Calls) < wire.MaxForwardedCalls && bytes < maxForwardBytes; {
		c := s.queue.pop(policy)
		c.place = nil
		left := c.deadline.Sub(now)
		if left < c.roundTrip && now.Sub(c.queuedAt) > c.roundTrip {
			// The reply would arrive after the caller's deadline. If such calls were sent, a long
			// queue would delay every call until it is too late.
			c.finish(nil, errBacklog)
			continue
		}
		if len(s.inFlight) == 0 {
			s.silentSince = now
		}
		c.id = rand.Uint64()
		s.inFlight[c.id] = c
		s.inFlightOf[policy]++
		c.call.Batch, c.call.MaySkipLog = headers.abbreviate(c.batch), c.maySkipLog
		// The margin of half a round trip is for a link or a node that has become slower.
		timeout := max(left-c.roundTrip*3/2, min(left, minParentTimeout))
		req.Calls = append(req.Calls, &tkcoordv1.ForwardedCall{Id: c.id, Call: c.call, TimeoutMs: timeout.Milliseconds()})
		bytes += proto.Size(c.call)
	}
	return req
}

// batchHeaders holds the first header with each nonce in one request.
type batchHeaders map[uint64]*tkcoordv1.BatchHeader

// abbreviate returns a header with only a nonce if an earlier call of the request has the header h,
// and otherwise h, which may be nil. A full header can be several times as large as its check.
func (all batchHeaders) abbreviate(h *tkcoordv1.BatchHeader) *tkcoordv1.BatchHeader {
	switch first := all[h.GetNonce()]; {
	case h == nil:
	case first == nil:
		all[h.Nonce] = h
	case first.Number == h.Number && slices.Equal(first.SequenceId, h.SequenceId) && slices.Equal(first.Epochs, h.Epochs) &&
		slices.Equal(first.Unacknowledged, h.Unacknowledged):
		return &tkcoordv1.BatchHeader{Nonce: h.Nonce}
	}
	return h
}

// deliverReplies finishes the calls of the replies. It ignores a reply to an unknown call.
func (s *callStream) deliverReplies(replies []*tkcoordv1.ForwardedReply) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.silentSince = time.Now()
	for _, r := range replies {
		c := s.inFlight[r.Id]
		if c == nil || r.Reply == nil {
			continue
		}
		delete(s.inFlight, r.Id)
		s.inFlightOf[c.policy]--
		if s.inFlightOf[c.policy] == 0 {
			delete(s.inFlightOf, c.policy)
		}
		if r.Refused {
			c.finish(nil, errRefused)
		} else {
			c.finish(r.Reply, nil)
		}
	}
	if s.queue.size > 0 {
		s.wakeSender()
	}
}

// failPending fails the remaining calls after the stream has ended with err, the result of run.
func (s *callStream) failPending(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	for policy, ok := s.queue.nextTurn(nil); ok; policy, ok = s.queue.nextTurn(nil) {
		c := s.queue.pop(policy)
		c.place = nil
		c.finish(nil, errNotExecuted)
	}
	cause := errNotExecuted
	if err != nil {
		cause = fmt.Errorf("%w: %s", transport.ErrOutcomeUnknown, status.Convert(err).Message())
	}
	for _, c := range s.inFlight {
		c.finish(nil, cause)
	}
	clear(s.inFlight)
}
