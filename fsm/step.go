package fsm

// applyClockStep moves the cluster clock forward to c.To. Records that a client may still rely on
// keep their remaining lifetime: windows with outstanding credits, slots, and stored responses. The
// skipped time does not count as idle time of an edge, because all sessions would otherwise expire.
//
// Rate states, and meters without leased tokens, treat the step as elapsed time, because no client
// holds anything of them. A step visits every record, which is acceptable because steps are rare.
func (m *Machine) applyClockStep(c Step) Result {
	if c.To <= m.now {
		return Result{}
	}
	before := m.now
	m.now = c.To
	for _, t := range tables {
		t.stepAll(m, before, m.now)
	}
	m.extendHolds(before, m.now)
	m.regions.applyClockStep(before)
	m.outcome.Stepped = true
	return Result{}
}
