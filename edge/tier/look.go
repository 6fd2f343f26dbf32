package tier

import (
	"context"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/strategy"
)

// Look returns the decision that CheckAll would make for one part that is FromCredits, and charges nothing.
func (t *Tier) Look(ctx context.Context, p Part) (strategy.Decision, error) {
	l, err := t.ledgers.of(p.Policy, t.openLedger)
	if err != nil {
		return strategy.Decision{}, err
	}
	v, err := edge.CheckAllIf(ctx, func() bool { return false }, edge.Part{Limiter: l.Limiter, Key: p.Key, Cost: p.Cost})
	return partReply(&p, &v.Parts[0]), err
}

// Refresh makes the node hear of changed policies now, and not only when it next needs credits.
func (t *Tier) Refresh() {
	if e := t.edge.Load(); e != nil {
		e.Refresh()
	}
}
