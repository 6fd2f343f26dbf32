package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	// maxStreamItems bounds the items of one Decide stream that are in progress. At the bound, the node
	// stops reading the stream. The SDK stays below it.
	maxStreamItems = 32_768
	// minBatchWeight is the least number of items that a batch counts as against maxStreamItems.
	minBatchWeight = 16
)

// Decide executes the batches of charges that one edge sends; see edge.proto. Each batch
// has a goroutine of its own, so that a slow batch does not delay later ones.
func (e *Edge) Decide(stream tkcoordv1.Edge_DecideServer) error {
	ctx := stream.Context()
	requests, failed := make(chan *tkcoordv1.DecideRequest), make(chan error, 1)
	go func() { failed <- receiveBatches(stream, requests) }() // The goroutine ends with the stream.
	sending := make(chan struct{}, 1)                          // sending holds a token while a response is being sent.
	send := func(res *tkcoordv1.DecideResponse) {
		sending <- struct{}{}
		_ = stream.Send(res) // A failure ends the stream, and the edge retries the batch.
		<-sending
	}
	inProgress := semaphore.NewWeighted(maxStreamItems)
	var serving sync.WaitGroup
	defer serving.Wait()
	for {
		select {
		case req := <-requests:
			// Wait for the response that is being sent. Otherwise an edge that reads no responses would
			// leave a goroutine behind for each refused batch, which the gate does not account for.
			sending <- struct{}{}
			<-sending
			weight := int64(min(max(len(req.Items), minBatchWeight), fsm.MaxBatchItems))
			if err := inProgress.Acquire(ctx, weight); err != nil {
				return err
			}
			serving.Go(func() {
				defer inProgress.Release(weight)
				e.server.serveItems(ctx, req, send)
			})
		case err := <-failed:
			return err
		case <-e.drain:
			return toStatus(fmt.Errorf("%w: it is shutting down", errNotServing), leaderAddress(e.dispatcher.node), e.log)
		case <-finishSoon(ctx):
			return reconnectStatus("the credentials of this connection change: open the stream again")
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// receiveBatches passes the requests of a stream to requests. It returns nil when the edge has closed
// its side of the stream.
func receiveBatches(stream tkcoordv1.Edge_DecideServer, requests chan<- *tkcoordv1.DecideRequest) error {
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		select {
		case requests <- req:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// EndSequence removes the record of an edge's batches; see edge.proto.
func (e *Edge) EndSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	if err := e.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	req.SequenceId = scopedSequence(callerScope(callerIn(ctx)), req.SequenceId)
	return e.endSequence(ctx, req)
}

// endSequence ends a sequence, whose ID is already scoped, in this cluster and then in its parent.
func (e *Edge) endSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	if _, err := e.callLeader(ctx, "", req); err != nil {
		return nil, err
	}
	atParent := &tkcoordv1.EndSequenceRequest{SequenceId: req.SequenceId, Epochs: wire.ParentEpochs(req.Epochs)}
	if !e.dispatcher.inRegion() || len(atParent.Epochs) == 0 {
		return &tkcoordv1.EndSequenceResponse{}, nil
	}
	res, err := forwardRequestToParent[*tkcoordv1.EndSequenceResponse](ctx, e.dispatcher, atParent)
	return res, toStatus(err, "", e.log)
}

func endSequenceCommand(_ *dispatcher, req *tkcoordv1.EndSequenceRequest) (fsm.Command, error) {
	return wire.EndSequenceCommand(req)
}

func endSequenceResponse(*dispatcher, *tkcoordv1.EndSequenceRequest, *transport.Applied) (*tkcoordv1.EndSequenceResponse, error) {
	return &tkcoordv1.EndSequenceResponse{}, nil
}
