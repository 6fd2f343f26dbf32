package share

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Members returns what the ceiling knows of its holders, in the order of their numbers. The caller
// must not change it, and it is valid until the ceiling changes.
func (c *Ceiling) Members() []Member { return c.members }

// Member returns one of Members, nil if the holder is none.
func (c *Ceiling) Member(h escrow.HolderID) *Member {
	if i, known := c.find(h); known {
		return &c.members[i]
	}
	return nil
}

// Load returns the ceiling with this state and these members, of which it takes possession. It
// fails if they are not what a Ceiling can have at that instant.
func Load(s State, members []Member, newest Generation) (Ceiling, error) {
	c := Ceiling{State: s, members: members, ends: clock.MaxInstant}
	for i := range members {
		c.count(&members[i], 1)
		c.ends = min(c.ends, members[i].End)
	}
	return c, c.Check(newest)
}

// Clone returns a ceiling that shares nothing with c.
func (c *Ceiling) Clone() Ceiling {
	d := *c
	d.members = append([]Member(nil), c.members...)
	return d
}

// Check reports a broken invariant. newest is the newest generation of the owner.
func (c *Ceiling) Check(newest Generation) error {
	held := int64(0)
	for i := range c.members {
		m := &c.members[i]
		held += m.Hold()
		switch {
		case i > 0 && c.members[i-1].Holder >= m.Holder:
			return fmt.Errorf("holder %d comes after %d", m.Holder, c.members[i-1].Holder)
		case m.Generation == 0 || m.Generation > newest:
			return fmt.Errorf("holder %d has generation %d of %d", m.Holder, m.Generation, newest)
		case m.Share < 0 || m.High < m.Share || m.InUse < 0 || m.Want < 0 || m.End > clock.MaxInstant*2:
			return fmt.Errorf("holder %d is impossible: %+v", m.Holder, *m)
		case (m.Over != 0) != (m.Hold() > m.Share):
			return fmt.Errorf("holder %d holds %d with share %d, and more than that since %d", m.Holder, m.Hold(), m.Share, m.Over)
		}
	}
	switch s := &c.State; {
	case held != c.held:
		return fmt.Errorf("%d are held, and counted as %d", held, c.held)
	case s.Limit < 0 || s.Slots < 0 || s.Asked < 0 || s.Kept < 0 || s.Lack < 0 || s.Events < 0:
		return fmt.Errorf("the ceiling is impossible: %+v", *s)
	}
	return nil
}
