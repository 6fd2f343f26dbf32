// Package batch serves the numbered batches of charges that arrive through Edge.Decide and POST /v1/checks, at a node or at an edge
// process. BatchHeader in decide.proto has the protocol, by which the cluster executes each item at most once.
//
// A front end converts its request to a [Batch], passes it to [Server.Serve], and converts the items that it gets back. Everything in
// between is the same for both protocols: the checks of the header, authorization, admission, metrics and spans.
//
// This package is not a stable API.
package batch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// A Server serves batches. It is safe for concurrent use. All fields are required unless their comments say otherwise.
type Server struct {
	Guard   *guard.Guard
	Decider *decide.Decider
	// Traces is nil if tracing is off.
	Traces *tracing.Tracer
	// Observe, if it is not nil, gets the final outcome of each item.
	Observe func(r *decide.Request, res *decide.Result, err error)
	Log     *slog.Logger
}

// A Batch is a list of independent charges, or a retry of some of them.
type Batch struct {
	// Header is modified by Server.Serve, which scopes the sequence to the caller.
	Header *tkcoordv1.BatchHeader
	// IsRetry is true if the items may have been sent before.
	IsRetry bool
	Items   []Item
	// Bytes is the size of the encoded request.
	Bytes int
	// Timeout is how long the sender waits for the results. 0 selects the timeout of a unary call without a deadline.
	Timeout time.Duration
	// SendsLocalResultsEarly is true if the results that need no log must not wait for a slow attempt at the others. Otherwise the first
	// results tell the sender that the log has responded.
	SendsLocalResultsEarly bool
}

// An Item is one charge of a Batch. The front end sets the charge, what it permits, and Once.Position. It sets Err instead if the item
// is invalid. When the item is sent, Err and Result.Failure are status errors.
type Item struct {
	decide.Item
	// Trace is BatchItem.trace. If it is empty, the item belongs to the span of the batch.
	Trace []byte

	// span is nil if tracing is off.
	span trace.Span
}

// A Send function takes items that have their final outcomes, and must not keep the slice. isLast is true if no others remain. Its
// calls do not overlap.
type Send func(items []*Item, isLast bool)

// maxLocalDelay is for how long a result that needs no log waits for the other results, if Batch.SendsLocalResultsEarly is true.
const maxLocalDelay = 5 * time.Millisecond

// Serve decides the items of b for the caller in ctx, and returns when it has passed all of them to send. The items that this cluster's
// log decides at the first attempt are proposed together, and are sent together, even if there are none. Each other item goes on like
// a unary call, and is sent when it is ready. If Serve refuses the batch as a whole, it sends nothing and returns a status error.
func (s *Server) Serve(ctx context.Context, b *Batch, send Send) error {
	if err := b.validate(); err != nil {
		return rpcerr.Public(err, s.Log)
	}
	from := incoming.FromContext(ctx)
	r := &run{Server: s, Batch: b, begin: time.Now(), connection: ctx, send: send}
	b.Header.SequenceId = incoming.ScopeSequence(incoming.CallerScope(from.Caller), b.Header.SequenceId)
	if b.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, b.Timeout)
		defer cancel()
	}
	gated := s.Guard.Gate().NewCall(ctx, from.Caller.GateName(), admission.Normal)
	defer gated.Finish()
	if err := gated.AdmitWeight(b.weigh()); err != nil {
		return rpcerr.Public(err, s.Log)
	}
	done, pending := r.decideTogether(gated)
	r.completeAll(gated, done, pending)
	return nil
}

// validate returns an error if the batch as a whole must be refused.
func (b *Batch) validate() error {
	next := uint32(0)
	for i := range b.Items {
		position := b.Items[i].Once.Position
		if position < next || position >= fsm.MaxBatchItems {
			want := fmt.Sprintf("ascending numbers below %d", fsm.MaxBatchItems)
			return &fsm.FieldError{Field: "position", Value: fmt.Sprint(position), Want: want}
		}
		next = position + 1
	}
	header, err := wire.BatchHeaderFromProto(b.Header)
	if err != nil {
		return err
	}
	return header.Validate()
}

// weigh returns the weight and the size in bytes with which a valid batch passes the gate. The command of each item repeats the list of
// unacknowledged batches, so a request of 25 KB can put 8 MB into the log.
func (b *Batch) weigh() (weight, bytes int) {
	listBytes, previous := 0, uint64(0)
	for _, n := range b.Header.Unacknowledged {
		listBytes, previous = listBytes+protowire.SizeVarint(n-previous), n
	}
	repeated := listBytes * len(b.Items)
	weight = admission.CallWeight + repeated/admission.BytesPerWeight
	for i := range b.Items {
		weight += admission.ItemWeight + max(0, len(b.Items[i].Parts)-1)
	}
	return weight, b.Bytes + repeated
}

// A run is a Batch while it is being served.
type run struct {
	*Server
	*Batch
	begin time.Time
	// connection is the context of the stream or the HTTP request, without the timeout of the batch.
	connection context.Context
	send       Send
}

// decideTogether makes one attempt at all items. It returns those that have their outcome but are not sent yet, and the pending ones.
func (r *run) decideTogether(ctx context.Context) (done, pending []*Item) {
	limited, cancel, _ := route.WithTimeout(ctx)
	defer cancel()
	done = make([]*Item, 0, len(r.Items))
	open, toAttempt := make([]*Item, 0, len(r.Items)), make([]*decide.Item, 0, len(r.Items))
	for i := range r.Items {
		x := &r.Items[i]
		r.initItem(ctx, x)
		if r.Decider.AnswerLocally(limited, r.begin, &x.Item) {
			done = append(done, x)
		} else {
			open, toAttempt = append(open, x), append(toAttempt, &x.Item)
		}
	}
	hasSentEarly := func() bool { return false }
	if r.SendsLocalResultsEarly && len(done) > 0 && len(open) > 0 {
		hasSentEarly = r.sendSoon(ctx, done)
	}
	r.Decider.Attempt(limited, r.begin, toAttempt)
	if hasSentEarly() {
		done = done[:0]
	}
	for _, x := range open {
		if x.IsPending {
			pending = append(pending, x)
		} else {
			done = append(done, x)
		}
	}
	return done, pending
}

// sendSoon sends some items after maxLocalDelay. The caller must call stop, which prevents that or reports that it has happened.
func (r *run) sendSoon(ctx context.Context, items []*Item) (stop func() bool) {
	sent := make(chan struct{})
	timer := time.AfterFunc(maxLocalDelay, func() {
		defer close(sent)
		r.finishAndSend(ctx, items, false)
	})
	return func() bool {
		if timer.Stop() {
			return false
		}
		<-sent
		return true
	}
}

// completeAll sends the items that are done, and then the pending ones as they become ready.
func (r *run) completeAll(ctx context.Context, done, pending []*Item) {
	// The batch makes room in the gate once its items are decided, and not once their results are sent, because the caller can delay
	// sending for as long as it likes.
	var undecided atomic.Int64
	undecided.Store(int64(1 + len(pending)))
	noteDecided := func() {
		if undecided.Add(-1) == 0 {
			admission.Yield(ctx)
		}
	}
	finished := make(chan *Item, len(pending))
	for _, x := range pending {
		go func() { // The loop below waits for the goroutine.
			r.decideAlone(ctx, x)
			noteDecided()
			finished <- x
		}()
	}
	noteDecided()
	r.finishAndSend(ctx, done, len(pending) == 0)
	for left := len(pending); left > 0; left -= len(done) {
		done = append(done[:0], <-finished)
		for len(finished) > 0 {
			done = append(done, <-finished)
		}
		r.finishAndSend(ctx, done, len(done) == left)
	}
}

// noPoll is the decide.WaitOptions.PollMs of all items. An item that waited in a queue would keep its batch unacknowledged.
var noPoll int64

// initItem completes the request of an item, and starts its span. It sets x.Err if the item is not one that a batch may have, or if
// the caller may not use its policies.
func (r *run) initItem(ctx context.Context, x *Item) {
	from := incoming.FromContext(ctx)
	// An item is counted and traced like the unary call that does the same.
	x.Caller = decide.Caller{Method: throttlekitv1.RateLimiter_Check_FullMethodName, Owner: from.Caller.Owner()}
	if x.IsCrossing() {
		x.Caller.Method = throttlekitv1.RateLimiter_Debit_FullMethodName
	}
	x.Once.Batch, x.Once.IsRetry = r.Header, r.IsRetry
	x.SkipsCache, x.Waiting.PollMs = from.WantsIndex, &noPoll
	if r.Traces != nil {
		x.span = r.Traces.StartItem(ctx, x.Caller.Method, x.Trace)
	}
	x.Context = x.withSpan(ctx)
	switch {
	case x.Err != nil:
	case x.Mode != fsm.ModeAll || x.Reservation != nil:
		x.Err = &fsm.FieldError{Field: "charge", Value: "a mode or a reservation", Want: "neither in a batch"}
	default:
		x.Err = r.Guard.CheckCharge(from.Caller, x.Caller.Method, &x.Charge)
	}
}

// withSpan returns ctx with the item's span.
func (x *Item) withSpan(ctx context.Context) context.Context {
	if x.span == nil {
		return ctx
	}
	return trace.ContextWithSpan(ctx, x.span)
}

// answerMarginDivisor says which part of an item's time is left for its result to reach the caller; see decideAlone.
const answerMarginDivisor = 5

// decideAlone completes a pending item in the same way as a unary call. ctx is the context of the batch.
func (r *run) decideAlone(ctx context.Context, x *Item) {
	if deadline, ok := ctx.Deadline(); ok && x.HasHadNoEffect() {
		// The item may wait for a recall, here or at the root, even beyond the timeout of the batch.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(context.WithoutCancel(ctx), deadline.Add(x.MaxWait))
		defer cancel()
		defer context.AfterFunc(r.connection, cancel)()
	}
	if x.CallerMayFailOpen && !x.Deadline.IsZero() && r.Decider.InRegion() {
		// If the parent is silent, the denials that this region knows must reach the caller before it gives up and admits the request.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, x.Deadline.Add(-x.Deadline.Sub(r.begin)/answerMarginDivisor))
		defer cancel()
	}
	earlier := x.Err
	r.Decider.Complete(x.withSpan(ctx), r.begin, &x.Item)
	if errors.Is(earlier, transport.ErrOutcomeUnknown) {
		x.Err = rpcerr.KeepOutcomeUnknown(x.Err)
	}
}

// finishAndSend records items as finished, and sends them.
func (r *run) finishAndSend(ctx context.Context, items []*Item, isLast bool) {
	took := time.Since(r.begin)
	for _, x := range items {
		r.finish(ctx, x, took)
	}
	r.send(items, isLast)
}

// finish converts the errors of an item that has taken the given time, and records its outcome.
func (r *run) finish(ctx context.Context, x *Item, took time.Duration) {
	cause := x.Err
	if x.Err != nil {
		x.Err = rpcerr.Public(x.Err, r.Log)
	}
	if x.Result.Failure != nil {
		x.Result.Failure = rpcerr.Public(x.Result.Failure, r.Log)
	}
	tracing.EndSpan(x.span, x.Err)
	if x.Err != nil && reason.Of(x.Err) == reason.SequenceEpoch {
		return // This is a step of the protocol. The item is counted when it comes again.
	}
	code := status.Code(x.Err)
	r.Guard.ObserveCall(x.Caller.Method, code, took)
	if r.Observe != nil && len(x.Parts) > 0 {
		r.Observe(&x.Request, &x.Result, x.Err)
	}
	if code == codes.Unavailable && x.FailMode == decide.ReturnError && !x.IsCrossing() {
		r.Decider.CountUndecided(ctx, r.begin, cause) // The caller applies its own fail mode.
	}
}
