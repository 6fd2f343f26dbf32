package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A ceilingID names a ceiling.
type ceilingID struct {
	guard uint32
	key   string
}

// lookAt makes endShares look at a ceiling at an instant, or before.
func (m *Machine) lookAt(c *ceiling, at clock.Millis) {
	if c.lookAt == 0 || at < c.lookAt {
		c.lookAt = at
		m.ceilings.ends.Push(at, ceilingID{c.guard, c.key})
	}
}

// endShares takes back the shares of edges that did not report in time. It runs before the
// commands of an entry. The order depends on the ceilings alone.
func (m *Machine) endShares() {
	var due []ceilingID
	for m.ceilings.ends.Due(m.now) {
		at, id := m.ceilings.ends.Pop()
		c := m.ceilings.Edit(m.ceilingKey(id.guard, id.key))
		if c == nil || c.lookAt != at {
			continue
		}
		c.lookAt = 0
		if end := c.FirstEnd(); end > m.now {
			m.lookAt(c, end)
		} else {
			due = append(due, id)
		}
	}
	slices.SortFunc(due, func(a, b ceilingID) int { return cmp.Or(cmp.Compare(a.guard, b.guard), cmp.Compare(a.key, b.key)) })
	for _, id := range due {
		p := m.policies.Edit([]byte(m.names[id.guard]))
		c := m.ceilingOf(p, id.key)
		before := len(c.Members())
		m.turn(c, c.Expire)
		p.guard.reclaimed += int64(before - len(c.Members()))
		if len(c.Members()) > 0 {
			m.lookAt(c, c.FirstEnd())
		}
		m.membersChanged(p, c)
	}
}

// queueCeilings rebuilds ceilings.ends from the existing ceilings.
func (m *Machine) queueCeilings() {
	m.ceilings.ends.Clear()
	if m.ceilings.Len() == 0 {
		return
	}
	m.ceilings.EditAll(func(c *ceiling) {
		c.lookAt = 0
		m.lookAt(c, c.FirstEnd())
	})
}
