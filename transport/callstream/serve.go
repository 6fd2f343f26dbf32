package callstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

const (
	// maxCallsInProgress bounds the calls of one stream that are in progress. At the bound, the
	// receiver stops reading the stream.
	maxCallsInProgress = 32_768
	// MaxTimeout caps the timeout that a call asks for.
	MaxTimeout = time.Minute
	// A response takes no more replies once it has fullResponseBytes bytes. The replies of many batches
	// could otherwise exceed maxResponseBytes, which would end the stream.
	fullResponseBytes = 1 << 20
)

// A ServerStream is the receiver's end of the gRPC stream.
type ServerStream = grpc.BidiStreamingServer[tkcoordv1.ForwardRequest, tkcoordv1.ForwardResponse]

// A Receiver says how Serve executes the calls of a stream.
type Receiver struct {
	// MaxCalls bounds the calls in one request. A larger request ends the stream.
	MaxCalls int
	// MaxRequests bounds the requests that are in progress. If it is 0, only the number of their calls does.
	MaxRequests int
	// Execute executes the calls of a batch, and answers each of them before it returns. Each call of
	// Execute has a goroutine of its own.
	Execute func(*Batch)
	// The stream ends gracefully when Drain or Finish is closed.
	Drain, Finish <-chan struct{}
}

// A session is the state of one call of Serve.
type session struct {
	stream ServerStream
	// sending holds a token while a response is being sent. The token guards sendErr, which is the
	// first error of a send.
	sending chan struct{}
	sendErr error

	mu sync.Mutex // guards the fields below, and those of the batches that say so
	// unanswered has the calls without a reply, by their IDs.
	unanswered map[uint64]servedCall
	// replies holds the replies for the next response.
	replies []*tkcoordv1.ForwardedReply
}

// A servedCall is the call with an index in a batch.
type servedCall struct {
	batch *Batch
	index int
}

// Serve executes the calls of a stream until the sender closes it or r asks for its end. Serve then
// finishes the batches that it has started and returns nil, which tells the sender that the calls
// without a reply were not executed. The error is a *fsm.FieldError for an oversized request, or
// that of the stream.
func Serve(stream ServerStream, r Receiver) error {
	s := &session{stream: stream, sending: make(chan struct{}, 1), unanswered: make(map[uint64]servedCall)}
	if err := s.executeRequests(r); err != nil {
		return err
	}
	return s.sendErr // If a reply is lost, the stream must not end gracefully.
}

// executeRequests starts a batch for each request until the stream must end, and then waits for the batches.
func (s *session) executeRequests(r Receiver) error {
	ctx := s.stream.Context()
	requests, failed := make(chan *tkcoordv1.ForwardRequest), make(chan error, 1)
	go func() { failed <- s.receiveRequests(requests, r.MaxCalls) }() // The goroutine ends with the stream.
	minWeight := 1
	if r.MaxRequests > 0 {
		minWeight = maxCallsInProgress / r.MaxRequests
	}
	inProgress := semaphore.NewWeighted(maxCallsInProgress)
	var serving sync.WaitGroup
	defer serving.Wait()
	for {
		select {
		case req := <-requests:
			s.cancelCalls(req.Canceled)
			if len(req.Calls) == 0 {
				continue
			}
			weight := int64(max(len(req.Calls), minWeight))
			if err := inProgress.Acquire(ctx, weight); err != nil {
				return err
			}
			b := s.startBatch(req)
			serving.Go(func() {
				defer inProgress.Release(weight)
				defer b.whole.cancel()
				expandHeaders(req.Calls)
				r.Execute(b)
				b.Flush()
			})
		case err := <-failed:
			return err
		case <-r.Drain:
			return nil
		case <-r.Finish:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// receiveRequests passes the requests of the stream to requests. It returns nil when the sender has
// closed its side of the stream.
func (s *session) receiveRequests(requests chan<- *tkcoordv1.ForwardRequest, maxCalls int) error {
	for {
		req, err := s.stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case len(req.Calls) > maxCalls:
			return &fsm.FieldError{Field: "calls", Value: fmt.Sprint(len(req.Calls), " of them"), Want: fmt.Sprint("at most ", maxCalls)}
		}
		select {
		case requests <- req:
		case <-s.stream.Context().Done():
			return s.stream.Context().Err()
		}
	}
}

// A Batch is a request whose calls are being executed. Its methods take indexes into Calls, and are safe
// for concurrent use.
type Batch struct {
	*tkcoordv1.ForwardRequest
	session    *session
	receivedAt time.Time
	ctx        context.Context
	// replies has the reply to each call. They share one allocation.
	replies []tkcoordv1.ForwardedReply

	// The session's mutex guards the fields below. whole has all calls. groups has the group that
	// ContextOf has made for each call, or nil.
	whole      callGroup
	groups     []*callGroup
	isCanceled []bool
}

// A callGroup is a set of calls that share a context.
type callGroup struct {
	// wanted counts the calls that have not been canceled.
	wanted int
	cancel context.CancelFunc
}

// dropCall counts a canceled call, and ends the context with the last one. g may be nil.
func (g *callGroup) dropCall() {
	if g == nil {
		return
	}
	g.wanted--
	if g.wanted == 0 {
		g.cancel()
	}
}

func (s *session) startBatch(req *tkcoordv1.ForwardRequest) *Batch {
	n := len(req.Calls)
	b := &Batch{
		ForwardRequest: req, session: s, receivedAt: time.Now(), replies: make([]tkcoordv1.ForwardedReply, n),
		whole: callGroup{wanted: n}, groups: make([]*callGroup, n), isCanceled: make([]bool, n),
	}
	var timeoutMs int64
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, w := range req.Calls {
		s.unanswered[w.Id] = servedCall{b, i}
		timeoutMs = max(timeoutMs, w.TimeoutMs)
	}
	b.ctx, b.whole.cancel = context.WithDeadline(s.stream.Context(), b.deadlineAfter(timeoutMs))
	return b
}

func (b *Batch) deadlineAfter(timeoutMs int64) time.Time {
	return b.receivedAt.Add(time.Duration(min(timeoutMs, MaxTimeout.Milliseconds())) * time.Millisecond)
}

func (s *session) cancelCalls(ids []uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range ids {
		if c, ok := s.unanswered[id]; ok && !c.batch.isCanceled[c.index] {
			c.batch.isCanceled[c.index] = true
			c.batch.groups[c.index].dropCall()
			c.batch.whole.dropCall()
		}
	}
}

// Context returns a child of the stream's context that ends when no caller of the batch waits any more,
// because all calls have been canceled or the longest of their timeouts has passed.
func (b *Batch) Context() context.Context { return b.ctx }

// ContextOf is like Context, for some of the calls. No call may be named in two calls of ContextOf. The
// caller must call release when the calls have been answered.
func (b *Batch) ContextOf(indexes ...int) (_ context.Context, release context.CancelFunc) {
	group := new(callGroup)
	var timeoutMs int64
	b.session.mu.Lock()
	defer b.session.mu.Unlock()
	for _, i := range indexes {
		b.groups[i], timeoutMs = group, max(timeoutMs, b.Calls[i].TimeoutMs)
		if !b.isCanceled[i] {
			group.wanted++
		}
	}
	ctx, cancel := context.WithDeadline(b.ctx, b.deadlineAfter(timeoutMs))
	group.cancel = cancel
	if group.wanted == 0 {
		cancel()
	}
	return ctx, cancel
}

// IsCanceled reports whether the caller of a call has canceled it.
func (b *Batch) IsCanceled(index int) bool {
	b.session.mu.Lock()
	defer b.session.mu.Unlock()
	return b.isCanceled[index]
}

// Answer adds the reply to a call to the next response. Each call must be answered once.
func (b *Batch) Answer(index int, reply *tkcoordv1.Reply) {
	w := &b.replies[index]
	w.Id, w.Reply = b.Calls[index].Id, reply
	s := b.session
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.unanswered, w.Id)
	s.replies = append(s.replies, w)
}

// Refuse is like Answer, and also tells the sender that this node does not serve it; see ErrRefused.
func (b *Batch) Refuse(index int, reply *tkcoordv1.Reply) {
	b.replies[index].Refused = true
	b.Answer(index, reply)
}

// Flush returns when all replies so far have been sent. Replies that are ready at the same time share a response,
// also those of different batches. Serve calls Flush when Receiver.Execute has returned.
func (b *Batch) Flush() {
	s := b.session
	s.sending <- struct{}{}
	defer func() { <-s.sending }()
	s.mu.Lock()
	replies := s.replies
	s.replies = nil
	s.mu.Unlock()
	for len(replies) > 0 && s.sendErr == nil {
		n := 0
		for bytes := 0; n < len(replies) && bytes < fullResponseBytes; n++ {
			bytes += len(replies[n].Reply.GetResponse()) + len(replies[n].Reply.GetStatus())
		}
		s.sendErr = s.stream.Send(&tkcoordv1.ForwardResponse{Replies: replies[:n]})
		replies = replies[n:]
	}
}
