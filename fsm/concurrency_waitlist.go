package fsm

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
)

// A waiter is the entry of one waiting ticket in a waitList.
type waiter struct {
	// order is the sort key of the list, copied from ticket.order. A lower value is served first.
	order uint64
	id    TicketID
	// permits is how many permits the ticket requests. It is set to 0 to mark the entry as removed.
	permits int64
}

func (t waiter) compare(u waiter) int {
	if t.order != u.order {
		return cmp.Compare(t.order, u.order)
	}
	return bytes.Compare(t.id[:], u.id[:])
}

// A waitList holds the tickets that wait for one key, in the order in which they are served. Adding
// a ticket, removing any ticket and finding its position take amortized O(log n) time, so that one
// log entry can expire a full queue without stalling the log. The zero value is an empty list.
//
// A removed waiter stays in the slice until more than half of all entries are removed.
//
// Invariant: entries is sorted, and all of entries[:head] are removed. Unless the list is empty,
// entries[head] is not removed.
type waitList struct {
	entries []waiter
	head    int
	// len is the number of entries that are not removed.
	len int
	// removed is a Fenwick tree (Fenwick 1994): removed[i] counts the removed waiters in
	// entries[i&(i+1) : i+1].
	removed []int32
}

// first returns the waiter that is served next. The list must not be empty.
func (w *waitList) first() waiter { return w.entries[w.head] }

// push appends a waiter, which must sort after all others.
func (w *waitList) push(t waiter) {
	i := len(w.entries)
	w.removed = append(w.removed, int32(w.removedBefore(i)-w.removedBefore(i&(i+1))))
	w.entries = append(w.entries, t)
	w.len++
}

// remove removes a waiter, which must be in the list.
func (w *waitList) remove(t waiter) {
	i := w.index(t)
	w.entries[i].permits = 0
	w.len--
	if 2*w.len < len(w.entries) {
		*w = waitList{entries: slices.Collect(w.all()), len: w.len, removed: make([]int32, w.len)}
		return
	}
	for ; i < len(w.removed); i |= i + 1 {
		w.removed[i]++
	}
	for w.entries[w.head].permits == 0 {
		w.head++
	}
}

// ahead returns how many waiters are served before t.
func (w *waitList) ahead(t waiter) int {
	i := w.index(t)
	return i - w.removedBefore(i)
}

// all returns the waiters in the order in which they are served. The list must not change during
// the iteration.
func (w *waitList) all() iter.Seq[waiter] {
	return func(yield func(waiter) bool) {
		for _, t := range w.entries[w.head:] {
			if t.permits != 0 && !yield(t) {
				return
			}
		}
	}
}

func (w *waitList) index(t waiter) int {
	i, _ := slices.BinarySearchFunc(w.entries, t, waiter.compare)
	return i
}

// removedBefore returns how many of entries[:end] are marked as removed.
func (w *waitList) removedBefore(end int) (n int) {
	for ; end > 0; end &= end - 1 {
		n += int(w.removed[end-1])
	}
	return n
}
