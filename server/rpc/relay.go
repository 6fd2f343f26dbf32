package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// Relay serves tkcoord.v1.Relay, through which followers forward calls to the leader.
type Relay struct {
	tkcoordv1.UnimplementedRelayServer
	*backend
}

// maxConcurrentBatches bounds how many batches of one stream are executed concurrently. A
// well-behaved node sends at most route.MaxBatchesInFlight.
const maxConcurrentBatches = 16

// Run executes calls until the other node closes the stream, that node's credentials are about to
// expire or have become invalid, or this node shuts down; see relay.proto.
func (r *Relay) Run(stream tkcoordv1.Relay_RunServer) error {
	return serveCalls(stream, r.log, callstream.Receiver{
		MaxCalls: route.MaxBatchCalls, MaxRequests: maxConcurrentBatches, Execute: r.serveBatch, Drain: r.drain,
	})
}

// Wait is like Run for the charges that stand in this leader's queues; see relay.proto.
func (r *Relay) Wait(stream tkcoordv1.Relay_WaitServer) error {
	return serveCalls(stream, r.log, callstream.Receiver{MaxCalls: route.MaxBatchCalls, Execute: r.answerBatchAtTurns, Drain: r.drain})
}

// answerBatchAtTurns answers each call of a batch at its turn. The calls skip the gate, which they have passed when they joined their
// queues.
func (r *Relay) answerBatchAtTurns(b *callstream.Batch) {
	var waiting sync.WaitGroup
	for _, g := range groupByCaller(b.ForwardRequest, func(index int, err error) { r.fail(b, index, err) }) {
		for n, i := range g.indexes {
			waiting.Go(func() { r.answerAtTurn(b, i, g.callers[n]) })
		}
	}
	b.Flush()
	waiting.Wait()
}

// answerAtTurn answers one call of a batch at its turn.
func (r *Relay) answerAtTurn(b *callstream.Batch, index int, caller *incoming.Caller) {
	defer b.Flush()
	ctx, release := b.ContextOf(index)
	defer release()
	c, err := r.accept(ctx, b, index, caller)
	if err == nil {
		err = r.router.WaitAsLeader(ctx, c)
	}
	if err != nil {
		r.fail(b, index, err)
		return
	}
	reply := new(tkcoordv1.Reply)
	r.router.EncodeReply(c, reply, nil)
	b.Answer(index, reply)
}

// serveCalls serves a stream of forwarded calls, which ends gracefully before its caller loses its authorization.
func serveCalls(stream callstream.ServerStream, log *slog.Logger, r callstream.Receiver) error {
	r.Finish = guard.FinishSoon(stream.Context())
	err := callstream.Serve(stream, r)
	if _, isInvalid := errors.AsType[*fsm.FieldError](err); isInvalid {
		return rpcerr.Status(err, "", log)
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
		g.ticket, err = r.guard.Gate().Enqueue(b.Context(), g.request)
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
	var accepted []*route.Call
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
	r.router.ExecuteRelayed(ctx, accepted)
	for _, g := range groups {
		g.ticket.Done()
	}
	replies := make([]tkcoordv1.Reply, len(accepted)) // All replies share one allocation.
	var buffer []byte                                 // All encoded responses share this buffer.
	for n, c := range accepted {
		if err := c.Err(); err != nil {
			replies[n].Status = r.router.EncodeFailure(err)
		} else {
			buffer = r.router.EncodeReply(c, &replies[n], buffer)
		}
	}
	for n, i := range indexes {
		b.Answer(i, &replies[n])
	}
}

// accept decodes and authorizes one call of a batch. caller is nil for the relaying node's own calls.
func (r *Relay) accept(ctx context.Context, b *callstream.Batch, index int, caller *incoming.Caller) (*route.Call, error) {
	if b.IsCanceled(index) {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Canceled)
	}
	c, err := route.DecodeCall(b.Calls[index].Call)
	if err != nil {
		return nil, err
	}
	if err := r.guard.AuthorizeRelayed(ctx, caller, describeForwarded(c)); err != nil {
		return nil, err
	}
	r.router.Confine(c, caller)
	return c, nil
}

// describeForwarded returns what the guard needs to know about a forwarded call.
func describeForwarded(c *route.Call) guard.Forwarded {
	return guard.Forwarded{Method: c.Method(), Request: c.Request.Value(), FleetDigest: c.FleetDigest()}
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
	b.Answer(index, &tkcoordv1.Reply{Status: r.router.EncodeFailure(err)})
}
