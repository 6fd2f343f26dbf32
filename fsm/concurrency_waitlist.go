package fsm

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
)

// A waiter is the entry of one waiting ticket in a waitList.
type waiter struct {
	order   uint64 // ticket.order
	id      TicketID
	permits int64 // permits; 0 after the turn was removed
}

func (t waiter) compare(u waiter) int {
	if t.order != u.order {
		return cmp.Compare(t.order, u.order)
	}
	return bytes.Compare(t.id[:], u.id[:])
}

// A waitList holds the tickets that wait for one key, in the order in which they are served. Adding a
// ticket, removing any ticket and finding its position take amortized O(log n) time, so that one entry
// of the log can expire a full queue. The zero value is an empty list.
//
// A removed turn stays in the slice until more than half of all turns are removed.
//
// Invariant: turns is sorted; turns[:head] are all removed, and turns[head] is not, if len > 0.
type waitList struct {
	entries []waiter
	head    int
	len     int // turns that are not removed
	// removed is a Fenwick tree (Fenwick 1994): removed[i] counts the removed turns in turns[i&(i+1) : i+1].
	removed []int32
}

// first returns the turn that is served next. The list must not be empty.
func (w *waitList) first() waiter { return w.entries[w.head] }

// push appends a turn, which must sort after all others.
func (w *waitList) push(t waiter) {
	i := len(w.entries)
	w.removed = append(w.removed, int32(w.removedBefore(i)-w.removedBefore(i&(i+1))))
	w.entries = append(w.entries, t)
	w.len++
}

// remove removes a turn, which must be in the list.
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

// ahead returns how many turns are served before t.
func (w *waitList) ahead(t waiter) int {
	i := w.index(t)
	return i - w.removedBefore(i)
}

// all returns the turns in their order. The list must not change during the iteration.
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

// removedBefore returns how many of turns[:end] are removed.
func (w *waitList) removedBefore(end int) (n int) {
	for ; end > 0; end &= end - 1 {
		n += int(w.removed[end-1])
	}
	return n
}
