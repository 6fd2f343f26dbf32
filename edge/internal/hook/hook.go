// Package hook declares the types through which package edge offers features to the server,
// the simulators and tests without exporting them to applications. Callers reach these features
// through package edge/embedded. The two packages are separate because edge imports this one,
// while the signatures in package embedded name the types of edge.
package hook

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Hooks holds an implementation of embedded.EdgeHooks. Package edge sets it during initialization,
// and only package embedded reads it.
var Hooks any

// An ExchangeFunc makes one Exchange RPC of the Edge service, and returns the same errors as the
// gRPC method.
type ExchangeFunc func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error)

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
