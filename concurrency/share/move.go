package share

// lowerShares lowers shares that are above their target, until enough capacity is being freed to
// cover the shortfall of other holders and any excess over the limit. It resumes where the previous
// call stopped, so that the same holders do not always lose their spare capacity.
func (c *Pool) lowerShares(t *Env) {
	// shortfall is the capacity that slots and holders still need, available is the capacity that
	// is free or about to be freed, and shares is the sum of all shares.
	shortfall, available, shares := c.KeptForSlots, max(0, c.free(t)), int64(0)
	for i := range c.members {
		m := &c.members[i]
		if m.UsesSlots {
			c.setShare(t, m, 0)
		}
		shares += m.Share
		if target := t.targets[i]; m.needsRaise(target, t.scarce) {
			shortfall += max(0, target-m.MaxInFlight())
		} else if !m.isStuck(t.Now) {
			available += m.MaxInFlight() - m.Share // capacity from a lowered share that is not yet acknowledged
		}
	}
	need := max(shortfall-available, c.Slots+shares-c.Limit)
	first, _ := c.find(c.NextToLower)
	for k := 0; k < len(c.members) && need > 0; k++ {
		i := (first + k) % len(c.members)
		m := &c.members[i]
		if target := t.targets[i]; m.Share > target {
			need -= m.Share - target
			c.setShare(t, m, target)
			c.NextToLower = m.Holder + 1
		}
	}
}

// raiseShares grants free capacity to the holders that need a larger share. If there is not enough
// for all, the holders with the lowest MaxInFlight are raised first.
func (c *Pool) raiseShares(t *Env) {
	free := c.free(t)
	t.claims, t.wanting = t.claims[:0], t.wanting[:0]
	for i := range c.members {
		if m := &c.members[i]; m.needsRaise(t.targets[i], t.scarce) {
			t.claims = append(t.claims, claim{m.MaxInFlight(), t.targets[i]})
			t.wanting = append(t.wanting, i)
		}
	}
	level, rest := waterFill(max(0, free-c.KeptForSlots), t.claims)
	c.Shortfall = 0
	for k, i := range t.wanting {
		m, p := &c.members[i], t.claims[k]
		share := min(p.want, max(p.base, level))
		if share < p.want && share == level && rest > 0 {
			share++
			rest--
		}
		// NB: Raising a share up to the holder's in-flight count takes no free capacity. It is
		// still not allowed while more than the limit is outstanding, because the excess would then
		// remain after those requests have ended.
		if share > m.Share && free >= 0 && t.Now >= c.OpensAt {
			c.setShare(t, m, share)
		}
		c.Shortfall += max(0, t.targets[i]-m.Share)
	}
}
