package queue

import (
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/decide"
)

// A Request is one call for a charge that may wait. All attempts at that call must use the same Request.
type Request struct {
	Charge *fsm.Charge
	// Queueing has the terms of the wait. The table sets its field Arrival if that is 0.
	Queueing *decide.Queueing
	// Owner is the caller against whose part of Config.Waiters the request counts.
	Owner bound.Owner
	// IdempotencyKey is the key under which the log stores the response, or nil.
	IdempotencyKey *fsm.IdempotencyKey
	// NeedsLog is true if an earlier attempt may have been admitted, and only the log can find that out.
	NeedsLog bool
	// Call is for the use of Config.Propose. The table ignores it.
	Call any

	// Result and Err are the outcome of the latest attempt. Result is valid only if Err is nil.
	Result decide.Result
	Err    error

	// isNewArrival is true if the table has stamped the request during this call.
	isNewArrival bool
}

// clone returns what a waiter must remember of c, which stays valid after the call has ended.
func (c *Request) clone() *Request {
	return &Request{Charge: new(*c.Charge), Queueing: new(*c.Queueing), Owner: c.Owner, IdempotencyKey: c.IdempotencyKey}
}
