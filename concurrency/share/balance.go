package share

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// settleTime is how long, in ms, a pool waits for a situation to resolve itself. It is how long a
// holder may exceed its share before it counts as stuck, how long refused slots count as demand,
// how long the slot queue may stall before it takes priority, and how long a holder's turn lasts
// when the limit is lower than the number of holders.
const settleTime clock.Millis = 1000

// balance recomputes each holder's target share, and changes the shares that need to change.
//
// The limit is divided by water-filling: every holder gets what it wants up to a common level,
// which is as high as the limit allows. All slots together count as one holder. Capacity that no
// holder wants is divided equally, so that a holder can start more requests without contacting the
// owner. The remainder from rounding is assigned one unit at a time.
//
// A holder wants its recent peak, but the peaks of different holders do not coincide. If the limit
// does not cover them all, it is scarce, and is divided by what each holder needs now instead.
//
// A share is lowered only if another holder needs the capacity, or if the shares together exceed
// the limit. Nothing changes while every holder has enough.
func (c *Pool) balance(t *Env) {
	c.Events = 0
	if c.RefusedSlots > 0 && t.Now-c.RefusedAt > settleTime {
		c.RefusedSlots = 0
	}
	c.computeTargets(t)
	c.lowerShares(t)
	c.raiseShares(t)
}

// divide sets t.claims according to t.scarce, and returns the result of water-filling them. overdue
// is the number of slots that take priority over all shares.
func (c *Pool) divide(t *Env, overdue int64) (level, rest int64) {
	// A stuck holder has long-running requests beyond its share, and that capacity is not available
	// to others. If it were divided as well, the first holder to be raised would take all the
	// capacity that is really free.
	capacity := c.Limit - c.Slots - overdue
	t.claims = t.claims[:0]
	for i := range c.members {
		p := claim{0, c.members[i].demand(t.scarce)}
		if m := &c.members[i]; m.isStuck(t.Now) {
			p.base = m.MaxInFlight()
			capacity -= p.base
		}
		t.claims = append(t.claims, p)
	}
	t.claims = append(t.claims, claim{c.Slots + overdue, c.slotDemand()})
	return waterFill(max(0, capacity), t.claims)
}

// computeTargets sets t.scarce, t.targets, the target share of each member, and KeptForSlots.
func (c *Pool) computeTargets(t *Env) {
	overdue := c.overdueSlots(t)
	t.scarce = false
	level, rest := c.divide(t, overdue)
	if slices.ContainsFunc(t.claims, func(p claim) bool { return level < p.want }) {
		t.scarce = true
		level, rest = c.divide(t, overdue)
	}
	slots := t.claims[len(c.members)]

	wanting := t.wanting[:0]
	for i, p := range t.claims {
		if p.base <= level && level < p.want {
			wanting = append(wanting, i)
		}
	}
	t.wanting = wanting
	spare := int64(0)
	if len(wanting) == 0 {
		n := int64(len(c.members))
		if slots.want > 0 {
			n++
		}
		spare = max(0, rest-1) / max(1, n) // keep one unit free for the first slot
	} else if level > 0 {
		c.preferIncumbents(wanting, level)
	} else {
		c.orderByTurn(t)
	}
	t.targets = t.targets[:0]
	for i := range c.members {
		target := int64(0)
		if m := &c.members[i]; !m.UsesSlots {
			target = min(level, m.demand(t.scarce)) + spare
		}
		t.targets = append(t.targets, target)
	}
	c.KeptForSlots = overdue + slots.at(level)
	for _, i := range wanting[:min(rest, int64(len(wanting)))] {
		if i == len(c.members) {
			c.KeptForSlots++
		} else {
			t.targets[i]++
		}
	}
}

// allocationOf returns the current allocation of claim i and when its turn began. The allocation is
// a member's share or, for the last claim, the number of slots held.
func (c *Pool) allocationOf(i int) (n int64, since clock.Millis) {
	if i == len(c.members) {
		return c.Slots, c.SlotsSince
	}
	return c.members[i].Share, c.members[i].TurnSince
}

// preferIncumbents moves the claims that already have more than level to the front of wanting, so
// that the remainder from rounding stays where it is.
func (c *Pool) preferIncumbents(wanting []int, level int64) {
	first := 0
	for k, i := range wanting {
		if n, _ := c.allocationOf(i); n > level {
			wanting[k], wanting[first] = wanting[first], i
			first++
		}
	}
}

// orderByTurn sorts t.wanting when the limit is too low to give each claim one unit. Claims that
// received a unit less than settleTime ago come first and keep it. Next come the claims without a
// unit, longest wait first, and last the claims whose turn is over.
func (c *Pool) orderByTurn(t *Env) {
	rank := func(i int) (class int, since clock.Millis) {
		switch n, since := c.allocationOf(i); {
		case n == 0:
			return 1, since
		case t.Now-since < settleTime:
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

// isStuck reports whether the holder has held more than its share for at least settleTime.
func (m *Member) isStuck(now clock.Millis) bool {
	return m.OverSince > 0 && now-m.OverSince >= settleTime
}

// needsRaise reports whether the holder's share should be raised towards target. A share that covers
// the holder's demand is not raised merely because capacity is free, unless it is 0 and the limit is
// not scarce.
func (m *Member) needsRaise(target int64, scarce bool) bool {
	return m.Share < target && (m.demand(scarce) > m.Share || m.Share == 0 && !scarce)
}
