package fsm

import "slices"

// appendTotals appends the totals of each window of a key that a command can still change, oldest first.
func (e *ledgerEngine) appendTotals(all []WindowTotals, p *policyState, key []byte) []WindowTotals {
	b := e.budgetOf(p, key)
	if p.keepsPeriods() {
		h := e.periodsWith(p, key, b, e.m.now)
		for _, x := range slices.Backward(h.ended[:]) {
			if x != nil {
				all = append(all, WindowTotals{
					Window: x.ledgerStart, WindowEnd: x.End, Used: x.Used, Drawn: x.draws().drawn, ToppedUp: x.ToppedUp,
				})
			}
		}
	}
	if b == nil || e.m.now >= b.Window().End {
		return all
	}
	u := b.periodUsage()
	return append(all, WindowTotals{Window: b.id().start, WindowEnd: u.End, Used: u.Used, Drawn: b.draws().drawn, ToppedUp: u.ToppedUp})
}
