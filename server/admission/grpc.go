package admission

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// RetryDelay is the retry hint of a shed call. It is about twice the time in which the queue of a
// shed caller drains.
const RetryDelay = 250 * time.Millisecond

// overloadedStatus is built once, because refusing a call must cost as little as possible. Its code
// is not UNAVAILABLE, on which clients retry at once or apply a fail mode that may switch limits off.
var overloadedStatus = wire.ErrorTable{{Err: ErrOverloaded, Code: codes.ResourceExhausted, Reason: reason.Overloaded}}.
	Status(&wire.RetryError{
		Err:   fmt.Errorf("%w: the caller exceeds its part of the cluster's capacity", ErrOverloaded),
		Delay: RetryDelay,
	}, "")

// Status converts an error of Enter to a gRPC status error, and returns nil for nil.
func Status(err error) error {
	if errors.Is(err, ErrOverloaded) {
		return overloadedStatus
	}
	return status.FromContextError(err).Err()
}

// A Classifier returns the priority of a call, or false if the call does not enter the gate as a whole.
type Classifier func(ctx context.Context, method string) (p Priority, gated bool)

// Screen returns a status error if Enter would shed the call whose headers are in ctx. identify returns the name under
// which the call will enter the gate. classify and identify are called only while the gate is congested.
func (g *Gate) Screen(ctx context.Context, method string, classify Classifier, identify func(context.Context) string) error {
	if !g.congested.Load() {
		return nil
	}
	if p, ok := classify(ctx, method); ok && g.screen(identify(ctx), p, connOf(ctx)) {
		return overloadedStatus
	}
	return nil
}

// Tap returns a gRPC tap handle that calls Screen as soon as the headers of a call have arrived. A refused call gets no
// goroutine, and its request is not buffered.
func (g *Gate) Tap(classify Classifier, identify func(context.Context) string) tap.ServerInHandle {
	return func(ctx context.Context, info *tap.Info) (context.Context, error) {
		if err := g.Screen(ctx, info.FullMethodName, classify, identify); err != nil {
			return ctx, err
		}
		return withCancelRead(ctx), nil
	}
}

// A Call is the context of a gRPC call that passes the gate once its request has arrived. It
// implements rpclimit.Admitter.
type Call struct {
	context.Context
	gate   *Gate
	req    Request
	ticket *Ticket
	// awaiting is the owner to which AwaitRequest and Retain have charged awaitingBytes, or "".
	awaiting      bound.Owner
	awaitingBytes int
	// arrival is the timer that AwaitRequest has started, or nil.
	arrival *time.Timer
}

// NewCall returns a child of ctx for a call that has not been admitted yet. Call Finish when the call ends.
func (g *Gate) NewCall(ctx context.Context, caller string, p Priority) *Call {
	return &Call{Context: ctx, gate: g, req: Request{Caller: caller, Priority: p}}
}

// SetPriority changes the priority of a call that has not been admitted yet.
func (c *Call) SetPriority(p Priority) { c.req.Priority = p }

// Admit blocks until the call with this encoded request may proceed, or returns a status error. It
// must be called at most once, and before the context is shared with other goroutines.
func (c *Call) Admit(encoded []byte) error { return c.AdmitWeight(Weigh(encoded), len(encoded)) }

// AdmitWeight is like Admit, for a request of a known weight and encoded size.
func (c *Call) AdmitWeight(weight, bytes int) (err error) {
	c.endArrival()
	c.req.Weight, c.req.Bytes = weight, bytes
	c.ticket, err = c.gate.Enter(c.Context, c.req)
	return Status(err)
}

// Finish ends the call.
func (c *Call) Finish() {
	c.endArrival()
	c.ticket.Done()
}

// Within returns the same call with another context, for one of several parts of a request that have
// their own deadlines. The call must have been admitted.
func (c *Call) Within(ctx context.Context) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

type callKey struct{}

// Value implements context.Context.
func (c *Call) Value(key any) any {
	if key == (callKey{}) {
		return c
	}
	return c.Context.Value(key)
}

// Yield calls Ticket.Yield for the Call from which ctx derives, if there is one.
func Yield(ctx context.Context) {
	if c, ok := ctx.Value(callKey{}).(*Call); ok {
		c.ticket.Yield()
	}
}

// Leave is like Yield, but also releases the call's memory. It is for a call that goes on to wait for
// a long time under a bound of its own, such as a call in a lock's queue.
func Leave(ctx context.Context) {
	if c, ok := ctx.Value(callKey{}).(*Call); ok {
		c.Finish()
	}
}

// CallerName returns the name of the caller of the Call from which ctx derives, or "" if there is none.
func CallerName(ctx context.Context) string {
	if c, ok := ctx.Value(callKey{}).(*Call); ok {
		return c.req.Caller
	}
	return ""
}

// IsExcess reports whether ctx derives from an admitted Call whose caller is being shed. Other nodes
// are likely to delay such a call, so it should not share a batch with the calls of other callers.
func IsExcess(ctx context.Context) bool {
	c, ok := ctx.Value(callKey{}).(*Call)
	isAdmitted := ok && c.ticket != nil
	return isAdmitted && c.ticket.excess
}
