package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// Relay serves tkcoord.v1.Relay, through which followers forward calls to the leader.
type Relay struct {
	tkcoordv1.UnimplementedRelayServer
	dispatcher *dispatcher
	// authorize is Server.authorizeRelayed.
	authorize func(ctx context.Context, who *Caller, c *call) error
	log       *slog.Logger
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

const (
	// maxConcurrentBatches bounds how many batches of one stream are executed concurrently. A
	// well-behaved node sends at most maxBatchesInFlight.
	maxConcurrentBatches = 16
	// maxBatchTimeout caps the timeout that a batch asks for.
	maxBatchTimeout = time.Minute
)

// Run executes batches until the other node closes the stream, that node's credentials are about to
// expire or have become invalid, or this node shuts down. Run then finishes the batches that it has
// started and closes the stream without an error, which tells the other node that calls without a
// reply were not executed.
func (r *Relay) Run(stream tkcoordv1.Relay_RunServer) error {
	batches := make(chan *tkcoordv1.RunRequest)
	go func() { // The goroutine ends with the stream.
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
					r.log.Debug("failed to send a relay response", "err", err)
				}
				return nil
			})
		}
	}
}

// serveBatch admits, decodes, authorizes and executes the calls of one batch, and returns a reply for
// each call. The calls of each caller pass the gate together, under that caller's name.
func (r *Relay) serveBatch(ctx context.Context, req *tkcoordv1.RunRequest) *tkcoordv1.RunResponse {
	ctx, cancel := context.WithTimeout(ctx, min(time.Duration(req.TimeoutMs)*time.Millisecond, maxBatchTimeout))
	defer cancel()
	all := make([]call, len(req.Calls))
	// The groups that need not wait are executed together, so that they share a log entry.
	var admitted []*relayedGroup
	var waiting sync.WaitGroup
	for _, g := range groupByCaller(req, all) {
		var err error
		g.ticket, err = r.dispatcher.gate.Enqueue(ctx, g.request)
		switch {
		case err != nil:
			g.refuse(err)
		case g.ticket.Queued():
			waiting.Go(func() {
				if err := g.ticket.Wait(ctx); err != nil {
					g.refuse(err)
					return
				}
				r.execute(ctx, g)
			})
		default:
			admitted = append(admitted, g)
		}
	}
	r.execute(ctx, admitted...)
	waiting.Wait()
	res := &tkcoordv1.RunResponse{Id: req.Id, Replies: make([]*tkcoordv1.Reply, len(all))}
	replies := make([]tkcoordv1.Reply, len(all)) // All replies share one allocation.
	var buffer []byte                            // All encoded responses share this buffer.
	for i := range all {
		buffer = all[i].encodeReply(&replies[i], buffer, r.log)
		res.Replies[i] = &replies[i]
	}
	return res
}

// execute decodes, authorizes and executes the calls of groups that have been admitted.
func (r *Relay) execute(ctx context.Context, groups ...*relayedGroup) {
	var accepted []*call
	for _, g := range groups {
		for _, m := range g.members {
			c := m.call
			c.decodeCall(m.wire)
			if c.err == nil {
				c.err = r.authorize(ctx, m.caller, c)
			}
			if c.err == nil {
				r.dispatcher.confine(c, m.caller)
				accepted = append(accepted, c)
			}
		}
	}
	// NB: The linger time is 0, because a batch that waited for other commands would occupy one of
	// the few batches that a node may have in flight.
	r.dispatcher.executeAsLeader(ctx, 0, accepted...)
	for _, g := range groups {
		g.ticket.Done()
	}
}

// encodeReply stores the result of c in reply. It appends the encoded response to buffer and
// returns the extended buffer.
func (c *call) encodeReply(reply *tkcoordv1.Reply, buffer []byte, log *slog.Logger) []byte {
	err := c.err
	if err == nil && c.charge != nil {
		c.charged, err = c.chargeResult(nil)
	}
	if err == nil {
		if res := &c.charged; c.charge != nil {
			c.res, reply.Balances = wire.ChargeResponse(c.charge, res.Decisions, res.Reservation), wire.BalancesToProto(res.Balances)
		}
		longer, marshalErr := proto.MarshalOptions{}.MarshalAppend(buffer, c.res)
		if marshalErr == nil {
			reply.Response, reply.Index, reply.ClockMs = longer[len(buffer):len(longer):len(longer)], c.index, int64(c.clock)
			reply.Wait = wire.WaitToProto(c.wait)
			return longer
		}
		err = fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, marshalErr)
	}
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if errors.Is(err, transport.ErrNotProposed) {
		// NB: The batch ran out of time, but the caller may still have time. ErrNotLeader makes the
		// relaying node retry.
		err = wire.WithMessage(transport.ErrNotLeader, err.Error())
	}
	s := status.Convert(toStatus(err, "", log)).Proto()
	if timedOut { // The reason still says whether the call may have taken effect.
		s.Code = int32(codes.DeadlineExceeded)
	}
	reply.Status = encodeStatus(status.FromProto(s))
	return buffer
}
