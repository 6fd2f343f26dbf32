package admission

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// ArrivalTimeout is how long the request of a unary gRPC call, or a whole HTTP request, may take to arrive.
const ArrivalTimeout = 15 * time.Second

// cancelKey is the context key of the function that cancels a gRPC call.
type cancelKey struct{}

// withCancel returns a context for a tap handle, through which AwaitRequest can end the call's read.
func withCancel(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancel(ctx) // gRPC cancels the parent when the call ends.
	return context.WithValue(ctx, cancelKey{}, cancel)
}

// AwaitRequest bounds a unary gRPC call of which only the headers have arrived. Until Admit or Finish, the call counts
// against its caller's memory but not as work in progress, and it is cancelled after ArrivalTimeout. The
// error is a status error.
func (c *Call) AwaitRequest() error {
	owner := incompleteOwner(c.req.Caller)
	if c.gate.cfg.Bytes.Acquire(owner, callMemory) != nil {
		return overloadedStatus
	}
	c.awaiting = owner
	if cancel, ok := c.Context.Value(cancelKey{}).(context.CancelFunc); ok {
		c.arrival = time.AfterFunc(ArrivalTimeout, cancel)
	}
	return nil
}

// endArrival undoes AwaitRequest, if that is in effect.
func (c *Call) endArrival() {
	if c.awaiting == "" {
		return
	}
	c.gate.cfg.Bytes.Release(c.awaiting, callMemory)
	c.awaiting = ""
	if c.arrival != nil {
		c.arrival.Stop()
	}
}

// incompleteOwner returns the owner of the memory of a caller's requests that are still arriving.
func incompleteOwner(caller string) bound.Owner { return bound.Named(caller).Member("incomplete") }
