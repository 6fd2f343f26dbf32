// Package embedded gives the server, the simulators and tests access to the features of package edge
// that are not part of the SDK's public API.
//
// This package is not a stable API.
package embedded

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/hook"
)

// These types are declared in package hook, which package edge can import.
type (
	ExchangeFunc = hook.ExchangeFunc
	Link         = hook.Link
	NoticeFunc   = hook.NoticeFunc
	Steps        = hook.Steps
	StrictCheck  = hook.StrictCheck
)

// Edge is implemented in edge/hooks.go. If the two disagree about a signature, every program that
// imports this package panics when it starts.
var Edge = hook.Hooks.(EdgeHooks)

// EdgeHooks lists the unexported features of package edge.
type EdgeHooks interface {
	// WithExchange returns a copy of cfg for an edge that calls exchange instead of connecting to
	// cfg.Addresses, which must be empty. Such an edge differs from a connected one:
	//
	//   - It has no Watch stream. See ApplyNotices.
	//   - It does not report its traffic.
	//   - It has no meters or semaphores, and makes no strict checks. Use Spend and RecordAdmission
	//     instead of Allow and Check.
	//   - It sends keys unchanged, so they must be in the form that escrow.KeyOf returns.
	WithExchange(cfg edge.Config, exchange ExchangeFunc) edge.Config

	// DivideKeys returns a copy of cfg for an edge that divides cfg.MaxKeys among its policies by the
	// rule of package bound, because those policies serve different callers.
	DivideKeys(cfg edge.Config) edge.Config

	// WithNotices returns a copy of cfg for an edge that calls f after each message of its Watch stream.
	WithNotices(cfg edge.Config, f NoticeFunc) edge.Config

	// LinkOf returns the Link of e, which must have connections.
	LinkOf(e *edge.Edge) Link

	// Refresh makes e start an exchange soon, even if it needs no credits.
	Refresh(e *edge.Edge)

	// ApplyNotices makes e act on the recalls and on the changes of keys and policies in m, as if its Watch stream had
	// delivered them.
	ApplyNotices(e *edge.Edge, m *tkcoordv1.WatchResponse)

	// ClearBatch undoes l.SetBatch.
	ClearBatch(l *edge.Limiter)

	// SetPeriod tells l the FixedWindowLength and the RefillTime of its policy.Policy, which an edge with
	// connections learns from its strict checks.
	SetPeriod(l *edge.Limiter, window, refillTime clock.Millis)

	// Spend admits p from the edge's credits. If they do not cover p, it returns false and has no effect.
	Spend(p edge.Part) (d edge.Decision, ok bool)

	// Preview is like Spend, but charges nothing.
	Preview(p edge.Part) (d edge.Decision, ok bool)

	// SpendAll is like Spend for all of 1 to edge.MaxParts parts. It returns the decision of each, or nil.
	SpendAll(parts []edge.Part) []edge.Decision

	// RecordAdmission tells the edge that the cluster has admitted parts in a strict check, which earns
	// their keys leases.
	RecordAdmission(parts []edge.Part, decisions []edge.Decision)

	// RecordShortDeadline tells the edge that a request with the part p could not wait for the root, which
	// earns a busy key a lease.
	RecordShortDeadline(p edge.Part)

	// CorrectRemaining tells the edge of d, a decision that the cluster has made on the key of p at most age ago.
	// It returns d.Remaining, or the edge's own estimate if the key has a lease and d is not exact.
	CorrectRemaining(p edge.Part, d edge.Decision, age time.Duration) int64

	// NewSteps returns an edge that does nothing by itself, and the Steps that drive it. Its clock is
	// cfg.Monotonic, and the connection settings in cfg are ignored. Its random choices depend only
	// on cfg.EdgeID and seed. Do not call methods of the edge that wait.
	NewSteps(cfg edge.Config, seed uint64) (*edge.Edge, Steps, error)
}
