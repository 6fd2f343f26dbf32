package share

// The owner grants slots itself, singly or several at once. It counts them and keeps the queue of
// waiting callers. It must call AvailableSlots before granting any, and must report each change to
// the pool before it calls any other method.

// AvailableSlots returns how many slots may be granted now. It excludes free capacity that is
// needed by holders whose shares are below their targets.
func (c *Pool) AvailableSlots(t *Env) int64 {
	if c.Shortfall > 0 {
		return max(0, min(c.free(t), c.KeptForSlots))
	}
	return max(0, c.free(t))
}

// SetSlots records that n slots are held now.
func (c *Pool) SetSlots(t *Env, n int64) {
	more := n - c.Slots
	if (n == 0) != (c.Slots == 0) {
		c.SlotsSince = t.Now
	}
	c.Slots = n
	switch {
	case more > 0:
		c.RefusedSlots, c.KeptForSlots = max(0, c.RefusedSlots-more), max(0, c.KeptForSlots-more)
		if c.HeadSlots > 0 {
			c.HeadSince = t.Now // the queue has advanced
		}
	case more < 0:
		c.countEvent(t)
	}
}

// RecordRefusal records that n slots were refused, so that shares are lowered to free capacity for
// a retry.
func (c *Pool) RecordRefusal(t *Env, n int64) {
	if t.Now-c.RefusedAt > settleTime {
		c.RefusedSlots = 0
	}
	c.RefusedSlots, c.RefusedAt = min(c.RefusedSlots+n, c.Limit), t.Now
	c.countEvent(t)
}

// SetQueue records how many slots the caller at the head of the queue waits for (first) and how
// many all callers wait for (all). Both are 0 if the queue is empty. Once the queue has not
// advanced for settleTime, shares are lowered to fit the head's request, up to the whole limit,
// unless slots already have an equal part of the limit.
func (c *Pool) SetQueue(t *Env, first, all int64) {
	if first == c.HeadSlots && all == c.QueuedSlots {
		return
	}
	if c.HeadSlots == 0 {
		c.HeadSince = t.Now
	}
	c.HeadSlots, c.QueuedSlots = first, all
	c.countEvent(t)
}

// slotDemand returns how many slots are held, were refused recently, or are waited for.
func (c *Pool) slotDemand() int64 { return c.Slots + c.RefusedSlots + c.QueuedSlots }

// overdueSlots returns how many slots take priority over all shares: HeadSlots if the queue has not
// advanced for settleTime, the head's request fits in the limit, and slots hold less than an equal
// part of the limit. Otherwise it returns 0.
func (c *Pool) overdueSlots(t *Env) int64 {
	if c.HeadSlots == 0 || c.HeadSlots > c.Limit || t.Now-c.HeadSince < settleTime {
		return 0
	}
	// An equal part divides the limit among the slots, which count as one, and the members that
	// want a share.
	parts := int64(1)
	for i := range c.members {
		parts += min(1, c.members[i].wants())
	}
	if c.Slots*parts >= c.Limit {
		return 0
	}
	return c.HeadSlots
}

// Admit grants one slot if one is available, and otherwise records a refusal. It is for an owner
// that does not count slots itself.
func (c *Pool) Admit(t *Env) bool {
	c.Expire(t)
	if c.AvailableSlots(t) == 0 {
		c.RecordRefusal(t, 1)
		return false
	}
	c.SetSlots(t, c.Slots+1)
	return true
}

// Release releases a slot that Admit granted.
func (c *Pool) Release(t *Env) { c.SetSlots(t, c.Slots-1) }
