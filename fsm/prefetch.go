package fsm

import "github.com/tkcoord/tkcoord/fsm/internal/cow"

// readAhead prefetches the records that the entry's next commands will need. It prefetches nothing
// if the state is small or few commands remain. left is the number of the entry's commands that
// have not been executed yet. It returns how many commands to execute before calling it again.
func (m *Machine) readAhead(left int) (commands int) {
	if left < 4 || m.countKeyStates()+m.sessions.count()+m.idempotency.count() <= cow.PrefetchThreshold {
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

// expectCommand reads the next command and notes which records it will need (see
// commandSpec.expect). It reports whether it read the whole command, so that reading ahead can
// continue.
func (m *Machine) expectCommand(r *reader) bool {
	c := r.command()
	return c != nil && c.expect != nil && c.expect(m, r)
}
