package share

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// patience is for how long the owner waits for something to change by itself: for requests that
// a holder has beyond its share, for a slot to be asked for again, and with fewer requests
// than holders for one of them to leave its turn to the next.
const patience clock.Millis = 1000

// balance divides the ceiling anew, and changes shares where it matters.
//
// Everybody has what it wants up to one level, and the level is as high as the ceiling allows.
// All slots together count as one holder. What is then left, because nobody wants it, is divided
// equally, so that a holder can start more requests without asking; what is left by rounding
// goes out one by one.
//
// A share is lowered only if another one lacks something, or if the shares are together more than the
// ceiling. So nothing changes while everybody has enough.
func (c *Ceiling) balance(t *Turn) {
	c.Events = 0
	if c.Asked > 0 && t.Now-c.AskedAt > patience {
		c.Asked = 0
	}
	c.divide(t)
	c.lower(t)
	c.raise(t)
}

// divide sets the target of each member, and Kept.
func (c *Ceiling) divide(t *Turn) {
	// What a holder has beyond its share for long, in requests that do not end, is not there
	// for others. If it were counted as theirs, who comes first would take all the rest.
	overdue := c.overdue(t)
	room := c.Limit - c.Slots - overdue
	t.parts = t.parts[:0]
	for i := range c.members {
		p := part{0, c.members[i].wants()}
		if m := &c.members[i]; m.stuck(t.Now) {
			p.least = m.Hold()
			room -= p.least
		}
		t.parts = append(t.parts, p)
	}
	slots := part{c.Slots + overdue, c.Slots + c.Asked + c.Queued}
	t.parts = append(t.parts, slots)
	level, rest := divide(max(0, room), t.parts)

	wanting := t.wanting[:0]
	for i, p := range t.parts {
		if p.least <= level && level < p.most {
			wanting = append(wanting, i)
		}
	}
	t.wanting = wanting
	spare := int64(0)
	if len(wanting) == 0 {
		n := int64(len(c.members))
		if slots.most > 0 {
			n++
		}
		spare = max(0, rest-1) / max(1, n) // one stays free for the first slot
	} else if level > 0 {
		c.keep(wanting, level)
	} else {
		c.takeTurns(t)
	}
	t.targets = t.targets[:0]
	for i := range c.members {
		target := int64(0)
		if m := &c.members[i]; !m.Queues {
			target = min(level, m.Want) + spare
		}
		t.targets = append(t.targets, target)
	}
	c.Kept = overdue + slots.at(level)
	for _, i := range wanting[:min(rest, int64(len(wanting)))] {
		if i == len(c.members) {
			c.Kept++
		} else {
			t.targets[i]++
		}
	}
}

// has returns what a part has now: a member its share, and the last part the slots.
func (c *Ceiling) has(i int) (n int64, since clock.Millis) {
	if i == len(c.members) {
		return c.Slots, c.SlotsSince
	}
	return c.members[i].Share, c.members[i].Since
}

// keep puts those first who have more than the level already.
func (c *Ceiling) keep(wanting []int, level int64) {
	first := 0
	for k, i := range wanting {
		if n, _ := c.has(i); n > level {
			wanting[k], wanting[first] = wanting[first], i
			first++
		}
	}
}

// takeTurns orders those who want something when there is not one request for each. Who has one
// keeps it for a while. Then it is the turn of who has had none for longest.
func (c *Ceiling) takeTurns(t *Turn) {
	rank := func(i int) (class int, since clock.Millis) {
		switch n, since := c.has(i); {
		case n == 0:
			return 1, since
		case t.Now-since < patience:
			return 0, since
		default:
			return 2, since
		}
	}
	slices.SortFunc(t.wanting, func(i, j int) int {
		ci, si := rank(i)
		cj, sj := rank(j)
		return cmp.Or(cmp.Compare(ci, cj), cmp.Compare(si, sj), cmp.Compare(i, j))
	})
}

// stuck reports whether the holder has had more than its share for long.
func (m *Member) stuck(now clock.Millis) bool { return m.Over > 0 && now-m.Over >= patience }

// short reports whether the holder lacks something. One that has enough is not given more only
// because there is more.
func (m *Member) short(target int64) bool {
	return m.Share < target && (m.Want > m.Share || m.Share == 0)
}
