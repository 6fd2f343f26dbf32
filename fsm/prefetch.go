package fsm

import "github.com/tkcoord/tkcoord/fsm/internal/cow"

// readAhead prefetches the records of the next commands, of which so many are left. It returns after how
// many to call it again.
func (m *Machine) readAhead(left int) (commands int) {
	if left < 4 || m.countKeyRecords()+m.sessions.count()+m.idempotency.count() <= cow.PrefetchThreshold {
		return left
	}
	r := &m.scratch.ahead
	*r = m.commands
	for commands < min(left, cow.PrefetchBatch) {
		commands++
		if !m.expectCommand(r) {
			break
		}
	}
	for _, t := range tables {
		t.prefetch(&m.state)
	}
	return max(commands, cow.PrefetchBatch/4)
}

// expectCommand reads one command, see command.expect.
func (m *Machine) expectCommand(r *reader) bool {
	c := r.command()
	return c != nil && c.expect != nil && c.expect(m, r)
}
