package tier

import (
	"context"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/strategy"
)

// Preview returns the decision that CheckAll would make for p, and charges nothing.
// p.UsesLeasedCredits must be true.
func (t *Tier) Preview(ctx context.Context, p Part) (strategy.Decision, error) {
	l, err := t.limiters.get(p.Policy, t.newLedgerLimiter)
	if err != nil {
		return strategy.Decision{}, err
	}
	v, err := edge.CheckAllIf(ctx, func() bool { return false }, edge.Part{Limiter: l.Limiter, Key: p.Key, Cost: p.Cost})
	return convertPartDecision(&p, &v.Parts[0]), err
}

// Held returns how many leased credits of key this node can spend now.
func (t *Tier) Held(policy, key string) int64 {
	if e := t.edge.Load(); e != nil {
		return private.Edge.Held(e.Limiter(policy), key)
	}
	return 0
}

// Recall gives the leased credits that this node holds for a key back to the cluster. It does not
// wait for the response.
func (t *Tier) Recall(policy, key string) {
	if e := t.edge.Load(); e != nil {
		private.Edge.Return(e.Limiter(policy), key)
	}
}

// Refresh makes the node's edge exchange with the cluster now, so that it learns of changed
// policies before it next needs credits.
func (t *Tier) Refresh() {
	if e := t.edge.Load(); e != nil {
		private.Edge.Refresh(e)
	}
}
