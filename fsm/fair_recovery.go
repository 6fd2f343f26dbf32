package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// recoverFrom carries the accounts of recent tenants across a recovery. old is the engine, and
// before is the cluster clock, in the state that is being recovered.
//
// The accounts of the current window keep their usage. If the clock goes back, the last window of
// that state continues as the current one. Leased credits stay counted, because their holders can
// no longer return them.
//
// The other tenants of that state's last two windows become active in the current window, without
// usage or debt. The outage and the hold then do not count as their absence, which would leave the
// whole budget to the first tenant that arrives after the hold (G5).
func (e *fairEngine) recoverFrom(old *fairEngine, before clock.Millis) {
	for key, a := range old.accounts.Sorted() {
		p := e.m.owner(a.policy)
		if p == nil || p.statesID != a.policy {
			continue
		}
		last, current := p.windowNumber(p.Cadence.At(before).End), p.windowNumber(p.Cadence.At(e.m.now).End)
		kept := *a
		switch {
		case a.Window == max(last, current):
			kept.Window, kept.Demand = current, fair.Demand{}
		case a.Window >= last-1:
			// A named tenant has no Share before its first request, and is shown with the policy's limit.
			kept.Account = fair.Account{Window: current, Weight: a.Weight, Share: cmp.Or(a.Share, p.Limit)}
		default:
			continue
		}
		e.accounts.Put([]byte(key), &kept)
		e.m.policies.Edit([]byte(p.Name)).Counters.states++
	}
	e.rebuildAllocators()
}
