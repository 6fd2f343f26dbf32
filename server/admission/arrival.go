package admission

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// ArrivalTimeout is how long the request of a unary gRPC call, or a whole HTTP request, may take to arrive.
const ArrivalTimeout = 15 * time.Second

// cancelReadKey is the context key of the function that ends the read of a gRPC call.
type cancelReadKey struct{}

// withCancelRead returns the context that a tap handle gives to a call. gRPC reads the call's request under that context, so only
// the tap handle can provide a way to end the read.
func withCancelRead(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancel(ctx) // gRPC cancels the parent when the call ends.
	return context.WithValue(ctx, cancelReadKey{}, cancel)
}

// AwaitRequest bounds a unary gRPC call of which only the headers have arrived. Until Admit or Finish, the call counts
// against its caller's memory but not as work in progress, and it is cancelled after ArrivalTimeout. The
// error is a status error.
func (c *Call) AwaitRequest() error {
	owner := incompleteOwner(c.req.Caller)
	if c.gate.cfg.Bytes.Acquire(owner, callMemory) != nil {
		return overloadedStatus
	}
	c.awaiting, c.awaitingBytes = owner, callMemory
	if cancelRead, ok := c.Context.Value(cancelReadKey{}).(context.CancelFunc); ok {
		c.arrival = time.AfterFunc(ArrivalTimeout, cancelRead)
	}
	return nil
}

// smallRequest is the size in bytes up to which callMemory includes an encoded request.
const smallRequest = 1 << 10

// Retain counts a request of the given encoded size against its caller's memory, for as long as AwaitRequest
// is in effect. The error is a status error.
func (c *Call) Retain(bytes int) error {
	if c.awaiting == "" || bytes <= smallRequest {
		return nil
	}
	if c.gate.cfg.Bytes.Acquire(c.awaiting, bytes) != nil {
		return overloadedStatus
	}
	c.awaitingBytes += bytes
	return nil
}

// endArrival undoes AwaitRequest and Retain, if they are in effect.
func (c *Call) endArrival() {
	if c.awaiting == "" {
		return
	}
	c.gate.cfg.Bytes.Release(c.awaiting, c.awaitingBytes)
	c.awaiting = ""
	if c.arrival != nil {
		c.arrival.Stop()
	}
}

// incompleteOwner returns the owner of the memory of a caller's requests that are still arriving.
func incompleteOwner(caller string) bound.Owner { return bound.Owner(caller).For("incomplete") }
