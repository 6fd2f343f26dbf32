package fsm

// applyClockStep moves the clock forward to c.To. What somebody may still use keeps the time
// that it had left: windows with credits out, slots, and remembered answers. The time
// that is skipped does not count as silence of an edge, otherwise all sessions would
// end.
//
// For cells and meters that time has passed, since nobody holds anything of
// them. A step visits all records; steps are rare.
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
