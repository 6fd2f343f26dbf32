package share

// The owner grants slots itself, singly or several at once. It counts them and keeps the queue of
// waiting callers. It must call AvailableSlots before granting any, and must report each change to
// the pool before it calls any other method.

// AvailableSlots returns how many slots may be granted now. It excludes free capacity that is
// needed by holders whose shares are below their targets.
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
			c.FirstSince = t.Now // the queue has advanced
		}
	case more < 0:
		c.countEvent(t)
	}
}

// RecordRefusal records that n slots were refused, so that shares are lowered to free capacity for
// a retry.
func (c *Ceiling) Refuse(t *Turn, n int64) {
	if t.Now-c.AskedAt > settleTime {
		c.Asked = 0
	}
	c.Asked, c.AskedAt = min(c.Asked+n, c.Limit), t.Now
	c.countEvent(t)
}

// SetQueue records how many slots the caller at the head of the queue waits for (first) and how
// many all callers wait for (all). Both are 0 if the queue is empty. Once the queue has not
// advanced for settleTime, shares are lowered to fit the head's request, however large, unless
// slots already have an equal part of the limit.
func (c *Ceiling) SetQueue(t *Turn, first, all int64) {
	if first == c.First && all == c.Queued {
		return
	}
	if c.First == 0 {
		c.FirstSince = t.Now
	}
	c.First, c.Queued = first, all
	c.countEvent(t)
}

// overdueSlots returns how many slots take priority over all shares; see SetQueue.
func (c *Ceiling) overdueSlots(t *Turn) int64 {
	if c.First == 0 || c.First > c.Limit || t.Now-c.FirstSince < settleTime {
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

// Admit grants one slot if one is available, and otherwise records a refusal. It is for an owner
// that does not count slots itself.
func (c *Ceiling) Admit(t *Turn) bool {
	if c.Expire(t); c.Room(t) == 0 {
		c.Refuse(t, 1)
		return false
	}
	c.SetSlots(t, c.Slots+1)
	return true
}

// Release releases a slot that Admit granted.
func (c *Ceiling) Release(t *Turn) { c.SetSlots(t, c.Slots-1) }
