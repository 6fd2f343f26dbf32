package rpc

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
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
				e.serveItems(ctx, req, send)
			})
		case err := <-failed:
			return err
		case <-e.drain:
			return e.router.Status(fmt.Errorf("%w: it is shutting down", rpcerr.ErrNotServing))
		case <-guard.FinishSoon(ctx):
			return rpcerr.Reconnect("the credentials of this connection change: open the stream again")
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
