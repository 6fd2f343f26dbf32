// Package edgehook declares the types through which package edge offers features to the server,
// the simulators and tests without exporting them to applications. Callers reach these features
// through package internal/private. The two packages are separate because edge imports this one,
// while the signatures in package private name the types of edge.
package edgehook

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// Hooks holds an implementation of private.EdgeHooks. Package edge sets it during initialization,
// and only package private reads it.
var Hooks any

// An ExchangeFunc makes one Exchange RPC of the Edge service, and returns the same errors as the
// gRPC method.
type ExchangeFunc func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error)

// A Delegator is an edge that admits no requests itself. It obtains credits for clients that cannot
// talk to the cluster: a node has one for its Envoys. It does not prefetch, so its callers decide
// when to request credits and how many. It is safe for concurrent use.
type Delegator interface {
	// RequestGrants asks the cluster for credits, and returns one Grant for each request. It waits
	// until ctx ends, but for at most UnavailableAfter plus AttemptTimeout of its edge.Config.
	RequestGrants(ctx context.Context, requests []GrantRequest) []Grant
	// Close stops the Delegator. Credits that were granted and not given back with
	// GrantHandle.Return stay counted until their windows end.
	Close()
}

// A GrantRequest asks for credits of one budget.
type GrantRequest struct {
	Policy string
	Key    string // Key is in the form that escrow.KeyOf returns.
	Want   int64  // Want is the number of credits, in [1, 2^40].
	// Expect is how many credits all clients of the Delegator need in a whole window, or 0 if that
	// is unknown.
	Expect int64
}

// A Grant is the response to a GrantRequest. Its instants are readings of edge.Config.Monotonic.
type Grant struct {
	// Err says why the request failed: it was invalid, or the cluster rejected it or did not
	// respond. If it is set, all other fields are zero.
	Err error

	Credits int64       // Credits is between 0 and GrantRequest.Want.
	Until   clock.Nanos // Until is the instant from which the credits must not be spent.
	Drift   clock.PPM   // Drift is how much slower than real time the cluster assumes that a clock may run.
	Handle  GrantHandle // Handle settles the credits: it records them as used or returned.

	Window  escrow.Window
	Ends    clock.Nanos // Ends is approximately when the window ends.
	Limit   int64       // Limit is the limit of the budget.
	Left    int64       // Left is how many credits the cluster can still grant.
	Others  int64       // Others is how many credits the other holders expect to need in a whole window.
	Holders int64       // Holders counts the holders of the budget, including this Delegator.
}

// A GrantHandle records which delegated credits of one budget and window were used or returned.
// Handles are comparable, and grants of the same budget and window have equal handles.
//
// A grant may be settled in several calls. Use and Return together must not exceed the Credits of
// the caller's grants that have an equal handle. Credits that are never settled stay counted.
type GrantHandle interface {
	// Use records that n credits were spent. The next lease request for the budget reports them to
	// the cluster.
	Use(n int64)
	// Return gives n credits, which were not spent and never will be, back to the cluster.
	Return(n int64)
}

// Steps drives an edge that has no goroutines, connections or timers. The caller runs each step of
// the edge's loop and carries its exchanges, so a simulation can run hundreds of edges in one
// goroutine on virtual time. The same steps always have the same results, provided that the
// edge stays well below edge.Config.MaxKeys and therefore evicts no keys.
//
// Steps is not safe for concurrent use.
type Steps interface {
	// Check decides a request for n units as edge.Limiter.Check does, and calls decided once. If the edge
	// decides the request itself, Check calls decided and returns nil. Otherwise the caller must carry
	// the returned strict check to the cluster, and complete it.
	Check(policy, key string, n int64, decided func(allowed bool, reason strategy.Reason, err error)) *StrictCheck
	// Notify delivers a message of the Watch stream, for example with recall notices.
	Notify(*tkcoordv1.WatchResponse)
	// Next returns the exchange that the edge starts now. If there is none to start, req is nil, and
	// idle is how long the edge sleeps unless another method is called.
	Next() (req *tkcoordv1.ExchangeRequest, idle time.Duration)
	// Complete ends the exchange in flight with its response or its error. sentAt is the reading of
	// edge.Config.Monotonic from before the request was sent. Complete returns an error if the
	// exchange failed or the edge rejected the response; the edge then backs off and retries.
	Complete(sentAt clock.Nanos, res *tkcoordv1.ExchangeResponse, err error) error

	// Holder returns the identity under which the edge currently holds credits.
	Holder() escrow.Holder
	// Lease returns the totals of a key, and the reading of edge.Config.Monotonic at which its credits
	// expire. Both are zero if the key has no lease.
	Lease(policy, key string) (h escrow.Holding, deadline clock.Nanos)
}

// A StrictCheck is a request of Steps.Check that the cluster must decide.
type StrictCheck struct {
	Request *tkcoordv1.ChargeRequest
	// Complete ends the check with the cluster's result, or with an error. The fail policy decides the
	// request if the error wraps edge.ErrUnavailable.
	Complete func(res *tkcoordv1.BatchResult, err error)
}
