package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
)

// A GenerationError refuses an exchange of another generation. The edge then reports its
// last totals, if this cluster is newer, and starts over. It wraps ErrGeneration.
type GenerationError struct {
	Got, Current uint64
	Learns       bool // what the exchange says is counted
}

func (e *GenerationError) Error() string {
	return fmt.Sprintf("generation: got %d, this is %d: %v", e.Got, e.Current, ErrGeneration)
}
func (e *GenerationError) Unwrap() error { return ErrGeneration }

// Current returns an error if the generation that an edge sent differs from the cluster's. 0 means
// unknown, and is accepted.
func (r *Recovery) Current(generation uint64) *GenerationError {
	if generation == 0 || r.Generation == 0 || generation == r.Generation {
		return nil
	}
	return &GenerationError{generation, r.Generation, generation < r.Generation}
}

// learn counts what a holder of an earlier generation has used, if that was in a window
// that lasts longer than the recovery. It does so whether the cluster learns or not, see
// keepBudgets.
func (m *Machine) learn(x *exchangeView, a *askAt) {
	p, r := a.under, &m.recovery
	w, open := m.learning(p)
	if !open || !p.ledger || a.used == 0 || p.Cadence.At(a.window).End <= r.At ||
		x.generation > r.Generation || x.session == 0 || x.session >= r.Holders {
		return
	}
	key := m.budgetKey(p.id, a.key)
	b := m.budgets.EditAt(a.at, key)
	switch {
	case b == nil:
		if m.roomForKey(p) != nil {
			return
		}
		b = m.open(p, a.at, key, nil, &supply{Window: w, capacity: p.Limit})
	case m.now >= b.Window().End:
		return
	}
	c := &p.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	if have, known := b.Of(x.session); known || b.Holders() < m.settings.MaxHolders {
		if all := b.Out() + a.used - have.Used; m.now < p.since && all > p.Limit {
			// The lost cluster granted all of it, so it had a higher limit than this state knows.
			// That is no overshoot, and it must count in full if the limit is raised again.
			b.SetCapacity(min(all, escrow.MaxCredits))
		}
		b.Learn(x.session, a.used)
		b.SetCapacity(p.Limit)
	} else if left := b.Left(); left > 0 {
		b.Take(left) // nobody could tell how much of it this holder has used
	}
	c.add(&b.Ledger)
	c.usedTotal = saturated(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}
