package share

import (
	"cmp"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// A Pool is the owner's record of one concurrency limit: which holders have shares of it, and how
// many slots are held. It is part of the replicated state, so the same calls in the same order
// produce equal pools. The zero Pool admits nothing. A Pool is not safe for concurrent use.
//
// Invariant: a slot or a larger share is granted only if Slots + held <= Limit afterwards.
type Pool struct {
	State
	members []Member // sorted by holder ID
	held    int64    // the sum of Member.MaxInFlight
	busy    int64    // the sum of Member.busy
	// earliestExpiry is a lower bound on the ExpiresAt of all members.
	earliestExpiry clock.Millis
}

// State is the part of a Pool other than its members. It is exported for snapshots. All instants
// are on the owner's clock.
type State struct {
	// Limit is the current concurrency limit. It is not negative.
	Limit int64
	// Slots is the number of slots that are held.
	Slots int64
	// OpensAt is the instant before which nothing is granted; see Reset.
	OpensAt clock.Millis
	// RefusedSlots is the number of slots that were refused recently, and RefusedAt is the time of
	// the latest refusal.
	RefusedSlots int64
	RefusedAt    clock.Millis
	// SlotsSince is when Slots last changed from or to zero.
	SlotsSince clock.Millis
	// HeadSlots is the number of slots that the caller at the head of the queue waits for, and
	// QueuedSlots is the total for all waiting callers. HeadSince is when the queue last advanced
	// or became non-empty.
	HeadSlots, QueuedSlots int64
	HeadSince              clock.Millis
	// KeptForSlots is the capacity that is set aside for new slots and not granted as shares.
	KeptForSlots int64
	// Shortfall is the total by which shares fell short of their targets after the latest balance.
	Shortfall int64
	// Events counts the calls since the latest balance that may have changed the targets: reports,
	// releases and refusals of slots, and changes of the limit or the queue.
	Events int64
	// NextToLower is the holder at which the next balance starts lowering shares.
	NextToLower escrow.HolderID
}

// An Env is the environment that a state machine passes to its pools while it executes a command.
type Env struct {
	// Now is the owner's clock, which never goes backwards.
	Now clock.Millis
	// Newest is the highest generation that any of the owner's pools has used. Pool methods
	// increment it.
	Newest Generation
	// Pushes collects changed shares, which the caller must send to their holders. Pool methods
	// append to it.
	Pushes []Share

	// claims and the following fields are scratch space for balance. In computeTargets there is one
	// claim per member, and a last one for the slots. raiseShares reuses claims and wanting for the
	// members that it raises.
	claims  []claim
	wanting []int   // the indexes of the claims that want more than the level
	targets []int64 // the target share of each member
	scarce  bool    // true if the limit does not cover all that the members and the slots want
}

// ApplyReport records a report from holder h and returns the response. The holder expires if it
// sends no further report for ttl, which must be longer than clock.Resolution. Holder IDs must
// never be reused.
//
// A delayed or duplicate report extends the holder's lifetime, but its content is ignored.
func (c *Pool) ApplyReport(t *Env, h escrow.HolderID, u Report, ttl clock.Millis) Share {
	c.Expire(t)
	i, known := c.find(h)
	switch {
	case u.Leave && (!known || u.Seq > c.members[i].Seq):
		if known {
			c.remove(i)
			c.countEvent(t)
		}
		return Share{Holder: h, Limit: c.Limit, Holders: int64(len(c.members))}
	case !known:
		// NB: A new member gets a fresh generation even before it has a share. Otherwise the holder
		// could still apply a delayed share from before it expired.
		t.Newest++
		c.members = slices.Insert(c.members, i, Member{Holder: h, Name: u.Name, Generation: t.Newest, TurnSince: t.Now})
	}
	m := &c.members[i]
	// A shorter TTL must not cut short a lifetime that an earlier response promised.
	m.ExpiresAt = max(m.ExpiresAt, t.Now+ttl)
	c.earliestExpiry = min(c.earliestExpiry, m.ExpiresAt)
	if u.Seq > m.Seq {
		c.updateMember(t, m, func() {
			m.Seq, m.InUse = u.Seq, min(max(0, u.InUse), MaxShare)
			m.Want = min(max(0, u.Want), MaxShare)
			m.Spare = min(max(0, u.Spare), m.Want)
			if !u.IsRegion {
				m.Want = max(m.Want, m.InUse)
				m.Spare = min(m.Spare, m.Want-m.InUse)
			}
			m.Estimate, m.Waiting, m.UsesSlots = u.Estimate, u.Waiting, u.UsesSlots
			if u.Applied >= m.Generation {
				m.High = m.Share
			}
		})
	}
	c.countEvent(t)
	return c.ShareOf(m, ttl-clock.Resolution)
}

// SetLimit changes the limit to n, from 0 to MaxShare. If n is below Outstanding, nothing is
// granted until enough capacity has been released, and the next balance lowers shares.
func (c *Pool) SetLimit(t *Env, n int64) {
	if n != c.Limit {
		c.Limit = n
		c.countEvent(t)
	}
}

// Resize is like SetLimit but rebalances the shares immediately.
func (c *Pool) Resize(t *Env, n int64) {
	c.Limit = n
	c.balance(t)
}

// Announce queues a push to every holder under a new generation, even if its share has not changed.
// The owner calls it after a key was blocked, unblocked or given another limit. The new generation
// keeps an older message from undoing that change at the holder.
func (c *Pool) Announce(t *Env) {
	for i := range c.members {
		m := &c.members[i]
		t.Newest++
		m.Generation = t.Newest
		t.Pushes = append(t.Pushes, c.ShareOf(m, 0))
	}
}

// Expire removes the holders that have not reported in time. ApplyReport and Admit call it; the
// state machine must call it for pools that have no traffic.
func (c *Pool) Expire(t *Env) {
	if t.Now < c.earliestExpiry {
		return // the common case, which avoids scanning all members
	}
	n := len(c.members)
	c.earliestExpiry = clock.MaxInstant
	c.members = slices.DeleteFunc(c.members, func(m Member) bool {
		if m.ExpiresAt <= t.Now {
			c.addToSums(&m, -1)
			return true
		}
		c.earliestExpiry = min(c.earliestExpiry, m.ExpiresAt)
		return false
	})
	if len(c.members) < n {
		c.members = bound.Shrink(c.members)
		c.balance(t)
	}
}

// NextExpiry returns when the first holder expires unless it reports again, or math.MaxInt64 if
// there are no members. It takes time linear in the number of members.
func (c *Pool) NextExpiry() clock.Millis {
	end := clock.Millis(math.MaxInt64)
	for i := range c.members {
		end = min(end, c.members[i].ExpiresAt)
	}
	return end
}

// Step shifts all instants in the pool when the owner's clock steps forward by the given duration,
// so that each holder keeps its remaining lifetime.
func (c *Pool) Step(by clock.Millis) {
	for i := range c.members {
		m := &c.members[i]
		m.ExpiresAt, m.TurnSince = m.ExpiresAt+by, m.TurnSince+by
		if m.OverSince > 0 {
			m.OverSince += by
		}
	}
	c.earliestExpiry, c.HeadSince = c.earliestExpiry+by, c.HeadSince+by
	c.OpensAt, c.RefusedAt, c.SlotsSince = c.OpensAt+by, c.RefusedAt+by, c.SlotsSince+by
}

// Reset removes all holders and slots, and grants nothing before opens. It is for an owner that was
// recovered from an older state and cannot know what is in flight. All earlier holders must have
// stopped by opens, so the caller must allow for the longest TTL that any of them may have
// received. Those holders must get new IDs afterwards, and their slots must not be released.
func (c *Pool) Reset(opens clock.Millis) {
	*c = Pool{State: State{Limit: c.Limit, OpensAt: max(c.OpensAt, opens)}}
}

// Outstanding returns an upper bound on the requests in flight, including slots. A region that has
// a share of its parent's limit reports this value as its InUse.
func (c *Pool) Outstanding() int64 { return c.Slots + c.held }

// Busy estimates the recent peak number of requests in flight, including slots.
func (c *Pool) Busy() int64 { return c.Slots + c.busy }

// Needed returns the capacity that slots and holders need according to the latest reports, including
// the capacity that stuck holders have failed to return. If that is within the limit, every need will
// be met without waiting for a request to finish. Needed takes time linear in the number of members.
func (c *Pool) Needed(now clock.Millis) int64 {
	sum := c.slotDemand()
	for i := range c.members {
		m := &c.members[i]
		if m.isStuck(now) {
			sum += max(m.Need(), m.MaxInFlight())
		} else {
			sum += m.Need()
		}
	}
	return sum
}

// free returns the capacity that can be granted as slots or shares. It is 0 before OpensAt, and
// afterwards negative if more than the limit is outstanding.
func (c *Pool) free(t *Env) int64 {
	if t.Now < c.OpensAt {
		return 0
	}
	return c.Limit - c.Outstanding()
}

// countEvent counts an event that may change the targets, and rebalances once the count reaches a
// 64th of the number of members. This amortizes the scan of all members, so that an event costs the
// same with a thousand holders as with 64.
func (c *Pool) countEvent(t *Env) {
	c.Events++
	if c.Events*64 >= int64(len(c.members)) {
		c.balance(t)
	}
}

func (c *Pool) find(h escrow.HolderID) (int, bool) {
	return slices.BinarySearchFunc(c.members, h, func(m Member, h escrow.HolderID) int { return cmp.Compare(m.Holder, h) })
}

func (c *Pool) remove(i int) {
	c.addToSums(&c.members[i], -1)
	c.members = bound.Shrink(slices.Delete(c.members, i, i+1))
}

// addToSums adds a member to held and busy if sign is 1, and subtracts it if sign is -1.
func (c *Pool) addToSums(m *Member, sign int64) {
	c.held += sign * m.MaxInFlight()
	c.busy += sign * m.busy()
}

// updateMember calls change, which modifies m, and updates the pool's sums and m.OverSince to
// match.
func (c *Pool) updateMember(t *Env, m *Member, change func()) {
	c.addToSums(m, -1)
	change()
	c.addToSums(m, 1)
	switch over := m.MaxInFlight() > m.Share; {
	case !over:
		m.OverSince = 0
	case m.OverSince == 0:
		m.OverSince = t.Now
	}
}

// setShare changes a member's share under a new generation, and queues a push to its holder.
func (c *Pool) setShare(t *Env, m *Member, share int64) {
	if share == m.Share {
		return
	}
	if share == 0 || m.Share == 0 {
		m.TurnSince = t.Now
	}
	c.updateMember(t, m, func() {
		t.Newest++
		m.Share, m.Generation, m.High = share, t.Newest, max(m.High, share)
	})
	t.Pushes = append(t.Pushes, c.ShareOf(m, 0))
}
