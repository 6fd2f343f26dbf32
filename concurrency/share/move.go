package share

// lower takes from holders that have more than their target what others lack, and what is
// beyond the ceiling. It begins where it ended the last time, so that it is not always the same
// ones who have nothing to spare.
func (c *Ceiling) lower(t *Turn) {
	lack, coming, shares := c.Kept, max(0, c.free(t)), int64(0)
	for i := range c.members {
		m := &c.members[i]
		if m.Queues {
			c.give(t, m, 0)
		}
		shares += m.Share
		if target := t.targets[i]; m.short(target) {
			lack += max(0, target-m.Hold())
		} else if !m.stuck(t.Now) {
			coming += m.Hold() - m.Share // was lowered, and not acknowledged yet
		}
	}
	need := max(lack-coming, c.Slots+shares-c.Limit)
	first, _ := c.find(c.Next)
	for k := 0; k < len(c.members) && need > 0; k++ {
		i := (first + k) % len(c.members)
		m := &c.members[i]
		if target := t.targets[i]; m.Share > target {
			need -= m.Share - target
			c.give(t, m, target)
			c.Next = m.Holder + 1
		}
	}
}

// raise gives what is free to those who lack it. If that is not enough, those with the least
// come first.
func (c *Ceiling) raise(t *Turn) {
	free := c.free(t)
	t.parts, t.wanting = t.parts[:0], t.wanting[:0]
	for i := range c.members {
		if m := &c.members[i]; m.short(t.targets[i]) {
			t.parts = append(t.parts, part{m.Hold(), t.targets[i]})
			t.wanting = append(t.wanting, i)
		}
	}
	level, rest := divide(max(0, free-c.Kept), t.parts)
	c.Lack = 0
	for k, i := range t.wanting {
		m, p := &c.members[i], t.parts[k]
		share := min(p.most, max(p.least, level))
		if share < p.most && share == level && rest > 0 {
			share++
			rest--
		}
		// NB: a share up to what the holder has in flight anyway costs nothing, but not while
		// more than the ceiling is out. Then it would stay when these requests have ended.
		if share > m.Share && free >= 0 && t.Now >= c.Opens {
			c.give(t, m, share)
		}
		c.Lack += max(0, t.targets[i]-m.Share)
	}
}
