package callstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/fairqueue"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/internal/gather"
)

// Options says how a Stream forms its requests. MaxCalls, MaxBytes and Complete are required. Any
// other bound that is 0 does not apply.
type Options struct {
	// A request is complete once it has MaxCalls calls, MaxKeys keys or MaxBytes bytes. Its last call
	// may take it beyond the last two.
	MaxCalls, MaxKeys, MaxBytes int
	// MaxRequestsInFlight bounds the requests of which some call has no reply yet. While it is reached,
	// new calls accumulate into the next request, so the cost of a call falls as the load rises.
	MaxRequestsInFlight int
	// MaxCallsInFlight and MaxQueuedCalls are shared by the policies. A policy may add a call only while it
	// has fewer calls than there are free places, so one policy can use at most half of either.
	MaxCallsInFlight, MaxQueuedCalls int
	// MaxGather is the longest time after a response for which the next request waits for the callers
	// that the response has answered; see package gather.
	MaxGather time.Duration
	// Complete sets the fields of a request that do not depend on its calls.
	Complete func(*tkcoordv1.ForwardRequest)
}

// A Stream is the sending side of one gRPC stream. Get one from a Pool. It is safe for concurrent use.
type Stream struct {
	opts Options
	// wake is signaled when there may be something to send.
	wake chan struct{}
	// isOverflowing is true if the last request has left calls in the queue.
	isOverflowing atomic.Bool

	mu    sync.Mutex // guards the fields below
	queue fairqueue.Queue[*Call]
	// isUrgent is true if the queue must not wait for the callers that expected counts.
	isUrgent bool
	expected gather.Forecast
	inFlight map[uint64]*Call
	// inFlightOf counts the calls in flight by policy, and requestsInFlight counts their requests.
	inFlightOf       map[string]int
	requestsInFlight int
	// canceled lists the calls in flight whose callers have canceled, until the next request tells
	// the receiver.
	canceled []uint64
	// silentSince is when the last response arrived, or the first call after it was sent.
	silentSince time.Time
	// hasEnded is true once failPending has run.
	hasEnded bool
}

// A sentRequest is a request of which some calls have no reply yet.
type sentRequest struct {
	sentAt     time.Time
	unanswered int
}

func newStream(opts Options) *Stream {
	return &Stream{
		opts: opts, wake: make(chan struct{}, 1), inFlight: make(map[uint64]*Call), inFlightOf: make(map[string]int),
		expected: gather.Forecast{MinCallers: transport.MinGatheredCallers / 2}, // A follower has only a part of the callers.
	}
}

// Send queues c, and returns at once. The error is ErrNotExecuted if the stream has ended, or ErrBacklog.
func (s *Stream) Send(c *Call) error {
	c.stream, c.queuedAt, c.done = s, time.Now(), make(chan struct{})
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.hasEnded:
		return ErrNotExecuted
	case !hasRoom(s.queue.LenOf(c.Policy), s.queue.Len(), s.opts.MaxQueuedCalls):
		return ErrBacklog
	}
	c.place = s.queue.Push(c.Policy, c)
	if c.MayWait {
		s.expected.Arrive()
	} else {
		s.isUrgent = true
	}
	hasTimer := s.queue.Len() > 1 && !s.gatherDeadline().IsZero() // The first call has made the sender set it.
	if !hasTimer && s.hasRoomForRequest() {
		s.wakeSender()
	}
	return nil
}

// hasRoom reports whether a policy that has own of all calls may add one, under a bound that the policies share.
func hasRoom(own, all, bound int) bool { return bound == 0 || own < bound-all }

// hasRoomForRequest reports whether another request with calls may be sent. s.mu must be held.
func (s *Stream) hasRoomForRequest() bool {
	return s.opts.MaxRequestsInFlight == 0 || s.requestsInFlight < s.opts.MaxRequestsInFlight
}

// hasRoomForCall reports whether a policy may have another call in flight. s.mu must be held.
func (s *Stream) hasRoomForCall(policy string) bool {
	return hasRoom(s.inFlightOf[policy], len(s.inFlight), s.opts.MaxCallsInFlight)
}

// gatherDeadline returns the time until which the queued calls wait for further ones, or the zero time. s.mu must be held.
func (s *Stream) gatherDeadline() time.Time {
	if s.isUrgent {
		return time.Time{}
	}
	return s.expected.Deadline(s.queue.Len())
}

// withdraw implements Call.Withdraw. s.mu must be held.
func (s *Stream) withdraw(c *Call) bool {
	if c.place == nil {
		return false
	}
	s.queue.Remove(c.Policy, c.place)
	c.place = nil
	c.finish(nil, ErrNotExecuted)
	if s.queue.Len() == 0 {
		s.isOverflowing.Store(false)
	}
	return true
}

// HasFailed reports whether the stream has ended, or has unanswered calls and has received nothing for longer than timeout.
func (s *Stream) HasFailed(timeout time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	isSilent := len(s.inFlight) > 0 && time.Since(s.silentSince) > timeout
	return s.hasEnded || isSilent
}

func (s *Stream) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// A ClientStream is the gRPC stream of a Stream.
type ClientStream = grpc.BidiStreamingClient[tkcoordv1.ForwardRequest, tkcoordv1.ForwardResponse]

// An Opener opens a ClientStream. The methods RelayClient.Run and RegionClient.Forward have this type.
type Opener func(context.Context, ...grpc.CallOption) (ClientStream, error)

// maxResponseBytes bounds a response. It is large because short requests can have much longer replies.
const maxResponseBytes = 64 << 20

// run opens the gRPC stream and uses it until the stream or ctx ends. It returns nil if the receiver has
// closed the stream gracefully, which guarantees that the calls without a reply were not executed.
func (s *Stream) run(ctx context.Context, open Opener) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := open(ctx, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	if err != nil {
		return err
	}
	var sending sync.WaitGroup
	sending.Go(func() { s.sendRequests(ctx, stream) })
	for err == nil {
		var res *tkcoordv1.ForwardResponse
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
func (s *Stream) sendRequests(ctx context.Context, stream ClientStream) {
	for {
		req, pause := s.nextRequest()
		if req != nil {
			s.opts.Complete(req)
			if stream.Send(req) != nil {
				return
			}
			continue
		}
		var due <-chan time.Time
		if pause > 0 {
			due = time.After(pause)
		}
		select {
		case <-ctx.Done():
			return
		case <-due:
		case <-s.wake:
		}
		if s.opts.MaxRequestsInFlight == 0 {
			runtime.Gosched() // Nothing else makes calls accumulate, so let those of the same batch or log entry join the request.
		}
	}
}

// nextRequest returns the next request, and counts its calls as in flight. It returns nil if there is nothing
// to send now. If pause is positive, the queued calls wait for that long for further ones.
func (s *Stream) nextRequest() (_ *tkcoordv1.ForwardRequest, pause time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var req *tkcoordv1.ForwardRequest
	for req == nil && s.queue.Len() > 0 && s.hasRoomForRequest() {
		now := time.Now()
		pause = s.gatherDeadline().Sub(now)
		if pause > 0 {
			break
		}
		policy, ok := s.queue.NextTurn(s.hasRoomForCall)
		if !ok {
			break
		}
		req = s.takeCalls(policy, now)
	}
	if len(s.canceled) > 0 {
		if req == nil {
			req = new(tkcoordv1.ForwardRequest)
		}
		req.Canceled, s.canceled = s.canceled, nil
	}
	return req, pause
}

// takeCalls returns a request with the oldest calls of a policy, or nil if all of them are too late. s.mu must be held.
func (s *Stream) takeCalls(policy string, now time.Time) *tkcoordv1.ForwardRequest {
	b := newRequestBuilder(policy, min(s.queue.LenOf(policy), s.opts.MaxCalls))
	sent := &sentRequest{sentAt: now}
	for s.queue.LenOf(policy) > 0 && s.hasRoomForCall(policy) && !b.isComplete(&s.opts) {
		c := s.queue.Pop(policy)
		c.place = nil
		if c.isTooLateAt(now) {
			c.finish(nil, ErrBacklog)
			continue
		}
		if len(s.inFlight) == 0 {
			s.silentSince = now
		}
		c.id, c.request = rand.Uint64(), sent
		s.inFlight[c.id] = c
		s.inFlightOf[policy]++
		sent.unanswered++
		b.add(c, now)
	}
	s.isUrgent = s.queue.Len() > 0
	s.isOverflowing.Store(s.isUrgent)
	if sent.unanswered == 0 {
		return nil
	}
	s.requestsInFlight++
	return b.req
}

// deliverReplies finishes the calls of the replies. It ignores a reply to an unknown call.
func (s *Stream) deliverReplies(replies []*tkcoordv1.ForwardedReply) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	s.silentSince = now
	// returning counts the callers that may call again at once, and took is how long one of them has waited.
	returning, took := 0, time.Duration(0)
	for _, r := range replies {
		c := s.inFlight[r.Id]
		if c == nil || r.Reply == nil {
			continue
		}
		s.removeFromFlight(c)
		if c.MayWait {
			returning, took = returning+1, now.Sub(c.request.sentAt)
		}
		if r.Refused {
			c.finish(nil, ErrRefused)
		} else {
			c.finish(r.Reply, nil)
		}
	}
	s.expected.Answer(returning, now, min(took, s.opts.MaxGather))
	if s.queue.Len() > 0 {
		s.wakeSender()
	}
}

// removeFromFlight frees the places of a call that has its reply. s.mu must be held.
func (s *Stream) removeFromFlight(c *Call) {
	delete(s.inFlight, c.id)
	s.inFlightOf[c.Policy]--
	if s.inFlightOf[c.Policy] == 0 {
		delete(s.inFlightOf, c.Policy)
	}
	c.request.unanswered--
	if c.request.unanswered == 0 {
		s.requestsInFlight--
	}
}

// failPending fails the remaining calls after the stream has ended with err, the result of run.
func (s *Stream) failPending(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hasEnded = true
	for policy, ok := s.queue.NextTurn(nil); ok; policy, ok = s.queue.NextTurn(nil) {
		c := s.queue.Pop(policy)
		c.place = nil
		c.finish(nil, ErrNotExecuted)
	}
	cause := ErrNotExecuted
	if err != nil {
		cause = &BrokenError{err}
	}
	for _, c := range s.inFlight {
		c.finish(nil, cause)
	}
	clear(s.inFlight)
}

// A BrokenError is the error of a call that was in flight when its stream broke. It wraps transport.ErrOutcomeUnknown.
type BrokenError struct {
	// Cause is the error with which gRPC has ended the stream.
	Cause error
}

func (e *BrokenError) Error() string {
	return fmt.Sprintf("%v: %s", transport.ErrOutcomeUnknown, status.Convert(e.Cause).Message())
}

func (e *BrokenError) Unwrap() error { return transport.ErrOutcomeUnknown }
