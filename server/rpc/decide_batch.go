package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// weighBatch returns the weight and the size in bytes with which a valid request passes the gate. The
// command of each item repeats the list of unacknowledged batches, so a request of 25 KB can put 8 MB
// into the log.
func weighBatch(req *tkcoordv1.DecideRequest) (weight, bytes int) {
	listBytes, previous := 0, uint64(0)
	for _, n := range req.Header.Unacknowledged {
		listBytes, previous = listBytes+protowire.SizeVarint(n-previous), n
	}
	repeated := listBytes * len(req.Items)
	weight = admission.CallWeight + repeated/admission.BytesPerWeight
	for _, item := range req.Items {
		weight += admission.ItemWeight + len(item.GetCharge().GetParts()) - 1
	}
	return weight, proto.Size(req) + repeated
}

// An itemBatch is one request of a Decide stream while the node serves it.
type itemBatch struct {
	*backend
	req *tkcoordv1.DecideRequest
	// begin is when the node started on the request.
	begin time.Time
	// owner is the caller against whose part of the bounds the items count.
	owner bound.Owner
	// skipsCache is incoming.Call.WantsIndex for the stream.
	skipsCache bool
}

// A batchItem is one charge of an itemBatch.
type batchItem struct {
	decide.Item
	// span is nil if tracing is off.
	span trace.Span
}

// serveItems decides the items of one request, and passes their results to send. The items that this
// cluster's log decides at the first attempt are proposed together, and their results make up the
// first response. Each other item goes on like a unary call, and its result is sent when it is ready.
// The request passes the gate as a whole. If it is shed, the stream stays open.
func (e *Edge) serveItems(ctx context.Context, req *tkcoordv1.DecideRequest, send func(*tkcoordv1.DecideResponse)) {
	from := incoming.FromContext(ctx)
	b := &itemBatch{backend: e.backend, req: req, begin: time.Now(), owner: from.Caller.Owner(), skipsCache: from.WantsIndex}
	if err := b.validate(); err != nil {
		send(b.refusal(err))
		return
	}
	req.Header.SequenceId = incoming.ScopeSequence(incoming.CallerScope(from.Caller), req.Header.SequenceId)
	stream := ctx
	if req.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(min(req.TimeoutMs, callstream.MaxTimeout.Milliseconds()))*time.Millisecond)
		defer cancel()
	}
	gated := e.guard.Gate().NewCall(ctx, from.Caller.GateName(), admission.Normal)
	defer gated.Finish()
	if err := gated.AdmitWeight(weighBatch(req)); err != nil {
		send(b.refusal(err))
		return
	}
	ctx = gated
	done, slow := b.decideTogether(ctx)
	// The batch makes room in the gate once its items are decided, and not once their results are sent,
	// because the edge can delay sending for as long as it likes.
	var undecided atomic.Int64
	undecided.Store(int64(1 + len(slow)))
	noteDecided := func() {
		if undecided.Add(-1) == 0 {
			admission.Yield(ctx)
		}
	}
	finished := make(chan *batchItem, len(slow))
	for _, x := range slow {
		go func() { // The loop below waits for the goroutine.
			b.decideAlone(ctx, stream, x)
			noteDecided()
			finished <- x
		}()
	}
	first := b.response(ctx, done)
	noteDecided()
	send(first)
	for left := len(slow); left > 0; left -= len(done) {
		done = append(done[:0], <-finished)
		for len(finished) > 0 {
			done = append(done, <-finished)
		}
		send(b.response(ctx, done))
	}
}

// validate returns an error if the request as a whole must be refused.
func (b *itemBatch) validate() error {
	if err := b.router.CheckClusterID(b.req.ClusterId); err != nil {
		return err
	}
	next := uint32(0)
	for _, item := range b.req.Items {
		switch {
		case item.Position < next || item.Position >= fsm.MaxBatchItems:
			want := fmt.Sprintf("ascending numbers below %d", fsm.MaxBatchItems)
			return &fsm.FieldError{Field: "position", Value: fmt.Sprint(item.Position), Want: want}
		case len(item.Charge.GetParts()) == 0:
			return &fsm.FieldError{Field: "charge", Value: "no parts", Want: "at least one"}
		}
		next = item.Position + 1
	}
	header, err := wire.BatchHeaderFromProto(b.req.Header)
	if err != nil {
		return err
	}
	return header.Validate()
}

// decideTogether makes one attempt at all items that this cluster's log decides. It returns the items
// that have their result, and those that need decideAlone.
func (b *itemBatch) decideTogether(ctx context.Context) (done, slow []*batchItem) {
	items, all := make([]batchItem, len(b.req.Items)), make([]*decide.Item, len(b.req.Items))
	for i := range items {
		b.initItem(ctx, &items[i], b.req.Items[i])
		all[i] = &items[i].Item
	}
	ctx, cancel, _ := route.WithTimeout(ctx)
	defer cancel()
	b.services.Decider().Attempt(ctx, b.begin, all)
	done = make([]*batchItem, 0, len(items))
	for i := range items {
		if x := &items[i]; x.IsPending {
			slow = append(slow, x)
		} else {
			done = append(done, x)
		}
	}
	return done, slow
}

// noPoll is the decide.WaitOptions.PollMs of all items. An item that waited in a queue would keep its batch unacknowledged.
var noPoll int64

// initItem makes x the request for an item, and starts its span. It sets x.Err if the item is not
// one that a batch may have, or if the caller may not use its policies.
func (b *itemBatch) initItem(ctx context.Context, x *batchItem, item *tkcoordv1.BatchItem) {
	x.Charge, x.Err = wire.ChargeFromProto(item.Charge)
	// An item is counted and traced like the unary call that does the same.
	x.Caller = decide.Caller{Method: throttlekitv1.RateLimiter_Check_FullMethodName, Owner: b.owner}
	if x.IsCrossing() {
		x.Caller.Method = throttlekitv1.RateLimiter_Debit_FullMethodName
	}
	x.Once = decide.Once{Batch: b.req.Header, Position: item.Position, IsRetry: b.req.Retry}
	x.MaxWait = min(max(time.Duration(item.WaitMs)*time.Millisecond, time.Nanosecond), route.MaxParkTime)
	x.SkipsCache, x.Deadline = b.skipsCache, incoming.DeadlineAfter(b.begin, item.TimeLeftMs)
	x.Waiting, x.CallerMayFailOpen = waitOptionsOf(item.Charge), item.Charge.MayFailOpen
	x.Waiting.PollMs = &noPoll
	if traces := b.traces; traces != nil {
		x.span = traces.StartItem(ctx, x.Caller.Method, item.Trace)
	}
	x.Context = x.withSpan(ctx)
	switch {
	case x.Err != nil:
	case x.Mode != fsm.ModeAll || x.Reservation != nil:
		x.Err = &fsm.FieldError{Field: "charge", Value: "a mode or a reservation", Want: "neither in a batch"}
	default:
		x.Err = b.guard.CheckCharge(incoming.FromContext(ctx).Caller, x.Caller.Method, &x.Charge)
	}
}

// withSpan returns ctx with the item's span.
func (x *batchItem) withSpan(ctx context.Context) context.Context {
	if x.span == nil {
		return ctx
	}
	return trace.ContextWithSpan(ctx, x.span)
}

// answerMarginDivisor says which part of an item's time is left for its result to reach an edge; see decideAlone.
const answerMarginDivisor = 5

// decideAlone completes a pending item in the same way as a unary call. ctx is the context of the
// batch, and stream is that of its stream.
func (b *itemBatch) decideAlone(ctx, stream context.Context, x *batchItem) {
	if deadline, ok := ctx.Deadline(); ok && x.HasHadNoEffect() {
		// The item may wait for a recall, here or at the root, even beyond the timeout of the batch.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(context.WithoutCancel(ctx), deadline.Add(x.MaxWait))
		defer cancel()
		defer context.AfterFunc(stream, cancel)()
	}
	if x.CallerMayFailOpen && !x.Deadline.IsZero() && b.router.InRegion() {
		// If the parent is silent, the denials that this region knows must reach the caller before it gives up and admits the request.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, x.Deadline.Add(-x.Deadline.Sub(b.begin)/answerMarginDivisor))
		defer cancel()
	}
	earlier := x.Err
	b.services.Decider().Complete(x.withSpan(ctx), b.begin, &x.Item)
	if errors.Is(earlier, transport.ErrOutcomeUnknown) {
		x.Err = rpcerr.KeepOutcomeUnknown(x.Err)
	}
}

// response returns a response with the results of the items, and records the items as finished.
func (b *itemBatch) response(ctx context.Context, items []*batchItem) *tkcoordv1.DecideResponse {
	res, took := b.emptyResponse(), time.Since(b.begin)
	res.Results = make([]*tkcoordv1.BatchResult, len(items))
	results := make([]tkcoordv1.BatchResult, len(items)) // All results share one allocation.
	for i, x := range items {
		result := &results[i]
		res.Results[i], result.Position = result, x.Once.Position
		if x.Err != nil {
			result.Status = rpcerr.Encode(status.Convert(b.finishFailed(ctx, x, took)))
			continue
		}
		result.Index, result.Response = x.Result.Index, b.chargeResponse(&x.Charge, &x.Result)
		if d := result.Response.Decision; !d.Allowed || d.Shadow {
			// The age is rounded up, so that the edge cannot take the denial for newer than a
			// change of its key.
			result.NoCache, result.CacheAgeMs = !x.MayBeRepeated(), uint32((x.Result.CacheAge+time.Millisecond-1)/time.Millisecond)
		}
		b.guard.ObserveCall(x.Caller.Method, codes.OK, took)
		tracing.EndSpan(x.span, nil)
	}
	return res
}

// finishFailed records an item that has failed after the time took, and returns its status error.
func (b *itemBatch) finishFailed(ctx context.Context, x *batchItem, took time.Duration) error {
	public := rpcerr.Public(x.Err, b.log)
	tracing.EndSpan(x.span, public)
	if reason.Of(public) == reason.SequenceEpoch { // This is a step of the protocol. The item is counted when it comes again.
		return public
	}
	b.guard.ObserveCall(x.Caller.Method, status.Code(public), took)
	if !x.IsCrossing() && status.Code(public) == codes.Unavailable {
		b.router.Diagnose(ctx, b.begin, 1, x.Err) // This counts the check as undecided. The edge applies its own fail mode.
	}
	return public
}

// refusal returns the response that refuses the whole request with err.
func (b *itemBatch) refusal(err error) *tkcoordv1.DecideResponse {
	public := status.Convert(rpcerr.Public(err, b.log))
	b.guard.ObserveCall(tkcoordv1.Edge_Decide_FullMethodName, public.Code(), time.Since(b.begin))
	res := b.emptyResponse()
	res.Status = rpcerr.Encode(public)
	return res
}

func (b *itemBatch) emptyResponse() *tkcoordv1.DecideResponse {
	h := b.req.Header
	return &tkcoordv1.DecideResponse{Number: h.GetNumber(), Nonce: h.GetNonce(), ClusterId: b.node.Replica().Notice().ClusterID}
}
