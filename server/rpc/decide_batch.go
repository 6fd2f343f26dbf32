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
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// itemWeight is the weight of one item in the gate. An item is a command of its own, so it costs more
// than a key of CheckMany, and less than a unary call.
const itemWeight = admission.CallWeight / 2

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
		weight += itemWeight + len(item.GetCheck().GetAlso())
	}
	return weight, proto.Size(req) + repeated
}

// An itemBatch is one request of a Decide stream while the node serves it.
type itemBatch struct {
	server *Server
	req    *tkcoordv1.DecideRequest
	// begin is when the node started on the request.
	begin time.Time
	// owner is the caller against whose part of the bounds the items count.
	owner bound.Owner
	// confined is true if the caller may use only some policies.
	confined bool
}

// A batchItem is one check or debit of an itemBatch.
type batchItem struct {
	call
	// span is nil if tracing is off.
	span trace.Span
	// cacheable is the argument for dispatcher.updateCache.
	cacheable cacheableRequest
	// traits describes the item's policies to the edge.
	traits []*tkcoordv1.PolicyTraits
}

// serveItems decides the items of one request, and passes their results to send. The items that this
// cluster's log decides at the first attempt are proposed together, and their results make up the
// first response. Each other item goes on like a unary call, and its result is sent when it is ready.
// The request passes the gate as a whole. If it is shed, the stream stays open.
func (s *Server) serveItems(ctx context.Context, req *tkcoordv1.DecideRequest, send func(*tkcoordv1.DecideResponse)) {
	b := &itemBatch{server: s, req: req, begin: time.Now(), owner: ownerIn(ctx)}
	b.confined = s.isConfined(callerIn(ctx), tkcoordv1.Edge_Decide_FullMethodName)
	if err := b.validate(); err != nil {
		send(b.refusal(err))
		return
	}
	req.Header.SequenceId = scopedSequence(callerScope(callerIn(ctx)), req.Header.SequenceId)
	stream := ctx
	if req.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(min(req.TimeoutMs, maxBatchTimeout.Milliseconds()))*time.Millisecond)
		defer cancel()
	}
	gated := s.gate.NewCall(ctx, callerIn(ctx).gateName(), admission.Normal)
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
	if err := b.server.limiter.dispatcher.checkClusterID(b.req.ClusterId); err != nil {
		return err
	}
	next := uint32(0)
	for _, item := range b.req.Items {
		switch {
		case item.Position < next || item.Position >= fsm.MaxBatchItems:
			want := fmt.Sprintf("ascending numbers below %d", fsm.MaxBatchItems)
			return &fsm.FieldError{Field: "position", Value: fmt.Sprint(item.Position), Want: want}
		case item.Request == nil:
			return &fsm.FieldError{Field: "request", Value: "none", Want: "a check or a debit"}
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
	r, items := b.server.limiter, make([]batchItem, len(b.req.Items))
	done = make([]*batchItem, 0, len(items))
	together, calls := make([]*batchItem, 0, len(items)), make([]*call, 0, len(items))
	for i := range items {
		x := &items[i]
		b.initItem(ctx, x, b.req.Items[i])
		switch {
		case x.err != nil:
			done = append(done, x)
		case r.dispatcher.belongsToParent(&x.call):
			slow = append(slow, x)
		case x.answerFromCache(ctx, r.dispatcher, b.begin):
			done = append(done, x)
		default:
			together, calls = append(together, x), append(calls, &x.call)
		}
	}
	if len(calls) == 0 {
		return done, slow
	}
	ctx, cancel, _ := withDispatchTimeout(ctx)
	defer cancel()
	r.dispatcher.dispatchAllOnce(ctx, calls)
	received := time.Now()
	for _, x := range together {
		if x.err == nil {
			x.err = r.dispatcher.updateCache(&x.call, x.cacheable, b.begin, received)
		}
		retries := x.err != nil && ctx.Err() == nil &&
			(canRetry(&x.call, x.err) || errors.Is(x.err, fsm.ErrForward) || r.dispatcher.mayNeedMinimum(&x.call, x.err))
		if retries || r.dispatcher.isCutOffFromShadow(&x.call, x.err) || x.err == nil && x.wait != nil {
			slow = append(slow, x)
		} else {
			done = append(done, x)
		}
	}
	return done, slow
}

// initItem makes x the call for an item, and starts its span. It sets x.err if the caller may not use
// the item's policies.
func (b *itemBatch) initItem(ctx context.Context, x *batchItem, item *tkcoordv1.BatchItem) {
	var req policyRequest
	if check := item.GetCheck(); check != nil {
		shortenKeys(check)
		x.req, x.number, req = check, checkOperation, check
	} else {
		debit := item.GetDebit()
		debit.Key = escrow.KeyOf(debit.Key)
		x.req, x.number, req = debit, debitOperation, debit
	}
	x.operation, x.batch, x.position = operations[x.number], b.req.Header, item.Position
	x.owner, x.firstAttempt = b.owner, !b.req.Retry
	x.maxPark = min(max(time.Duration(item.WaitMs)*time.Millisecond, time.Nanosecond), maxParkTime)
	x.traits = wire.ItemTraits(item, b.server.catalog.findTraits)
	if traces := b.server.traces; traces != nil {
		x.span = traces.startItem(ctx, x.fullMethod, item.Trace)
		x.trace = traces.encodeSpan(x.context(ctx))
	}
	if b.confined {
		x.err = b.server.checkPermission(callerIn(ctx), nil, x.fullMethod, req)
	}
}

// answerFromCache reports whether the node's cache of denials has provided the item's result.
func (x *batchItem) answerFromCache(ctx context.Context, d *dispatcher, now time.Time) (found bool) {
	if !needsLogDecision(ctx, &x.call) {
		x.cacheable, found = d.answerFromCache(&x.call, now)
	}
	return found
}

// context returns the context of the batch with the item's span.
func (x *batchItem) context(ctx context.Context) context.Context {
	if x.span == nil {
		return ctx
	}
	return trace.ContextWithSpan(ctx, x.span)
}

// decideAlone decides an item of a batch in the same way as a unary call, and stores the result in x. It
// never uses the node's tier, because only the log recognizes a retry. x.err is the error of an earlier
// attempt, or nil if there was none. ctx is the context of the batch, and stream is that of its stream.
func (b *itemBatch) decideAlone(ctx, stream context.Context, x *batchItem) {
	earlier := x.err
	hasNoEffect := earlier == nil || errors.Is(earlier, fsm.ErrForward) || errors.Is(earlier, region.ErrParentUnreachable)
	x.firstAttempt = x.firstAttempt && hasNoEffect && x.wait == nil
	if deadline, ok := ctx.Deadline(); ok && hasNoEffect {
		// The item may wait for a recall, here or at the root, even beyond the timeout of the batch.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(context.WithoutCancel(ctx), deadline.Add(x.maxPark))
		defer cancel()
		defer context.AfterFunc(stream, cancel)()
	}
	x.err = b.server.limiter.dispatcher.dispatch(x.context(ctx), &x.call)
	if errors.Is(earlier, transport.ErrOutcomeUnknown) {
		x.err = keepOutcomeUnknown(x.err)
	}
}

// response returns a response with the results of the items, and records the items as finished.
func (b *itemBatch) response(ctx context.Context, items []*batchItem) *tkcoordv1.DecideResponse {
	res, took := b.emptyResponse(), time.Since(b.begin)
	res.Results = make([]*tkcoordv1.BatchResult, len(items))
	results := make([]tkcoordv1.BatchResult, len(items)) // All results share one allocation.
	for i, x := range items {
		result := &results[i]
		res.Results[i], result.Position = result, x.position
		if x.err != nil {
			result.Status = encodeStatus(status.Convert(b.finishFailed(ctx, x, took)))
			continue
		}
		result.Index, result.ClockMs, result.Policies = x.index, int64(x.clock), x.traits
		switch r := x.res.(type) {
		case *throttlekitv1.CheckResponse:
			result.Decision, result.Parts = r.Decision, r.Parts
			b.server.limiter.recordCheck(x.context(ctx), x.req.(*throttlekitv1.CheckRequest), r, took)
		case *throttlekitv1.DebitResponse:
			result.Decision = r.Decision
			debit := x.req.(*throttlekitv1.DebitRequest)
			b.server.limiter.recorder.recordOutcome(x.context(ctx), b.server.catalog.find(debit.Policy), debit.Key, r.Decision)
		}
		if !result.Decision.GetAllowed() || result.Decision.Shadow {
			_, cacheable := b.server.catalog.current.Load().cacheableCall(&x.call)
			// The age is rounded up, so that the edge cannot take the denial for newer than a
			// change of its key.
			result.NoCache, result.CacheAgeMs = !cacheable || x.wait != nil, uint32((x.cacheAge+time.Millisecond-1)/time.Millisecond)
		}
		b.server.observeCall(x.fullMethod, codes.OK, took)
		endItem(x.span, nil)
	}
	return res
}

// finishFailed records an item that has failed after the time took, and returns its status error.
func (b *itemBatch) finishFailed(ctx context.Context, x *batchItem, took time.Duration) error {
	r := b.server.limiter
	public := publicStatus(x.err, r.log)
	endItem(x.span, public)
	if reason.Of(public) == reason.SequenceEpoch { // This is a step of the protocol. The item is counted when it comes again.
		return public
	}
	b.server.observeCall(x.fullMethod, status.Code(public), took)
	if x.number == checkOperation && status.Code(public) == codes.Unavailable && !errors.Is(ctx.Err(), context.Canceled) {
		r.noteUndecided(ctx, b.begin, 1, x.err)
	}
	return public
}

// refusal returns the response that refuses the whole request with err.
func (b *itemBatch) refusal(err error) *tkcoordv1.DecideResponse {
	public := status.Convert(publicStatus(err, b.server.cfg.Log))
	b.server.observeCall(tkcoordv1.Edge_Decide_FullMethodName, public.Code(), time.Since(b.begin))
	res := b.emptyResponse()
	res.Status = encodeStatus(public)
	return res
}

func (b *itemBatch) emptyResponse() *tkcoordv1.DecideResponse {
	h := b.req.Header
	return &tkcoordv1.DecideResponse{Number: h.GetNumber(), Nonce: h.GetNonce(), ClusterId: b.server.node.Replica().Notice().ClusterID}
}
