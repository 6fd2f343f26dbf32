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

// expireSlots ends the slots that were not renewed, as dropped requests. It runs
// before the commands of an entry, so that none of them can renew a slot that
// has ended. The order depends on the slots alone, so that the estimates are
// the same on all replicas.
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

// An slotExpiry says when a slot ends. It is stale once the slot is gone or was
// renewed.
type slotExpiry struct {
	at    clock.Millis
	fence uint64
}

// slotExpiryQueue are a queue of slots in the order in which they end. That is the
// order in which they were taken and renewed, since SlotTTL is the same for
// all.
//
// Invariant: each slot has one ending that is not stale; at never descends.
type slotExpiryQueue struct {
	list []slotExpiry
	next int // list[:next] is done with
}

// push appends an ending. To make room it drops endings that have passed and,
// if these are few, stale ones. So the queue is at most a few times as long as
// the number of slots, however often they are renewed.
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

// popDue takes the endings up to now, in the order of instants and fences.
func (q *slotExpiryQueue) popDue(now clock.Millis) []slotExpiry {
	from := q.next
	for q.next < len(q.list) && q.list[q.next].at <= now {
		q.next++
	}
	due := q.list[from:q.next]
	slices.SortFunc(due, slotExpiry.compare)
	if q.next == len(q.list) {
		q.list, q.next = q.list[:0], 0 // nothing is pushed before due is read
	}
	return due
}

func (e slotExpiry) compare(f slotExpiry) int {
	return cmp.Or(cmp.Compare(e.at, f.at), cmp.Compare(e.fence, f.fence))
}

// rebuildSlotExpiry makes the queue of the slots that there are.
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

// checkSlotExpiry checks the queue.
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

// forgetSlots plants mutant.SlotForgotten in a machine that was just restored.
func (e *concurrencyEngine) forgetSlots() {
	e.slots.EditAll(func(s *heldSlot) { s.expiresAt = 0 })
	e.rebuildSlotExpiry()
}
