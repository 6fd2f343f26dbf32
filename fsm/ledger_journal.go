package fsm

// appendTotals appends the totals of each window of a key that a command can still change, oldest first.
func (e *ledgerEngine) appendTotals(all []WindowTotals, p *policyState, key []byte) []WindowTotals {
	b := e.budgetOf(p, key)
	if p.keepsPeriods() {
		if x := e.latestPeriod(p, key, b, e.m.now); x.End != 0 {
			all = append(all, WindowTotals{Window: x.ledgerStart, WindowEnd: x.End, Used: x.Used, ToppedUp: x.ToppedUp})
		}
	}
	if b == nil || e.m.now >= b.Window().End {
		return all
	}
	a := b.adjustments()
	return append(all, WindowTotals{Window: b.id().start, WindowEnd: b.Window().End, Used: a.Counted(b.spent()), ToppedUp: a.ToppedUp})
}
