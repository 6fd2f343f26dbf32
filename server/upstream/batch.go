package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/server/decide"
)

// recallWait is for how long an item may wait for recalls. It covers a recall of reports and one of credits, as in the SDK.
const recallWait = time.Duration(2*escrow.RecallTimeout+250) * time.Millisecond

// errNoFirstResponse ends an attempt at a node that may be frozen or cut off.
var errNoFirstResponse = status.Error(codes.DeadlineExceeded, "the node has not responded to a batch in time")

// ExecuteOnce implements decide.Cluster. It passes the items on under the header of the caller's batch, so that the cluster recognizes
// the caller's retry, even through another edge with the same name. It returns when a node has sent its first results, or when ctx ends.
func (c *Cluster) ExecuteOnce(ctx context.Context, items []*decide.Item) {
	once, hasResponded := items[0].Once, make(chan struct{})
	b := &passedBatch{
		cluster: c, sentAt: time.Now(),
		req:  &tkcoordv1.DecideRequest{Header: once.Batch, Retry: once.IsRetry, TimeoutMs: c.cfg.SDK.AttemptTimeout.Milliseconds()},
		open: make(map[uint32]*passedItem, len(items)), noteResponse: sync.OnceFunc(func() { close(hasResponded) }),
	}
	passed := make([]passedItem, len(items))
	for i, x := range items {
		passed[i] = passedItem{request: &x.Request, done: make(chan struct{})}
		b.open[x.Once.Position] = &passed[i]
		charge := c.convertCharge(&x.Request)
		charge.WaitMs = x.Waiting.WaitMs
		b.req.Items = append(b.req.Items, &tkcoordv1.BatchItem{
			Position: x.Once.Position, Charge: charge, WaitMs: uint32(recallWait.Milliseconds()), MayBeUnremembered: x.Once.IsOptional,
		})
	}
	go b.run(items[0].Context) // The goroutine ends at the latest with the caller's request.
	select {
	case <-hasResponded:
	case <-ctx.Done():
	}
	for i, x := range items {
		select {
		case <-passed[i].done:
			x.Result, x.Err = passed[i].await()
		default:
			x.Await = passed[i].await
		}
	}
}

// A passedBatch is a caller's batch on its way to a node. Only the goroutine of its method run uses it.
type passedBatch struct {
	cluster *Cluster
	// req is the next attempt, and sentAt is when the first one began.
	req    *tkcoordv1.DecideRequest
	sentAt time.Time
	// open has the items without an outcome, by their positions.
	open         map[uint32]*passedItem
	noteResponse func()
}

// A passedItem is an item of a passedBatch. Its result and its error are set before done is closed.
type passedItem struct {
	request *decide.Request
	done    chan struct{}
	result  decide.Result
	err     error
}

func (x *passedItem) await() (decide.Result, error) {
	<-x.done
	return x.result, x.err
}

// run sends the batch until each item has an outcome.
func (b *passedBatch) run(ctx context.Context) {
	defer b.noteResponse()
	timeout := b.cluster.cfg.SDK.AttemptTimeout + recallWait
	err := b.cluster.invoke(ctx, &call{req: b.req, stream: b.attempt, isRepeatable: true, timeout: timeout})
	for position := range b.open {
		b.finish(position, decide.Result{}, err)
	}
}

func (b *passedBatch) finish(position uint32, res decide.Result, err error) {
	x := b.open[position]
	delete(b.open, position)
	x.result, x.err = res, err
	close(x.done)
}

// attempt sends the open items on a stream of their own. It returns an error unless all of them have an outcome afterwards.
func (b *passedBatch) attempt(ctx context.Context, conn *grpc.ClientConn, option grpc.CallOption) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Only the first response is due at once. The later ones may wait for recalls, which is no failure of the node.
	timer := time.AfterFunc(b.cluster.cfg.SDK.AttemptTimeout, func() { cancel(errNoFirstResponse) })
	defer timer.Stop()
	stream, err := tkcoordv1.NewEdgeClient(conn).Decide(ctx, option)
	if err == nil {
		_ = stream.Send(b.req) // Recv returns the errors of both calls.
		_ = stream.CloseSend()
		err = b.receiveAll(stream, timer)
		b.prepareRetry()
	}
	switch {
	case len(b.open) == 0:
		return nil
	case errors.Is(context.Cause(ctx), errNoFirstResponse):
		return errNoFirstResponse
	}
	return err
}

// prepareRetry replaces b.req by a request with the open items. gRPC does not allow a change of a message that was sent.
func (b *passedBatch) prepareRetry() {
	open := slices.DeleteFunc(slices.Clone(b.req.Items), func(x *tkcoordv1.BatchItem) bool { return b.open[x.Position] == nil })
	b.req = &tkcoordv1.DecideRequest{Header: b.req.Header, Items: open, TimeoutMs: b.req.TimeoutMs, ClusterId: b.req.ClusterId, Retry: true}
}

// receiveAll reads a stream to its end, and stops the timer at the first response. It returns the reason for which items may still be
// open. If they have failed in different ways, it prefers an unknown outcome.
func (b *passedBatch) receiveAll(stream tkcoordv1.Edge_DecideClient, timer *time.Timer) (failure error) {
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return cmp.Or(failure, errMissingResult)
		}
		if err != nil {
			return err
		}
		timer.Stop()
		if len(res.Status) > 0 {
			failure = decodeStatus(res.Status)
			continue
		}
		for _, r := range res.Results {
			if err := b.applyResult(r); err != nil && (failure == nil || reason.IsOutcomeUnknown(reason.Of(err))) {
				failure = err
			}
		}
		b.noteResponse()
	}
}

var errMissingResult = fmt.Errorf("%w: a result is missing", escrow.ErrUnexpectedResponse)

// applyResult gives an item its outcome, or returns the error for which the item must be sent again.
func (b *passedBatch) applyResult(r *tkcoordv1.BatchResult) error {
	x := b.open[r.Position]
	if x == nil {
		return nil
	}
	if len(r.Status) == 0 {
		res, err := b.cluster.convertAnswer(x.request, r, b.sentAt)
		b.finish(r.Position, res, err)
		return nil
	}
	err := decodeStatus(r.Status)
	if !isFinalError(err) {
		return err
	}
	b.finish(r.Position, decide.Result{}, b.cluster.newFailure(err, b.req.Retry, false))
	return nil
}

// decodeStatus returns the status error for an encoded google.rpc.Status.
func decodeStatus(encoded []byte) error {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil || s.Code == 0 {
		return fmt.Errorf("%w: it has an invalid status", escrow.ErrUnexpectedResponse)
	}
	return status.ErrorProto(&s)
}
