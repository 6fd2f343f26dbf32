package fsm

// applyClockStep moves the cluster clock forward to c.To. Records that a client may still rely on
// keep their remaining lifetime: slots, tickets, tombstones, concurrency shares and stored
// responses, and, up to the maximum lease TTL, windows with leased credits. The skipped time does
// not count as idle time of an edge, because all sessions would otherwise expire.
//
// Other records, such as rate states, and budgets without leases, treat the step as
// elapsed time, because no client relies on their deadlines. The records get the step when they are
// next used, so its cost does not depend on their number.
func (m *Machine) applyClockStep(c Step) Result {
	if c.To <= m.now {
		return Result{}
	}
	if err := m.rates.checkMayStep(); err != nil {
		return Result{Err: err}
	}
	m.ledgers.applyAllRevocations()
	before := m.now
	m.now = c.To
	for _, t := range tables {
		t.stepAll(m, before, m.now)
	}
	m.extendHolds(before, m.now)
	m.extendHoldsForHomes()
	m.regions.applyClockStep(before)
	m.outcome.Stepped = true
	return Result{}
}
