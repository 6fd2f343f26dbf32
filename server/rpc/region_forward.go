package rpc

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// Forward executes the calls that a region cannot decide itself; see region.proto.
func (r *Region) Forward(stream tkcoordv1.Region_ForwardServer) error {
	return serveCalls(stream, r.log, callstream.Receiver{MaxCalls: wire.MaxForwardedCalls, Execute: r.serveBatch, Drain: r.drain})
}

// serveBatch executes the calls of one request, which passes the gate as a whole. Each call has a
// goroutine of its own, so a call that waits for a recall or a lock delays no other.
func (r *Region) serveBatch(b *callstream.Batch) {
	ctx := b.Context()
	if err := r.authorizeJoined(ctx, b.Identity, false); err != nil {
		answerAll(b, b.Refuse, err)
		return
	}
	region := incoming.CallerOf(ctx)
	region.Identity = access.Identity{Name: b.Identity.GetRegion(), Role: access.Region} // A cluster may authenticate nobody.
	region.Node, region.Wall = "", 0
	priority, weight := admission.High, admission.CallWeight
	for _, w := range b.Calls {
		priority = min(priority, route.PriorityOf(w.Call))
		weight += admission.ItemWeight + admission.Weigh(w.Call.GetRequest()) - admission.CallWeight
	}
	gated := r.guard.Gate().NewCall(ctx, r.gateNameFor(ctx, b.Policy), priority)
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
	reply := &tkcoordv1.Reply{Status: rpcerr.Encode(status.Convert(err))}
	for i := range b.Calls {
		answer(i, reply)
	}
}

// gateNameFor returns the name under which a region's calls under a policy take turns in the gate. Each
// policy has its own turn, so that a flood under one policy does not get the others shed.
func (r *Region) gateNameFor(ctx context.Context, policy string) string {
	name := incoming.FromContext(ctx).Caller.GateName()
	if r.catalog.Lookup(policy) == nil {
		return name
	}
	return string(bound.Owner(name).For(policy))
}

// serveCall executes one call of a region, and returns its reply.
func (r *Region) serveCall(ctx context.Context, region *incoming.Caller, w *tkcoordv1.Call) *tkcoordv1.Reply {
	reply := new(tkcoordv1.Reply)
	c, err := r.executeCall(ctx, region, w)
	if err != nil {
		reply.Status = r.router.EncodeFailure(err)
	} else {
		r.router.EncodeReply(c, reply, nil)
	}
	return reply
}

// executeCall decodes, authorizes and executes one call of a region.
func (r *Region) executeCall(ctx context.Context, region *incoming.Caller, w *tkcoordv1.Call) (*route.Call, error) {
	c, err := route.DecodeCall(w)
	if err != nil {
		return nil, err
	}
	granted, err := r.guard.AuthorizeFromRegion(region, describeForwarded(c))
	if err != nil {
		return nil, err
	}
	return c, r.services.ServeForwarded(ctx, region, &granted, c)
}
