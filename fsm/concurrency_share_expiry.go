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

// scheduleShareExpiry makes expireShares look at a ceiling at an instant, or before.
func (e *concurrencyEngine) scheduleShareExpiry(c *ceiling, at clock.Millis) {
	if c.lookAt == 0 || at < c.lookAt {
		c.lookAt = at
		e.shareEnds.Push(at, ceilingID{c.guard, c.key})
	}
}

// expireShares takes back the shares of edges that did not report in time. It runs before the
// commands of an entry. The order depends on the ceilings alone.
func (e *concurrencyEngine) expireShares() {
	var due []ceilingID
	for e.shareEnds.Due(e.m.now) {
		at, id := e.shareEnds.Pop()
		c := e.ceilings.Edit(e.ceilingKey(id.guard, id.key))
		if c == nil || c.lookAt != at {
			continue
		}
		c.lookAt = 0
		if end := c.NextExpiry(); end > e.m.now {
			e.scheduleShareExpiry(c, end)
		} else {
			due = append(due, id)
		}
	}
	slices.SortFunc(due, func(a, b ceilingID) int { return cmp.Or(cmp.Compare(a.guard, b.guard), cmp.Compare(a.key, b.key)) })
	for _, id := range due {
		p := e.m.policies.Edit([]byte(e.m.names[id.guard]))
		c := e.editCeiling(p, id.key)
		before := len(c.Members())
		e.changeCeiling(c, c.Expire)
		p.guard.reclaimed += int64(before - len(c.Members()))
		if len(c.Members()) > 0 {
			e.scheduleShareExpiry(c, c.NextExpiry())
		}
		e.applyMemberChange(p, c)
	}
}

// rebuildShareExpiry rebuilds shareEnds from the existing ceilings.
func (e *concurrencyEngine) rebuildShareExpiry() {
	e.shareEnds.Clear()
	if e.ceilings.Len() == 0 {
		return
	}
	e.ceilings.EditAll(func(c *ceiling) {
		c.lookAt = 0
		e.scheduleShareExpiry(c, c.NextExpiry())
	})
}
