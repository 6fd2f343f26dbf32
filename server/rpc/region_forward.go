package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
)

// A forwardStream is the parent's side of one Region.Forward stream.
type forwardStream struct {
	*Region
	stream tkcoordv1.Region_ForwardServer
	// sending holds a token while a response is being sent.
	sending chan struct{}

	mu sync.Mutex // guards the fields below
	// cancels has the function that cancels each call in progress, by the call's ID.
	cancels map[uint64]context.CancelFunc
	// replies holds the replies for the next response.
	replies []*tkcoordv1.ForwardedReply
}

// Forward executes the calls that a region cannot decide itself; see region.proto. Each call has a
// goroutine of its own, so a call that waits for a recall or a lock delays no other.
func (r *Region) Forward(stream tkcoordv1.Region_ForwardServer) error {
	ctx := stream.Context()
	s := &forwardStream{Region: r, stream: stream, sending: make(chan struct{}, 1), cancels: make(map[uint64]context.CancelFunc)}
	requests, failed := make(chan *tkcoordv1.RegionForwardRequest), make(chan error, 1)
	go func() { failed <- s.receiveRequests(requests) }() // The goroutine ends with the stream.
	inProgress := semaphore.NewWeighted(maxStreamItems)
	var serving sync.WaitGroup
	defer serving.Wait()
	for {
		select {
		case req := <-requests:
			if err := inProgress.Acquire(ctx, int64(len(req.Calls))); err != nil {
				return err
			}
			contexts := s.startCalls(ctx, req.Calls)
			s.cancelCalls(req.Canceled)
			serving.Go(func() {
				defer inProgress.Release(int64(len(req.Calls)))
				s.serveBatch(ctx, req, contexts)
			})
		case err := <-failed:
			return err
		case <-r.edges.drain:
			return nil
		case <-finishSoon(ctx):
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// receiveRequests passes the requests of the stream to requests. It returns nil when the region has
// closed its side of the stream.
func (s *forwardStream) receiveRequests(requests chan<- *tkcoordv1.RegionForwardRequest) error {
	for {
		req, err := s.stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case len(req.Calls) > wire.MaxForwardedCalls:
			want := fmt.Sprintf("at most %d", wire.MaxForwardedCalls)
			return toStatus(&fsm.FieldError{Field: "calls", Value: fmt.Sprint(len(req.Calls), " of them"), Want: want}, "", s.edges.log)
		}
		select {
		case requests <- req:
		case <-s.stream.Context().Done():
			return s.stream.Context().Err()
		}
	}
}

// A callContext is the context of one forwarded call.
type callContext struct {
	context.Context
	cancel context.CancelFunc
}

// startCalls returns a context for each call, which ends at the call's timeout or with cancelCalls.
func (s *forwardStream) startCalls(ctx context.Context, calls []*tkcoordv1.ForwardedCall) []callContext {
	contexts := make([]callContext, len(calls))
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, w := range calls {
		c := &contexts[i]
		c.Context, c.cancel = context.WithTimeout(ctx, time.Duration(min(w.TimeoutMs, maxBatchTimeout.Milliseconds()))*time.Millisecond)
		s.cancels[w.Id] = c.cancel
	}
	return contexts
}

func (s *forwardStream) cancelCalls(ids []uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range ids {
		if cancel := s.cancels[id]; cancel != nil {
			cancel()
		}
	}
}

// serveBatch executes the calls of one request, and returns when all replies are sent. The request
// passes the gate as a whole.
func (s *forwardStream) serveBatch(ctx context.Context, req *tkcoordv1.RegionForwardRequest, contexts []callContext) {
	if len(req.Calls) == 0 {
		return
	}
	defer func() {
		for _, c := range contexts {
			c.cancel()
		}
	}()
	if err := s.authorizeJoined(ctx, req.Identity, false); err != nil {
		s.failCalls(req.Calls, err, true)
		return
	}
	region := CallerOf(ctx)
	region.Identity = access.Identity{Name: req.Identity.GetRegion(), Role: access.Region} // A cluster may authenticate nobody.
	region.Node, region.Wall = "", 0
	expandHeaders(req.Calls)
	priority, weight, timeout := admission.High, admission.CallWeight, time.Duration(0)
	for i, w := range req.Calls {
		deadline, _ := contexts[i].Deadline()
		priority, timeout = min(priority, priorityOfForwarded(w.Call)), max(timeout, time.Until(deadline))
		weight += itemWeight + admission.Weigh(w.Call.GetRequest()) - admission.CallWeight
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	gated := s.edges.dispatcher.gate.NewCall(ctx, s.gateName(ctx, req.Policy), priority)
	defer gated.Finish()
	if err := gated.AdmitWeight(weight, proto.Size(req)); err != nil {
		s.failCalls(req.Calls, err, false)
		return
	}
	var undecided atomic.Int64
	undecided.Store(int64(len(req.Calls)))
	var serving sync.WaitGroup
	for i, w := range req.Calls {
		serving.Go(func() {
			var c call
			c.decodeCall(w.Call)
			c.maxPark, c.deadline = time.Duration(w.Call.GetMaxWaitNs()), deadlineAfter(time.Now(), w.Call.GetTimeLeftMs())
			if c.err == nil {
				c.err = s.serveForwarded(withCaller(gated.Within(contexts[i]), nil), &region, &c)
			}
			if undecided.Add(-1) == 0 {
				admission.Yield(gated) // The region can delay sending for as long as it likes.
			}
			reply := &tkcoordv1.ForwardedReply{Id: w.Id, Reply: &tkcoordv1.Reply{}}
			c.encodeReply(reply.Reply, nil, s.edges.log)
			s.sendReplies(reply)
		})
	}
	serving.Wait()
}

// expandHeaders replaces each batch header without a sequence ID by a copy of the first header in calls
// that has the same nonce. A region abbreviates repeated headers in that way.
func expandHeaders(calls []*tkcoordv1.ForwardedCall) {
	firsts := make(map[uint64]*tkcoordv1.BatchHeader)
	for _, w := range calls {
		h := w.Call.GetBatch()
		switch first := firsts[h.GetNonce()]; {
		case h == nil:
		case first == nil:
			firsts[h.Nonce] = h
		case len(h.SequenceId) == 0 && len(first.Unacknowledged) <= fsm.MaxUnacknowledged:
			h.SequenceId, h.Epochs, h.Number, h.Unacknowledged = first.SequenceId, first.Epochs, first.Number, first.Unacknowledged
		}
	}
}

// gateName returns the name under which a region's calls under a policy take turns in the gate. Each
// policy has its own turn, so that a flood under one policy does not get the others shed.
func (s *forwardStream) gateName(ctx context.Context, policy string) string {
	name := callerIn(ctx).gateName()
	if s.edges.dispatcher.catalog.find(policy) == nil {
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

// failCalls replies to calls that were not executed with the status error err.
func (s *forwardStream) failCalls(calls []*tkcoordv1.ForwardedCall, err error, refused bool) {
	reply := &tkcoordv1.Reply{Status: encodeStatus(status.Convert(err))}
	replies := make([]*tkcoordv1.ForwardedReply, len(calls))
	for i, w := range calls {
		replies[i] = &tkcoordv1.ForwardedReply{Id: w.Id, Reply: reply, Refused: refused}
	}
	s.sendReplies(replies...)
}

// sendReplies returns when the replies are sent. Replies that are ready at the same time share a response.
func (s *forwardStream) sendReplies(replies ...*tkcoordv1.ForwardedReply) {
	s.mu.Lock()
	for _, r := range replies {
		delete(s.cancels, r.Id)
	}
	s.replies = append(s.replies, replies...)
	s.mu.Unlock()
	runtime.Gosched() // Let the other calls of the same log entry add their replies.
	s.sending <- struct{}{}
	defer func() { <-s.sending }()
	s.mu.Lock()
	res := &tkcoordv1.RegionForwardResponse{Replies: s.replies}
	s.replies = nil
	s.mu.Unlock()
	if len(res.Replies) > 0 {
		_ = s.stream.Send(res) // A failure ends the stream, and the region retries the calls that it can.
	}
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
