package tier

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Part is the cost of a request under one of several policies.
type Part = policy.Part

// A StackAuthority decides several parts in one command of the Raft log, and charges all of them or
// none.
type StackAuthority func(ctx context.Context, parts []Part) (strategy.StackDecision, error)

// CheckAll decides one request under 1 to edge.MaxParts policies, and charges all of them or none,
// as edge.CheckAll does. Parts for which UsesLeasedCredits is true are charged to the node's leased
// credits. While those credits are set aside, the other parts are decided in one command of the
// Raft log. If the leased parts are denied, that command is not proposed, and the decisions of the
// other parts have only Allowed set. If the node's credits cannot decide the request, all parts go
// through the log.
//
// An error means that no decision was made. The caller must never modify the policies; see Check.
func (t *Tier) CheckAll(ctx context.Context, parts []Part) (strategy.StackDecision, error) {
	if len(parts) < 1 || len(parts) > edge.MaxParts {
		return strategy.StackDecision{}, fmt.Errorf("parts: got %d, want 1 to %d", len(parts), edge.MaxParts)
	}
	leased, strict := make([]edge.Part, 0, 4), []Part(nil)
	for _, p := range parts {
		if p.Cost < 1 || p.Cost > strategy.MaxCost {
			return strategy.StackDecision{}, fmt.Errorf("cost: got %d, want 1 to %d", p.Cost, int64(strategy.MaxCost))
		}
		if !p.UsesLeasedCredits() {
			strict = append(strict, p)
		} else if l, err := t.limiters.get(p.Policy, t.newLedgerLimiter); err == nil {
			leased = append(leased, edge.Part{Limiter: l.Limiter, Key: p.Key, Cost: p.Cost})
		}
	}
	if len(leased) > 0 && len(leased)+len(strict) == len(parts) {
		if v, err := t.checkAllFromLeases(ctx, parts, leased, strict); !errors.Is(err, errUndecided) {
			return v, err
		}
		t.fallbacks.Add(1)
	}
	return t.cfg.Stack(ctx, parts)
}

// checkAllFromLeases is like checkFromLease for several parts. The caller has divided parts into
// leased, which are charged to the node's credits, and strict, which go through the Raft log.
func (t *Tier) checkAllFromLeases(ctx context.Context, parts []Part, leased []edge.Part, strict []Part) (strategy.StackDecision, error) {
	var (
		logged           strategy.StackDecision
		strictErr        error
		checkStrictParts func() bool
	)
	if len(strict) > 0 {
		checkStrictParts = func() bool {
			logged, strictErr = t.cfg.Stack(ctx, strict)
			return strictErr == nil && logged.Decision().Allowed
		}
	}
	v, err := edge.CheckAllIf(ctx, checkStrictParts, leased...)
	if strictErr != nil {
		return strategy.StackDecision{}, strictErr
	}
	strictDecided, unavailable := logged.Parts != nil, false
	all := make([]strategy.Decision, len(parts))
	for i, p := range parts {
		switch {
		case p.UsesLeasedCredits():
			d := &v.Parts[0]
			all[i], v.Parts = convertPartDecision(&p, d), v.Parts[1:]
			if d.Source == edge.FromFail && p.Policy.Kind == policy.Federated {
				all[i], unavailable = t.unavailableDenial(p.Policy, d), true
			}
		case strictDecided:
			all[i], logged.Parts = logged.Parts[0], logged.Parts[1:]
		default:
			all[i].Allowed = true
		}
	}
	switch {
	case err == nil, unavailable && errors.Is(err, edge.ErrUnavailable):
		return strategy.Combine(strategy.All, all), nil
	case strictDecided || ctx.Err() != nil:
		return strategy.StackDecision{}, err
	}
	return strategy.StackDecision{}, errUndecided
}

// convertPartDecision converts the edge's decision on one part. Remaining refers to the whole
// budget, not to this node's credits, so that it can be compared with the Remaining of other parts.
func convertPartDecision(p *Part, d *edge.Decision) strategy.Decision {
	r := convertDecision(p.Policy, d)
	r.Remaining, r.ResetAt = d.Remaining, max(0, r.ResetAt)
	return r
}
