// Package private gives the server, the simulators and tests access to the features of package edge
// that are not part of the SDK's public API.
package private

import (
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
	//   - It has no meters or semaphores, and serves only policies whose credits can be leased.
	//   - It sends keys unchanged, so they must be in the form that escrow.KeyOf returns.
	WithExchange(cfg edge.Config, exchange edgehook.ExchangeFunc) edge.Config

	// DivideKeys returns a copy of cfg for an edge that divides cfg.MaxKeys among its policies by the
	// rule of package bound, because those policies serve different callers.
	DivideKeys(cfg edge.Config) edge.Config

	// Refresh makes e start an exchange soon, whose response shows whether policies have changed.
	Refresh(e *edge.Edge)

	// Held returns how many credits of a key the edge can spend now. It sends no request.
	Held(l *edge.Limiter, key string) int64

	// Return gives the unspent credits of a key back to the cluster now, and reports the credits that
	// were used. It does not wait for the response.
	Return(l *edge.Limiter, key string)

	// ShrinkWhenScarce returns a copy of b with which a key holds fewer than b.Size credits if it is
	// unlikely to spend them in this window. That applies while holders compete for a budget that is
	// too small for all of them, and always in a region. In a region a key also returns its credits
	// as soon as a burst of requests has ended.
	ShrinkWhenScarce(b edge.Batch) edge.Batch

	// NewDelegator starts a Delegator, which sends nothing before its first request. cfg must come
	// from WithExchange.
	NewDelegator(cfg edge.Config) (edgehook.Delegator, error)

	// NewSteps returns an edge that does nothing by itself, and the Steps that drive it. Its clock is
	// cfg.Monotonic, and the connection settings in cfg are ignored. Its random choices depend only
	// on cfg.EdgeID and seed. Do not call methods of the edge that wait.
	NewSteps(cfg edge.Config, seed uint64) (*edge.Edge, edgehook.Steps, error)
}
