package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A sharedLimitID identifies a sharedLimit by the id of its guard and its key.
type sharedLimitID struct {
	guard uint32
	key   string
}

// scheduleShareExpiry ensures that expireShares examines c once the cluster clock reaches at, or
// earlier.
func (e *concurrencyEngine) scheduleShareExpiry(c *sharedLimit, at clock.Millis) {
	if c.expiryCheckAt == 0 || at < c.expiryCheckAt {
		c.expiryCheckAt = at
		e.shareExpiries.Push(at, sharedLimitID{c.guard, c.key})
	}
}

// expireShares reclaims the shares of edges that did not report in time. It runs before the
// commands of an entry. It processes the limits in the order of guard id and key, because the order
// of the heap may differ between replicas.
func (e *concurrencyEngine) expireShares() {
	var due []sharedLimitID
	for e.shareExpiries.Due(e.m.now) {
		at, id := e.shareExpiries.Pop()
		c := e.sharedLimits.Edit(e.sharedLimitKey(id.guard, id.key))
		if c == nil || c.expiryCheckAt != at {
			continue
		}
		c.expiryCheckAt = 0
		if end := c.NextExpiry(); end > e.m.now {
			e.scheduleShareExpiry(c, end)
		} else {
			due = append(due, id)
		}
	}
	slices.SortFunc(due, func(a, b sharedLimitID) int { return cmp.Or(cmp.Compare(a.guard, b.guard), cmp.Compare(a.key, b.key)) })
	for _, id := range due {
		p := e.m.policies.Edit([]byte(e.m.names[id.guard]))
		c := e.editSharedLimit(p, id.key)
		before := len(c.Members())
		e.updateSharedLimit(c, c.Expire)
		p.guard.reclaimed += int64(before - len(c.Members()))
		if len(c.Members()) > 0 {
			e.scheduleShareExpiry(c, c.NextExpiry())
		}
		e.applyMemberChange(p, c)
	}
}

// rebuildShareExpiry rebuilds the heap shareExpiries from the sharedLimits table.
func (e *concurrencyEngine) rebuildShareExpiry() {
	e.shareExpiries.Clear()
	if e.sharedLimits.Len() == 0 {
		return
	}
	e.sharedLimits.EditAll(func(c *sharedLimit) {
		c.expiryCheckAt = 0
		e.scheduleShareExpiry(c, c.NextExpiry())
	})
}
