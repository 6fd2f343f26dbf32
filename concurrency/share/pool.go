package share

import (
	"cmp"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Ceiling is the owner's record of one ceiling: who holds how much of it. It is part of
// a replicated state: equal calls in equal order make equal ceilings. The zero Ceiling admits
// nothing. Not safe for concurrent use.
//
// Invariant: a slot or a larger share is only given out if Slots + held <= Limit afterwards.
type Ceiling struct {
	State
	members []Member     // by number
	held    int64        // sum of hold over the members
	busy    int64        // sum of busy over the members
	ends    clock.Millis // no member ends before
}

// A State is what a Ceiling knows beside its members. It is exported to be stored.
type State struct {
	Limit int64 // that is in force, at least 0
	Slots int64 // that are held
	// Opens is the instant from which something may be given out, see Void.
	Opens clock.Millis
	// Asked is how many slots were refused of late, and AskedAt when that was the last time.
	Asked   int64
	AskedAt clock.Millis
	// SlotsSince is when the first slot was given out after there was none, or the last came back.
	SlotsSince clock.Millis
	// First and Queued are how many slots the first caller in the queue waits for, and all of
	// them. FirstSince is when the queue last moved.
	First, Queued int64
	FirstSince    clock.Millis
	// Kept is how many requests are free for slots only.
	Kept int64
	// Lack is by how much holders had less than their part at the last balance.
	Lack int64
	// Events counts reports, and slots that came back or were refused, since the last balance.
	Events int64
	// Next is the member from which the next balance begins to lower shares.
	Next escrow.HolderID
}

// A Turn is what a state machine lends its ceilings while it executes a command.
type Turn struct {
	Now    clock.Millis // the owner's clock, which never goes back
	Newest Generation   // that was used by any ceiling of the owner; a Turn raises it
	Pushes []Share      // shares that were changed, to be told to their holders; a Turn appends

	// Scratch memory of a balance. The last part is that of slots.
	parts   []part
	wanting []int   // parts that want more than the level
	targets []int64 // what each member should have
}

// Report records what a holder reports, and returns the answer. The holder is forgotten when it
// reports nothing more for ttl, which must be longer than clock.Resolution. Its number is
// never that of another holder.
//
// A report that arrives late or again, after a newer one, keeps the holder and tells nothing.
func (c *Ceiling) Report(t *Turn, h escrow.HolderID, u Use, ttl clock.Millis) Share {
	c.Expire(t)
	i, known := c.find(h)
	switch {
	case u.Leave && (!known || u.Seq > c.members[i].Seq):
		if known {
			c.remove(i)
			c.event(t)
		}
		return Share{Holder: h, Ceiling: c.Limit, Holders: int64(len(c.members))}
	case !known:
		// NB: it has a generation of its own before it has a share. Otherwise the holder
		// could still apply a share of the time before it was forgotten.
		t.Newest++
		c.members = slices.Insert(c.members, i, Member{Holder: h, Name: u.Name, Generation: t.Newest, Since: t.Now})
	}
	m := &c.members[i]
	m.End = max(m.End, t.Now+ttl) // a shorter ttl than before does not shorten what was promised
	c.ends = min(c.ends, m.End)
	if u.Seq > m.Seq {
		c.edit(t, m, func() {
			m.Seq, m.InUse = u.Seq, min(max(0, u.InUse), MaxShare)
			if m.Want = min(max(0, u.Want), MaxShare); !u.Lends {
				m.Want = max(m.Want, m.InUse)
			}
			m.Estimate, m.Waiting, m.Queues = u.Estimate, u.Waiting, u.Queues
			if u.Applied >= m.Generation {
				m.High = m.Share
			}
		})
	}
	c.event(t)
	return c.Told(m, ttl-clock.Resolution)
}

// SetLimit changes the ceiling to n, from 0 to MaxShare. If that is less than what is out, nothing is given
// out until enough has come back, and the next balance lowers shares.
func (c *Ceiling) SetLimit(t *Turn, n int64) {
	if n != c.Limit {
		c.Limit = n
		c.event(t)
	}
}

// Resize is SetLimit, but it lowers and raises shares at once.
func (c *Ceiling) Resize(t *Turn, n int64) {
	c.Limit = n
	c.balance(t)
}

// Expire forgets the holders that have not reported in time. Report and Admit do it, too;
// a state machine calls it for ceilings of which it hears nothing.
func (c *Ceiling) Expire(t *Turn) {
	if t.Now < c.ends {
		return // so a pass over all members is rare: each of them is kept for a while
	}
	n := len(c.members)
	c.ends = clock.MaxInstant
	c.members = slices.DeleteFunc(c.members, func(m Member) bool {
		if m.End <= t.Now {
			c.count(&m, -1)
			return true
		}
		c.ends = min(c.ends, m.End)
		return false
	})
	if len(c.members) < n {
		c.balance(t)
	}
}

// FirstEnd returns when the first holder is forgotten unless it reports again. It visits all.
func (c *Ceiling) FirstEnd() clock.Millis {
	end := clock.Millis(math.MaxInt64)
	for i := range c.members {
		end = min(end, c.members[i].End)
	}
	return end
}

// Step keeps each holder for as long as it was to be kept when the owner's clock steps forward
// by that much.
func (c *Ceiling) Step(by clock.Millis) {
	for i := range c.members {
		m := &c.members[i]
		m.End, m.Since = m.End+by, m.Since+by
		if m.Over > 0 {
			m.Over += by
		}
	}
	c.ends, c.FirstSince = c.ends+by, c.FirstSince+by
	c.Opens, c.AskedAt, c.SlotsSince = c.Opens+by, c.AskedAt+by, c.SlotsSince+by
}

// Void forgets all holders and slots, and gives out nothing before opens. It is for an owner that
// cannot know what is in use, because it was made anew from an older state. By then all holders
// of before must have stopped: wait for the longest ttl that any of them may have been told. They
// must have other numbers afterwards, and their slots must not be released any more.
func (c *Ceiling) Void(opens clock.Millis) {
	*c = Ceiling{State: State{Limit: c.Limit, Opens: max(c.Opens, opens)}}
}

// Idle reports whether nothing is out, so that the ceiling may be forgotten. A ceiling whose
// policy was deleted must be kept until then, with a limit of 0: if the policy is made again, it
// must know who still has requests in flight.
func (c *Ceiling) Idle(now clock.Millis) bool {
	return c.Slots == 0 && len(c.members) == 0 && c.Opens <= now
}

// Out returns how many requests may be in flight, slots included. A region that has a share of
// a larger ceiling reports it as what it has in use.
func (c *Ceiling) Out() int64 { return c.Slots + c.held }

// Busy returns about how many requests were in flight at most of late, slots included.
func (c *Ceiling) Busy() int64 { return c.Slots + c.busy }

// free returns how many requests can be given out, to slots or shares. It may be negative.
func (c *Ceiling) free(t *Turn) int64 {
	if t.Now < c.Opens {
		return 0
	}
	return c.Limit - c.Out()
}

// event counts something after which the parts may be others. Each pass over all members is
// paid for by as many events as a 64th of them, so that an event costs the same among a thousand
// holders as among 64.
func (c *Ceiling) event(t *Turn) {
	if c.Events++; c.Events*64 >= int64(len(c.members)) {
		c.balance(t)
	}
}

func (c *Ceiling) find(h escrow.HolderID) (int, bool) {
	return slices.BinarySearchFunc(c.members, h, func(m Member, h escrow.HolderID) int { return cmp.Compare(m.Holder, h) })
}

func (c *Ceiling) remove(i int) {
	c.count(&c.members[i], -1)
	c.members = slices.Delete(c.members, i, i+1)
}

// count adds a member to the sums, or with -1 takes it out.
func (c *Ceiling) count(m *Member, sign int64) {
	c.held += sign * m.Hold()
	c.busy += sign * m.busy()
}

// edit changes a member and keeps what follows from it.
func (c *Ceiling) edit(t *Turn, m *Member, change func()) {
	c.count(m, -1)
	change()
	c.count(m, 1)
	switch over := m.Hold() > m.Share; {
	case !over:
		m.Over = 0
	case m.Over == 0:
		m.Over = t.Now
	}
}

// give changes the share of a member.
func (c *Ceiling) give(t *Turn, m *Member, share int64) {
	if share == m.Share {
		return
	}
	if share == 0 || m.Share == 0 {
		m.Since = t.Now
	}
	c.edit(t, m, func() {
		t.Newest++
		m.Share, m.Generation, m.High = share, t.Newest, max(m.High, share)
	})
	t.Pushes = append(t.Pushes, c.Told(m, 0))
}
