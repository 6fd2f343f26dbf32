package share

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Members returns the pool's members, sorted by holder ID. The caller must not modify the slice,
// which is valid until the pool changes.
func (c *Pool) Members() []Member { return c.members }

// Member returns the member for holder h, or nil if there is none.
func (c *Pool) Member(h escrow.HolderID) *Member {
	if i, known := c.find(h); known {
		return &c.members[i]
	}
	return nil
}

// Load builds a pool from stored state and members, and takes ownership of the slice. It returns an
// error if they violate an invariant; see Check.
func Load(s State, members []Member, newest Generation) (Pool, error) {
	c := Pool{State: s, members: members, earliestExpiry: clock.MaxInstant}
	for i := range members {
		c.addToSums(&members[i], 1)
		c.earliestExpiry = min(c.earliestExpiry, members[i].ExpiresAt)
	}
	return c, c.Check(newest)
}

// Clone returns a deep copy of c.
func (c *Pool) Clone() Pool {
	d := *c
	d.members = append([]Member(nil), c.members...)
	return d
}

// Check returns an error if an invariant is violated. newest is the highest generation that the
// owner has used.
func (c *Pool) Check(newest Generation) error {
	held := int64(0)
	for i := range c.members {
		m := &c.members[i]
		held += m.MaxInFlight()
		switch {
		case i > 0 && c.members[i-1].Holder >= m.Holder:
			return fmt.Errorf("holder %d comes after %d", m.Holder, c.members[i-1].Holder)
		case m.Generation == 0 || m.Generation > newest:
			return fmt.Errorf("holder %d has generation %d of %d", m.Holder, m.Generation, newest)
		case m.Share < 0 || m.High < m.Share || m.InUse < 0 || m.Want < 0 || m.Spare < 0 || m.ExpiresAt > clock.MaxInstant*2:
			return fmt.Errorf("holder %d has an invalid state: %+v", m.Holder, *m)
		case (m.OverSince != 0) != (m.MaxInFlight() > m.Share):
			return fmt.Errorf("holder %d holds %d with share %d, and more than that since %d",
				m.Holder, m.MaxInFlight(), m.Share, m.OverSince)
		}
	}
	switch s := &c.State; {
	case held != c.held:
		return fmt.Errorf("members hold %d in total, but the cached sum is %d", held, c.held)
	case s.Limit < 0 || s.Slots < 0 || s.RefusedSlots < 0 || s.KeptForSlots < 0 || s.Shortfall < 0 || s.Events < 0:
		return fmt.Errorf("invalid pool state: %+v", *s)
	}
	return nil
}
