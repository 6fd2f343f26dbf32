package rpc

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/callstream"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
)

// Forward executes the calls that a region cannot decide itself; see region.proto.
func (r *Region) Forward(stream tkcoordv1.Region_ForwardServer) error {
	return serveCalls(stream, r.edges.log, callstream.Receiver{MaxCalls: wire.MaxForwardedCalls, Execute: r.serveBatch, Drain: r.edges.drain})
}

// serveBatch executes the calls of one request, which passes the gate as a whole. Each call has a
// goroutine of its own, so a call that waits for a recall or a lock delays no other.
func (r *Region) serveBatch(b *callstream.Batch) {
	ctx := b.Context()
	if err := r.authorizeJoined(ctx, b.Identity, false); err != nil {
		answerAll(b, b.Refuse, err)
		return
	}
	region := CallerOf(ctx)
	region.Identity = access.Identity{Name: b.Identity.GetRegion(), Role: access.Region} // A cluster may authenticate nobody.
	region.Node, region.Wall = "", 0
	priority, weight := admission.High, admission.CallWeight
	for _, w := range b.Calls {
		priority = min(priority, priorityOfForwarded(w.Call))
		weight += itemWeight + admission.Weigh(w.Call.GetRequest()) - admission.CallWeight
	}
	gated := r.edges.dispatcher.gate.NewCall(ctx, r.gateName(ctx, b.Policy), priority)
	defer gated.Finish()
	if err := gated.AdmitWeight(weight, proto.Size(b.ForwardRequest)); err != nil {
		answerAll(b, b.Answer, err)
		return
	}
	var undecided atomic.Int64
	undecided.Store(int64(len(b.Calls)))
	var serving sync.WaitGroup
	for i := range b.Calls {
		serving.Go(func() {
			ctx, release := b.ContextOf(i)
			defer release()
			b.Answer(i, r.serveCall(gated.Within(ctx), &region, b.Calls[i].Call))
			if undecided.Add(-1) == 0 {
				admission.Yield(gated) // The region can delay sending for as long as it likes.
			}
			runtime.Gosched() // Let the other calls of the same log entry add their replies.
			b.Flush()
		})
	}
	serving.Wait()
}

// answerAll uses answer to give all calls of a batch the status error err.
func answerAll(b *callstream.Batch, answer func(int, *tkcoordv1.Reply), err error) {
	reply := &tkcoordv1.Reply{Status: encodeStatus(status.Convert(err))}
	for i := range b.Calls {
		answer(i, reply)
	}
}

// gateName returns the name under which a region's calls under a policy take turns in the gate. Each
// policy has its own turn, so that a flood under one policy does not get the others shed.
func (r *Region) gateName(ctx context.Context, policy string) string {
	name := callerIn(ctx).gateName()
	if r.edges.dispatcher.catalog.find(policy) == nil {
		return name
	}
	return name + "/" + policy
}

// priorityOfForwarded returns the priority of a call that has not been decoded yet.
func priorityOfForwarded(w *tkcoordv1.Call) admission.Priority {
	if n := int(w.GetOperation()); n < len(operations) && operations[n] != nil {
		return operations[n].priority
	}
	return admission.Normal
}

// serveCall decodes and executes one call of a region, and returns its reply.
func (r *Region) serveCall(ctx context.Context, region *Caller, w *tkcoordv1.Call) *tkcoordv1.Reply {
	var c call
	c.decodeCall(w)
	c.maxPark, c.deadline = time.Duration(w.GetMaxWaitNs()), deadlineAfter(time.Now(), w.GetTimeLeftMs())
	if c.err == nil {
		c.err = r.serveForwarded(withCaller(ctx, nil), region, &c)
	}
	reply := new(tkcoordv1.Reply)
	c.encodeReply(reply, nil, r.edges.log)
	return reply
}

// serveForwarded executes a call that a region has forwarded. It first authorizes the call, and scopes its
// idempotency key, owner, edge ID, ticket and sequence to that region.
func (r *Region) serveForwarded(ctx context.Context, caller *Caller, c *call) (err error) {
	if c.needs == policy.FleetLease && len(r.fleetGate.secrets()) > 0 {
		// Check the Fleet secret here, because the region may have none configured.
		if err := r.fleetGate.checkDigest(c.secretDigest); err != nil {
			return err
		}
	}
	if err := r.authorizeForwarded(caller, c); err != nil {
		return err
	}
	d, region := r.edges.dispatcher, caller.Name
	// If this cluster is itself a region, its local policies are not visible to its own regions.
	if _, own := d.policiesByOwner(c); own != "" && d.parentState().Owner != "" {
		return fmt.Errorf("policy: %s: %w", quoted(own), fsm.ErrUnknownPolicy)
	}
	c.scope, c.owner = regionScope(region, c.scope), fsm.RegionOwner(region).Member(c.owner.String())
	if len(c.reservationOwner) > 0 {
		c.reservationOwner = regionScope(region, c.reservationOwner)
	}
	ctx = context.WithValue(ctx, ownerKey{}, c.owner)
	if c.batch != nil {
		c.batch.SequenceId = scopedSequence(regionScope(region, nil), c.batch.SequenceId)
	}
	if c.charge != nil {
		return r.serveCharge(ctx, c)
	}
	switch req := c.req.(type) {
	case *tkcoordv1.AcquireRequest:
		if len(region)+1+len(req.EdgeId) <= fsm.MaxEdgeIDLen {
			req.EdgeId = region + "/" + req.EdgeId
		}
		req.Ticket = scopedTicket(c.scope, req.Ticket)
		c.res, err = r.edges.Acquire(ctx, req)
	case *tkcoordv1.ReleaseTicketRequest:
		req.Ticket = scopedTicket(c.scope, req.Ticket)
		c.res, err = r.edges.ReleaseTicket(ctx, req)
	case *tkcoordv1.EndSequenceRequest:
		req.SequenceId = scopedSequence(regionScope(region, nil), req.SequenceId)
		c.res, err = r.edges.endSequence(ctx, req)
	default:
		err = d.dispatchToLog(ctx, c)
		if err == nil && c.isKeyCall() && c.read == nil {
			d.awaitHomes(ctx, c)
			d.awaitKeyChange(ctx, c)
		}
	}
	return err
}

// serveCharge decides the charge that a region has forwarded in c, and stores the result in c.
func (r *Region) serveCharge(ctx context.Context, c *call) error {
	res, err := r.edges.server.charges.decider.DecideForRegion(r.edges.dispatcher.traceContext(ctx, c), c.chargeRequest())
	c.setChargeResult(res)
	return err
}
