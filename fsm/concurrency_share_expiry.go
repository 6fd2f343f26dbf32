package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A sharedLimitID identifies a sharedLimit by the id of its guard and its key.
type sharedLimitID struct {
	guard uint32
	key   string
}

func (a sharedLimitID) compare(b sharedLimitID) int {
	return cmp.Or(cmp.Compare(a.guard, b.guard), cmp.Compare(a.key, b.key))
}

// scheduleShareExpiry ensures that expireShares examines c once the cluster clock reaches at, or
// earlier.
func (e *concurrencyEngine) scheduleShareExpiry(c *sharedLimit, at clock.Millis) {
	if c.expiryCheckAt == 0 || at < c.expiryCheckAt {
		c.expiryCheckAt = at
		e.shareExpiries.set(sharedLimitID{c.guard, c.key}, at)
	}
}

// expireShares reclaims the shares of edges that did not report in time. It stops once it has examined
// about maxRecords shares.
func (e *concurrencyEngine) expireShares(maxRecords int) {
	for maxRecords > 0 && e.shareExpiries.isDue(e.m.now) {
		id := e.shareExpiries.first()
		c := cow.Edit(e.sharedLimits, e.sharedLimitKey(id.guard, id.key))
		maxRecords -= len(c.Members())
		e.expireSharesOf(c)
	}
}

// expireSharesOf reclaims the expired shares of one limit. It may delete c.
func (e *concurrencyEngine) expireSharesOf(c *sharedLimit) {
	c.expiryCheckAt = 0
	if end := c.NextExpiry(); end > e.m.now {
		e.scheduleShareExpiry(c, end)
		return
	}
	p := e.m.editPolicy([]byte(e.m.names[c.guard]))
	c = e.editSharedLimit(p, c.key)
	before := len(c.Members())
	e.updateSharedLimit(c, c.Expire)
	p.guard.reclaimed += int64(before - len(c.Members()))
	if len(c.Members()) > 0 {
		e.scheduleShareExpiry(c, c.NextExpiry())
	}
	e.applyMemberChange(p, c)
}

// shareDeadlines yields the ID and the expiryCheckAt of each shared limit.
func (e *concurrencyEngine) shareDeadlines(yield func(sharedLimitID, clock.Millis) bool) {
	for _, c := range cow.All(e.sharedLimits) {
		if !yield(sharedLimitID{c.guard, c.key}, c.expiryCheckAt) {
			return
		}
	}
}
