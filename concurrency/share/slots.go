package share

// Slots are given out by the owner itself, one by one or several at once. The owner counts
// them, and keeps the queue of those who wait for some. It asks Room before it gives any
// out, and tells the ceiling of each change before it calls anything else.

// Room returns how many slots may be given out now. What is free for holders that have
// less than their part is not among them.
func (c *Ceiling) Room(t *Turn) int64 {
	if c.Lack > 0 {
		return max(0, min(c.free(t), c.Kept))
	}
	return max(0, c.free(t))
}

// SetSlots records that n slots are held now.
func (c *Ceiling) SetSlots(t *Turn, n int64) {
	more := n - c.Slots
	if (n == 0) != (c.Slots == 0) {
		c.SlotsSince = t.Now
	}
	c.Slots = n
	switch {
	case more > 0:
		c.Asked, c.Kept = max(0, c.Asked-more), max(0, c.Kept-more)
		if c.First > 0 {
			c.FirstSince = t.Now // the queue has moved
		}
	case more < 0:
		c.event(t)
	}
}

// Refuse records that n slots were refused, so that holders make room for the next ones.
func (c *Ceiling) Refuse(t *Turn, n int64) {
	if t.Now-c.AskedAt > patience {
		c.Asked = 0
	}
	c.Asked, c.AskedAt = min(c.Asked+n, c.Limit), t.Now
	c.event(t)
}

// SetQueue records how many slots the first caller in the queue waits for, and how many all
// of them do; 0 if nobody waits. When the queue has not moved for a second, holders make
// room for its first caller, however many slots that wants, unless slots have an equal part already.
func (c *Ceiling) SetQueue(t *Turn, first, all int64) {
	if first == c.First && all == c.Queued {
		return
	}
	if c.First == 0 {
		c.FirstSince = t.Now
	}
	c.First, c.Queued = first, all
	c.event(t)
}

// overdue returns how many slots come before all shares, see SetQueue.
func (c *Ceiling) overdue(t *Turn) int64 {
	if c.First == 0 || c.First > c.Limit || t.Now-c.FirstSince < patience {
		return 0
	}
	parts := int64(1)
	for i := range c.members {
		parts += min(1, c.members[i].wants())
	}
	if c.Slots*parts >= c.Limit {
		return 0
	}
	return c.First
}

// Admit gives out one slot if there is Room for it, and records the result. It is for an
// owner that has no count of its own.
func (c *Ceiling) Admit(t *Turn) bool {
	if c.Expire(t); c.Room(t) == 0 {
		c.Refuse(t, 1)
		return false
	}
	c.SetSlots(t, c.Slots+1)
	return true
}

// Release takes back a slot that Admit gave out.
func (c *Ceiling) Release(t *Turn) { c.SetSlots(t, c.Slots-1) }
