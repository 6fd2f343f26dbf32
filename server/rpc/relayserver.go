package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Relay serves tkcoord.v1.Relay: calls that other nodes pass on.
type Relay struct {
	tkcoordv1.UnimplementedRelayServer
	dispatcher *dispatcher
	authorize  func(ctx context.Context, who *Caller, c *call) error // see Server.authorizeRelayed
	log        *slog.Logger
	drain      <-chan struct{} // closed when the node begins to shut down
}

const (
	// maxConcurrentBatches bounds the batches of one stream that are answered at the same
	// time. Other nodes send fewer.
	maxConcurrentBatches = 16
	// maxBatchTimeout bounds how long a batch may take, whatever it asks for.
	maxBatchTimeout = time.Minute
)

// Run answers batches until the other node closes the stream, its credentials are about to end,
// or this node shuts down. Then it finishes the batches that it has begun, and ends the stream without
// an error. So the other node knows that calls without an answer were not executed.
func (r *Relay) Run(stream tkcoordv1.Relay_RunServer) error {
	batches := make(chan *tkcoordv1.RunRequest)
	go func() { // ends with the stream
		defer close(batches)
		for req, err := stream.Recv(); err == nil; req, err = stream.Recv() {
			select {
			case batches <- req:
			case <-stream.Context().Done():
			}
		}
	}()
	var sending sync.Mutex
	var serving errgroup.Group
	serving.SetLimit(maxConcurrentBatches)
	defer func() { _ = serving.Wait() }() // The goroutines return no errors.
	for {
		select {
		case <-r.drain:
			return nil
		case <-finishSoon(stream.Context()):
			return nil
		case req := <-batches:
			if len(req.GetCalls()) == 0 {
				return nil // The stream has ended, or the other node has sent an invalid, empty batch.
			}
			serving.Go(func() error {
				res := r.serveBatch(stream.Context(), req)
				sending.Lock()
				defer sending.Unlock()
				if err := stream.Send(res); err != nil {
					r.log.Debug("answer not sent", "err", err)
				}
				return nil
			})
		}
	}
}

// serveBatch answers the calls of a batch.
func (r *Relay) serveBatch(ctx context.Context, req *tkcoordv1.RunRequest) *tkcoordv1.RunResponse {
	ctx, cancel := context.WithTimeout(ctx, min(time.Duration(req.TimeoutMs)*time.Millisecond, maxBatchTimeout))
	defer cancel()
	all := make([]call, len(req.Calls))
	readable := make([]*call, 0, len(all))         // and allowed
	callers := make([]*Caller, 1+len(req.Callers)) // the first is the other node
	for i, w := range req.Callers {
		callers[1+i] = callerFromWire(w)
	}
	// Each call has its own limit on its decoded size. To bound their sum, only those calls are decoded
	// that line.nextBatch could have put into one batch.
	decodedBytes := 0
	for i := range all {
		c := &all[i]
		switch {
		case i >= maxBatchCalls:
			c.err = &fsm.FieldError{Field: "calls", Value: fmt.Sprintf("%d of them", len(all)), Want: fmt.Sprintf("at most %d", maxBatchCalls)}
		case decodedBytes >= maxBatchBytes:
			c.err = fmt.Errorf("calls: a batch ends after %d bytes of requests: %w", maxBatchBytes, transport.ErrTooLarge)
		default:
			c.decodeCall(req.Calls[i])
			decodedBytes += len(req.Calls[i].GetRequest())
		}
		by := uint32(0)
		if i < len(req.CallerIndexes) {
			by = req.CallerIndexes[i]
		}
		if c.err == nil && int(by) >= len(callers) {
			c.err = &fsm.FieldError{Field: "asked_by", Value: fmt.Sprint(by), Want: fmt.Sprintf("at most %d", len(req.Callers))}
		}
		if c.err == nil {
			c.err = r.authorize(ctx, callers[by], c)
		}
		if c.err == nil {
			r.dispatcher.confine(c, callers[by])
			readable = append(readable, c)
		}
	}
	r.dispatcher.executeAsLeader(ctx, 0, readable...) // NB: not patiently, since few batches of a node are under way at once
	res := &tkcoordv1.RunResponse{Id: req.Id, Replies: make([]*tkcoordv1.Reply, len(all))}
	replies := make([]tkcoordv1.Reply, len(all)) // one allocation for all
	var buffer []byte                            // of all responses
	for i := range all {
		buffer = all[i].encodeReply(&replies[i], buffer, r.log)
		res.Replies[i] = &replies[i]
	}
	return res
}

// encodeReply puts the answer to a call on the wire. It appends to buffer, and returns it.
func (c *call) encodeReply(to *tkcoordv1.Reply, buffer []byte, log *slog.Logger) []byte {
	err := c.err
	if err == nil {
		longer, marshalErr := proto.MarshalOptions{}.MarshalAppend(buffer, c.res)
		if marshalErr == nil {
			to.Response, to.Index, to.ClockMs = longer[len(buffer):len(longer):len(longer)], c.index, int64(c.clock)
			return longer
		}
		err = fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, marshalErr)
	}
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if errors.Is(err, transport.ErrNotProposed) { // NB: the batch was out of time, which need not be true of the caller
		err = wire.WithMessage(transport.ErrNotLeader, err.Error())
	}
	s := status.Convert(toStatus(err, "", log)).Proto()
	if timedOut { // The reason still says whether the call may have taken effect.
		s.Code = int32(codes.DeadlineExceeded)
	}
	s.Message = strings.ToValidUTF8(s.Message, "?")
	to.Status, _ = proto.Marshal(s) // it is valid now
	return buffer
}
