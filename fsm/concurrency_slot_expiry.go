package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// expireSlots releases the slots that were not renewed in time, and reports their requests to the
// limiter as failed. It runs before the commands of an entry, so that no command can renew an
// expired slot. It releases slots sorted by expiry time and fencing token, so that the adaptive
// limiters of all replicas see the same sequence of samples.
func (e *concurrencyEngine) expireSlots() {
	for _, entry := range e.slotExpiries.popDue(e.m.now) {
		if s := e.slots.Edit(e.slotKey(entry.fence)); s != nil && s.expiresAt == entry.at {
			if mutant.Active(mutant.SlotRevived) {
				e.guardOf(s).inflight--
				continue
			}
			e.releaseSlot(entry.fence, s, true)
		}
	}
}

// A slotExpiry is a queue entry that says when, on the cluster clock, the slot with the fencing
// token fence expires. The entry becomes stale when the slot is released or its expiry time
// changes.
type slotExpiry struct {
	at    clock.Millis
	fence uint64
}

// A slotExpiryQueue orders slots by expiry time. All slots have the same TTL, so appending an entry
// whenever a slot is taken or renewed keeps the queue sorted.
//
// Invariant: each slot has exactly one entry that is not stale, and the times in list never
// decrease.
type slotExpiryQueue struct {
	list []slotExpiry
	// next is the index of the first entry of list that has not been popped.
	next int
}

// push appends an entry. If the slice is full, push first tries to free at least half of it by
// dropping the popped entries and, if the remaining entries far outnumber the slots, the stale
// ones. So the slice's size stays within a small multiple of the peak number of slots, however
// often they are renewed.
func (q *slotExpiryQueue) push(e slotExpiry, slots *cow.Table[heldSlot]) {
	if n := len(q.list); n == cap(q.list) && n > 0 {
		keep := q.list[q.next:]
		if len(keep) > 4*slots.Len()+64 {
			keep = slices.DeleteFunc(keep, func(e slotExpiry) bool { return e.isStale(slots) })
		}
		if 2*len(keep) <= n {
			q.list, q.next = q.list[:copy(q.list, keep)], 0
		}
	}
	q.list = append(q.list, e)
}

func (e slotExpiry) isStale(slots *cow.Table[heldSlot]) bool {
	var key [8]byte
	binary.BigEndian.PutUint64(key[:], e.fence)
	s := slots.Get(key[:])
	return s == nil || s.expiresAt != e.at
}

// popDue removes and returns the entries whose time is at or before now, sorted by time and fencing
// token. The result is valid until the next call of push.
func (q *slotExpiryQueue) popDue(now clock.Millis) []slotExpiry {
	from := q.next
	for q.next < len(q.list) && q.list[q.next].at <= now {
		q.next++
	}
	due := q.list[from:q.next]
	slices.SortFunc(due, slotExpiry.compare)
	if q.next == len(q.list) {
		// Reusing the array is safe, because the caller reads due before the next push.
		q.list, q.next = q.list[:0], 0
	}
	return due
}

func (e slotExpiry) compare(f slotExpiry) int {
	return cmp.Or(cmp.Compare(e.at, f.at), cmp.Compare(e.fence, f.fence))
}

// rebuildSlotExpiry rebuilds the expiry queue from the slots table.
func (e *concurrencyEngine) rebuildSlotExpiry() {
	q := &e.slotExpiries
	if e.slots.Len() == 0 && len(q.list) == 0 {
		return
	}
	q.list, q.next = make([]slotExpiry, 0, e.slots.Len()+e.slots.Len()/2), 0
	for key, s := range e.slots.Sorted() {
		q.list = append(q.list, slotExpiry{s.expiresAt, binary.BigEndian.Uint64([]byte(key))})
	}
	slices.SortFunc(q.list, slotExpiry.compare)
}

// checkSlotExpiry checks that the expiry queue is sorted and has an entry for every slot.
func (e *concurrencyEngine) checkSlotExpiry() error {
	var errs []error
	q := &e.slotExpiries
	queued := make(map[slotExpiry]bool)
	for i, entry := range q.list {
		if i > q.next && entry.at < q.list[i-1].at {
			errs = append(errs, fmt.Errorf("the slot that ends at %d comes after one that ends at %d", entry.at, q.list[i-1].at))
		}
		queued[entry] = i >= q.next
	}
	for key, s := range e.slots.Sorted() {
		if fence := binary.BigEndian.Uint64([]byte(key)); !queued[slotExpiry{s.expiresAt, fence}] {
			errs = append(errs, fmt.Errorf("slot %x ends at %d, which is not queued", fence, s.expiresAt))
		}
	}
	return errors.Join(errs...)
}

// forgetSlots makes all slots expire with the next entry. It injects the deliberate bug
// mutant.SlotForgotten into a machine that was just restored, for mutation tests.
func (e *concurrencyEngine) forgetSlots() {
	e.slots.EditAll(func(s *heldSlot) { s.expiresAt = 0 })
	e.rebuildSlotExpiry()
}
