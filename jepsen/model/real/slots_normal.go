package real

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
)

// normalise: trust that has passed is like none.
func (r *slots) normalise() {
	for i := range r.clients {
		c := &r.clients[i]
		if c.until <= r.tick {
			c.until = 0
		}
		r.dropDead(i)
		slices.SortFunc(c.requests, compareSlotRequests)
		slices.SortFunc(c.responses, func(a, b slotResponse) int {
			return cmp.Or(cmp.Compare(a.outcome, b.outcome), cmp.Compare(a.until, b.until), cmp.Compare(a.slot, b.slot))
		})
		r.nameSlots(c)
	}
	r.orphans = slices.DeleteFunc(r.orphans, func(end clock.Millis) bool { return end == 0 })
	slices.Sort(r.orphans)
}

// longAgo is a tick from which no trust is left.
const longAgo = -1000

// dropDead drops messages that change nothing whenever they arrive: losing them is
// always possible, so no other state is missed. They are answers about a slot that
// the client holds no longer, those that bring no time that it does not have, and
// what names a slot that is no more; the entry that would serve this does what one
// without a command does.
//
// What was asked for too long ago to be trusted might have been asked for at the
// beginning of time, and so may what needs no trust.
func (r *slots) dropDead(i int) {
	c, late := &r.clients[i], r.w.Rule == SlotLateReading
	for k := range c.requests {
		q := &c.requests[k]
		if q.void || q.verb == aRelease || q.verb == aBeat && q.slot != c.holds || !late && r.until(i, q.sent) <= r.tick {
			q.sent = longAgo
		}
	}
	c.requests = slices.DeleteFunc(c.requests, func(q slotRequest) bool {
		return q.slot != 0 && c.slots[q.slot-1] == 0 && (q.verb == aRelease || q.slot != c.holds)
	})
	if late {
		return // in that case an old response does have an effect
	}
	for k := range c.responses {
		if a := &c.responses[k]; a.until <= r.tick {
			a.until = 0
		}
	}
	c.responses = slices.DeleteFunc(c.responses, func(a slotResponse) bool {
		return a.outcome != admitted && a.slot != c.holds || a.outcome == live && a.until <= c.until
	})
}

// nameSlots numbers the slots of a client in the order in which they are named. One
// that nobody names any more is an orphan.
func (r *slots) nameSlots(c *slotClient) {
	var names [maxSlots + 1]int
	ends := make([]clock.Millis, 0, len(c.slots))
	rename := func(n *int) {
		if *n == 0 {
			return
		}
		if names[*n] == 0 {
			ends = append(ends, c.slots[*n-1])
			names[*n] = len(ends)
		}
		*n = names[*n]
	}
	rename(&c.holds)
	for k := range c.requests {
		rename(&c.requests[k].slot)
	}
	for k := range c.responses {
		rename(&c.responses[k].slot)
	}
	for i, end := range c.slots {
		if names[i+1] == 0 {
			r.orphans = append(r.orphans, end)
		}
	}
	c.slots = append(c.slots[:0], ends...)
}

// compareSlotRequests orders requests by what they say, and by the numbers of slots
// where that is the same. Two orders of the same requests are at worst two states
// for one.
func compareSlotRequests(a, b slotRequest) int {
	return cmp.Or(
		cmp.Compare(a.verb, b.verb), cmp.Compare(order(a.void), order(b.void)),
		cmp.Compare(a.sent, b.sent), cmp.Compare(a.slot, b.slot),
	)
}

func (r *slots) describe(b *strings.Builder) {
	fmt.Fprintf(b, " slots=%d", r.live())
	for _, end := range r.orphans {
		fmt.Fprintf(b, " ..%d", r.rel(end))
	}
}

func (r *slots) describeClient(b *strings.Builder, i int) {
	c := &r.clients[i]
	slot := func(n int) string { // by its end at the cluster
		switch {
		case n == 0:
			return ""
		case c.slots[n-1] == 0:
			return " reclaimed"
		}
		return fmt.Sprintf(" ..%d", r.rel(c.slots[n-1]))
	}
	if c.holds != 0 {
		b.WriteString(" holds" + slot(c.holds) + r.before(c.until))
	}
	for _, q := range c.requests {
		fmt.Fprintf(b, " ?(%s%s%s)",
			[...]string{"", "admit", "keep", "release"}[q.verb], slot(q.slot), map[bool]string{true: " void"}[q.void])
	}
	for _, a := range c.responses {
		fmt.Fprintf(b, " !(%s%s%s)", [...]string{"", "admitted", "live", "gone"}[a.outcome], slot(a.slot), r.before(a.until))
	}
}
