// Package private gives the server, the simulators and tests access to the features of package edge
// that are not part of the SDK's public API.
package private

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// Edge is implemented in edge/hooks.go. If the two disagree about a signature, every program that
// imports this package panics when it starts.
var Edge = edgehook.Hooks.(EdgeHooks)

// EdgeHooks lists the unexported features of package edge.
type EdgeHooks interface {
	// WithExchange returns a copy of cfg for an edge that calls exchange instead of connecting to
	// cfg.Addresses, which must be empty. Such an edge differs from a connected one:
	//
	//   - It learns only from its responses that policies changed. See Refresh.
	//   - It does not report its traffic.
	//   - It has no meters or semaphores, and makes no strict checks. Use DecideLocally instead of
	//     Allow, Check and CheckAll.
	//   - It sends keys unchanged, so they must be in the form that escrow.KeyOf returns.
	WithExchange(cfg edge.Config, exchange edgehook.ExchangeFunc) edge.Config

	// DivideKeys returns a copy of cfg for an edge that divides cfg.MaxKeys among its policies by the
	// rule of package bound, because those policies serve different callers.
	DivideKeys(cfg edge.Config) edge.Config

	// Refresh makes e start an exchange soon, whose response shows whether policies have changed.
	Refresh(e *edge.Edge)

	// ApplyRecalls makes e answer the recall notices in m, as if its Watch stream had delivered them.
	ApplyRecalls(e *edge.Edge, m *tkcoordv1.WatchResponse)

	// ClearBatch undoes l.SetBatch.
	ClearBatch(l *edge.Limiter)

	// Held returns how many credits of a key the edge can spend now. It sends no request.
	Held(l *edge.Limiter, key string) int64

	// Preview returns the decision that the edge's credits or cached denials give for p, and charges
	// nothing. ok is false if only the cluster can decide.
	Preview(p edge.Part) (d edge.Decision, ok bool)

	// DecideLocally is the first half of edge.CheckAll: it decides a request from the edge's credits
	// or cached denials, and stores the decision of each part in decisions. If it returns false, nothing
	// was charged, and the caller must make a strict check.
	DecideLocally(parts []edge.Part, decisions []edge.Decision) bool

	// RecordDecisions is the second half: it gives the edge the decisions of that strict check, which was
	// sent at the reading sentAt of edge.Config.Monotonic. An admission earns leases, and a denial is cached
	// if cache is true. For a key with a lease, RecordDecisions corrects Remaining in decisions.
	RecordDecisions(parts []edge.Part, decisions []edge.Decision, sentAt clock.Nanos, cache bool)

	// NewDelegator starts a Delegator, which sends nothing before its first request. cfg must come
	// from WithExchange.
	NewDelegator(cfg edge.Config) (edgehook.Delegator, error)

	// NewSteps returns an edge that does nothing by itself, and the Steps that drive it. Its clock is
	// cfg.Monotonic, and the connection settings in cfg are ignored. Its random choices depend only
	// on cfg.EdgeID and seed. Do not call methods of the edge that wait.
	NewSteps(cfg edge.Config, seed uint64) (*edge.Edge, edgehook.Steps, error)
}
