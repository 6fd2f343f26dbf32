package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/callstream"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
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

// maxConcurrentBatches bounds how many batches of one stream are executed concurrently. A
// well-behaved node sends at most maxBatchesInFlight.
const maxConcurrentBatches = 16

// Run executes calls until the other node closes the stream, that node's credentials are about to
// expire or have become invalid, or this node shuts down; see relay.proto.
func (r *Relay) Run(stream tkcoordv1.Relay_RunServer) error {
	return serveCalls(stream, r.log, callstream.Receiver{
		MaxCalls: maxBatchCalls, MaxRequests: maxConcurrentBatches, Execute: r.serveBatch, Drain: r.drain,
	})
}

// serveCalls serves a stream of forwarded calls, which ends gracefully before its caller loses its authorization.
func serveCalls(stream callstream.ServerStream, log *slog.Logger, r callstream.Receiver) error {
	r.Finish = finishSoon(stream.Context())
	err := callstream.Serve(stream, r)
	if _, isInvalid := errors.AsType[*fsm.FieldError](err); isInvalid {
		return toStatus(err, "", log)
	}
	return err
}

// serveBatch admits, decodes, authorizes and executes the calls of one batch. The calls of each caller pass
// the gate together, under that caller's name. Those that must wait there delay no others.
func (r *Relay) serveBatch(b *callstream.Batch) {
	// The groups that need not wait are executed together, so that they share a log entry.
	var admitted []*relayedGroup
	var waiting sync.WaitGroup
	defer waiting.Wait()
	for _, g := range groupByCaller(b.ForwardRequest, func(index int, err error) { r.fail(b, index, err) }) {
		var err error
		g.ticket, err = r.dispatcher.gate.Enqueue(b.Context(), g.request)
		switch {
		case err != nil:
			r.refuse(b, g, err)
		case g.ticket.Queued():
			waiting.Go(func() { r.executeInTurn(b, g) })
		default:
			admitted = append(admitted, g)
		}
	}
	r.execute(b.Context(), b, admitted...)
	b.Flush()
}

// executeInTurn executes a group that waits in the gate, unless all of its calls are canceled or time out first.
func (r *Relay) executeInTurn(b *callstream.Batch, g *relayedGroup) {
	defer b.Flush()
	ctx, release := b.ContextOf(g.indexes...)
	defer release()
	if err := g.ticket.Wait(ctx); err != nil {
		r.refuse(b, g, err)
		return
	}
	r.execute(ctx, b, g)
}

// execute decodes, authorizes, executes and answers the calls of groups that have been admitted.
func (r *Relay) execute(ctx context.Context, b *callstream.Batch, groups ...*relayedGroup) {
	var accepted []*call
	var indexes []int // indexes has the index in b of each accepted call.
	for _, g := range groups {
		for n, i := range g.indexes {
			c, err := r.accept(ctx, b, i, g.callers[n])
			if err != nil {
				r.fail(b, i, err)
				continue
			}
			accepted, indexes = append(accepted, c), append(indexes, i)
		}
	}
	// NB: The linger time is 0, because a batch that waited for other commands would occupy one of
	// the few batches that a node may have in flight.
	r.dispatcher.executeAsLeader(ctx, 0, accepted...)
	for _, g := range groups {
		g.ticket.Done()
	}
	replies := make([]tkcoordv1.Reply, len(accepted)) // All replies share one allocation.
	var buffer []byte                                 // All encoded responses share this buffer.
	for n, c := range accepted {
		buffer = c.encodeReply(&replies[n], buffer, r.log)
	}
	for n, i := range indexes {
		b.Answer(i, &replies[n])
	}
}

// accept decodes and authorizes one call of a batch. caller is nil for the relaying node's own calls.
func (r *Relay) accept(ctx context.Context, b *callstream.Batch, index int, caller *Caller) (*call, error) {
	if b.IsCanceled(index) {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Canceled)
	}
	c := new(call)
	c.decodeCall(b.Calls[index].Call)
	if c.err != nil {
		return nil, c.err
	}
	if err := r.authorize(ctx, caller, c); err != nil {
		return nil, err
	}
	r.dispatcher.confine(c, caller)
	return c, nil
}

// refuse fails all calls of a group with an error of the gate.
func (r *Relay) refuse(b *callstream.Batch, g *relayedGroup, err error) {
	if errors.Is(err, admission.ErrOverloaded) {
		err = admission.Status(err)
	} else {
		err = fmt.Errorf("%w: %w", transport.ErrNotProposed, err)
	}
	for _, i := range g.indexes {
		r.fail(b, i, err)
	}
}

// fail answers a call that has not been executed.
func (r *Relay) fail(b *callstream.Batch, index int, err error) {
	reply := new(tkcoordv1.Reply)
	(&call{err: err}).encodeReply(reply, nil, r.log)
	b.Answer(index, reply)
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
