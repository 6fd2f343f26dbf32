// Package hook declares the types through which package edge offers features to the server,
// the simulators and tests without exporting them to applications. Callers reach these features
// through package edge/embedded. The two packages are separate because edge imports this one,
// while the signatures in package embedded name the types of edge.
package hook

import (
	"context"
	"time"

	"google.golang.org/grpc"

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

// A NoticeFunc learns the version of the cluster's policies from a message of the Watch stream. beginsStream is true for the first
// message of each stream. The function must not block.
type NoticeFunc func(policyVersion uint64, beginsStream bool)

// A Link exposes the connections of an edge, and what the edge has learned through them, to a server that decides requests by rules of
// its own. All keys are in the form that escrow.KeyOf returns, and all policies must exist. A Link is safe for concurrent use.
type Link interface {
	// Decide sends req as a strict check on the Decide stream, and waits for its result as edge.Key.Check does, with the same errors.
	// After an error, mayHaveCharged is true if the cluster may have executed the check.
	Decide(ctx context.Context, req *tkcoordv1.ChargeRequest) (res *tkcoordv1.BatchResult, mayHaveCharged bool, err error)
	// Call passes the connection to one node to call. If call returns a status with the code Unavailable or DeadlineExceeded, later
	// calls use another node. isHeld is true if the node may hold the call for long. Call returns the error of call, or edge.ErrClosed.
	Call(isHeld bool, call func(*grpc.ClientConn) error) error
	// Outage returns an error while the edge treats the cluster as unreachable or is closed, and otherwise nil.
	Outage() error
	// SinceExchange returns the time since the edge's latest successful exchange.
	SinceExchange() time.Duration

	// ClusterID returns the ID of the edge's cluster, or "" if it is not known yet.
	ClusterID() string
	// ClusterTime estimates the cluster clock.
	ClusterTime() clock.Millis
	// RoundTrip returns edge.Stats.RoundTrip.
	RoundTrip() time.Duration

	// KeyVersion returns a number that rises when the edge learns of a change of the key, unless it has already learned of one at the
	// same instant.
	KeyVersion(policy, key string) uint64
	// HasChanged reports whether the edge may have learned of a change of the key within the time age.
	HasChanged(policy, key string, age time.Duration) bool
	// NoteKeyChange has the effect of a notice that the key has changed.
	NoteKeyChange(policy, key string)

	// NoteDecision takes note of d, which the cluster has decided at most age ago for a request with the given plan. If d is a block,
	// the edge keeps it for FindBlock. If d is an admission, the edge forgets the key's block.
	NoteDecision(policy, key, plan string, d *strategy.Decision, age time.Duration)
	// FindBlock returns the denial of a request with the given plan if the edge knows that the key is blocked, and otherwise nil.
	FindBlock(policy, key, plan string) *strategy.Decision
	// CountDenial adds d, with which the server has denied a request or would have, to the traffic that the edge reports.
	CountDenial(policy, key string, d *strategy.Decision)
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
