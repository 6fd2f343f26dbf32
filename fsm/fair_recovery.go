package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// recoverFrom carries the accounts of the current window across a recovery. old is the engine, and
// before is the cluster clock, in the state that is being recovered. If the clock goes back, the
// last window of that state continues as the current one. Leased credits stay counted, because
// their holders can no longer return them.
func (e *fairEngine) recoverFrom(old *fairEngine, before clock.Millis) {
	for key, a := range old.accounts.Sorted() {
		p := e.m.owner(a.policy)
		if p == nil || p.statesID != a.policy || a.Window != p.windowNumber(p.Cadence.At(max(before, e.m.now)).End) {
			continue
		}
		kept := *a
		kept.Window, kept.Demand = p.windowNumber(p.Cadence.At(e.m.now).End), fair.Demand{}
		e.accounts.Put([]byte(key), &kept)
		e.m.policies.Edit([]byte(p.Name)).Counters.states++
	}
	e.rebuildAllocators()
}
