package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// serveItems decides the items of one request, and passes their results to send. If the request is refused as a whole, the stream
// stays open.
func (e *Edge) serveItems(ctx context.Context, req *tkcoordv1.DecideRequest, send func(*tkcoordv1.DecideResponse)) {
	begin := time.Now()
	b, err := e.convertBatch(req, begin)
	if err == nil {
		err = e.batches.Serve(ctx, b, func(items []*batch.Item, _ bool) {
			for _, x := range items {
				e.guard.NoteError(ctx, x.Caller.Method, x.Err)
			}
			send(e.batchResponse(req.Header, items))
		})
	}
	if err != nil {
		public := status.Convert(rpcerr.Public(err, e.log))
		e.guard.ObserveCall(tkcoordv1.Edge_Decide_FullMethodName, public.Code(), time.Since(begin))
		res := e.batchResponse(req.Header, nil)
		res.Status = rpcerr.Encode(public)
		send(res)
	}
}

// convertBatch converts a request that has arrived at begin. It fails if the request as a whole must be refused.
func (e *Edge) convertBatch(req *tkcoordv1.DecideRequest, begin time.Time) (*batch.Batch, error) {
	if err := e.router.CheckClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	if len(req.Items) > fsm.MaxBatchItems {
		return nil, &fsm.FieldError{Field: "items", Value: fmt.Sprint(len(req.Items)), Want: fmt.Sprint("at most ", fsm.MaxBatchItems)}
	}
	b := &batch.Batch{
		Header: req.Header, IsRetry: req.Retry, Items: make([]batch.Item, len(req.Items)), Bytes: proto.Size(req),
		Timeout: time.Duration(min(req.TimeoutMs, callstream.MaxTimeout.Milliseconds())) * time.Millisecond,
	}
	for i, item := range req.Items {
		if len(item.Charge.GetParts()) == 0 {
			return nil, &fsm.FieldError{Field: "charge", Value: "no parts", Want: "at least one"}
		}
		x := &b.Items[i]
		x.Charge, x.Err = wire.ChargeFromProto(item.Charge)
		x.Once.Position, x.Once.IsOptional, x.Trace = item.Position, item.MayBeUnremembered, item.Trace
		x.MaxWait = min(max(time.Duration(item.WaitMs)*time.Millisecond, time.Nanosecond), route.MaxParkTime)
		x.Deadline = incoming.DeadlineAfter(begin, item.TimeLeftMs)
		x.Waiting, x.CallerMayFailOpen = waitOptionsOf(item.Charge), item.Charge.MayFailOpen
	}
	return b, nil
}

// batchResponse returns a response with the outcomes of some items of the batch with the header h.
func (e *Edge) batchResponse(h *tkcoordv1.BatchHeader, items []*batch.Item) *tkcoordv1.DecideResponse {
	res := &tkcoordv1.DecideResponse{
		Number: h.GetNumber(), Nonce: h.GetNonce(), ClusterId: e.node.Replica().Notice().ClusterID,
		Results: make([]*tkcoordv1.BatchResult, len(items)),
	}
	results := make([]tkcoordv1.BatchResult, len(items)) // All results share one allocation.
	for i, x := range items {
		result := &results[i]
		res.Results[i], result.Position = result, x.Once.Position
		if x.Err != nil {
			result.Status = rpcerr.Encode(status.Convert(x.Err))
			continue
		}
		result.Index, result.Response = x.Result.Index, e.chargeResponse(&x.Charge, &x.Result)
		if d := result.Response.Decision; !d.Allowed || d.Shadow {
			// The age is rounded up, so that the edge cannot take the denial for newer than a change of its key.
			result.NoCache, result.CacheAgeMs = !x.MayBeRepeated(), uint32((x.Result.CacheAge+time.Millisecond-1)/time.Millisecond)
		}
	}
	return res
}
