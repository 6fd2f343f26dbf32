// Package deadline provides a min-heap of values that are ordered by a deadline. It reads no clock,
// so the replicated state machine may use it.
package deadline

import "iter"

// A Heap holds values of type V by deadlines of type T, the earliest first. The zero value is an
// empty heap. A Heap is not safe for concurrent use.
//
// Values that are added with Push leave in the order of their arrival if their deadlines are equal.
// Values that are added with Set or Advance can be moved and removed. Their order among equal
// deadlines is unspecified, but depends only on the sequence of calls.
type Heap[T ~int64, V any] struct {
	// Compare, if not nil, orders the values that have equal deadlines, whichever way they were added. It
	// must be set while the heap is empty.
	Compare func(a, b V) int

	entries []entry[T, V]
	pushes  uint64
	// shift is the sum of the arguments of Shift. The deadline of an entry is its field at plus shift.
	shift T
}

type entry[T ~int64, V any] struct {
	at     T
	seq    uint64  // seq numbers the calls of Push. It is 0 if handle is set.
	handle *Handle // handle is nil if the value was added with Push.
	value  V
}

// A Handle tracks the position of one value in one Heap, and is usually a field of that value. The
// zero Handle is not queued. A Handle must not be copied or overwritten while it is queued.
type Handle struct {
	position int // position is the index in Heap.entries plus 1, or 0.
}

// Queued reports whether the handle's value is in the heap.
func (h *Handle) Queued() bool { return h.position != 0 }

// Len returns the number of values.
func (h *Heap[T, V]) Len() int { return len(h.entries) }

// Due reports whether the heap has a value whose deadline is not after now.
func (h *Heap[T, V]) Due(now T) bool { return len(h.entries) > 0 && h.entries[0].at+h.shift <= now }

// Peek returns the first value and its deadline. The heap must not be empty.
func (h *Heap[T, V]) Peek() (at T, v V) { return h.entries[0].at + h.shift, h.entries[0].value }

// Pop removes and returns the first value and its deadline. The heap must not be empty.
func (h *Heap[T, V]) Pop() (at T, v V) {
	at, v = h.Peek()
	h.removeAt(0)
	return at, v
}

// Push adds v with the deadline at.
func (h *Heap[T, V]) Push(at T, v V) {
	h.pushes++
	h.add(entry[T, V]{at: at - h.shift, seq: h.pushes, value: v})
}

// Set adds v with the deadline at, or changes the deadline if handle is already queued.
func (h *Heap[T, V]) Set(handle *Handle, at T, v V) {
	e := entry[T, V]{at: at - h.shift, handle: handle, value: v}
	if handle.Queued() {
		h.sift(handle.position-1, e)
	} else {
		h.add(e)
	}
}

// Advance is like Set, except that it never postpones a value that is already queued.
func (h *Heap[T, V]) Advance(handle *Handle, at T, v V) {
	if !handle.Queued() || at < h.entries[handle.position-1].at+h.shift {
		h.Set(handle, at, v)
	}
}

// Remove removes the value of handle, if it is queued.
func (h *Heap[T, V]) Remove(handle *Handle) {
	if handle.Queued() {
		h.removeAt(handle.position - 1)
	}
}

// Shift postpones the deadlines of all values by d, in constant time.
func (h *Heap[T, V]) Shift(d T) { h.shift += d }

// Clear removes all values.
func (h *Heap[T, V]) Clear() {
	for i := range h.entries {
		h.entries[i].track(0)
	}
	h.entries = nil
}

// All iterates over the deadlines and values in an unspecified order. The heap must not be changed
// during the iteration.
func (h *Heap[T, V]) All() iter.Seq2[T, V] {
	return func(yield func(T, V) bool) {
		for i := range h.entries {
			if !yield(h.entries[i].at+h.shift, h.entries[i].value) {
				return
			}
		}
	}
}

func (h *Heap[T, V]) add(e entry[T, V]) {
	h.entries = append(h.entries, e)
	h.sift(len(h.entries)-1, e)
}

func (h *Heap[T, V]) removeAt(i int) {
	h.entries[i].track(0)
	n := len(h.entries) - 1
	last := h.entries[n]
	h.entries[n] = entry[T, V]{} // Let the garbage collector have the value.
	h.entries = h.entries[:n]
	if i < n {
		h.sift(i, last)
	}
}

// sift treats index i as vacant, moves the vacancy down or up to where e belongs, and stores e there.
func (h *Heap[T, V]) sift(i int, e entry[T, V]) {
	for child := 2*i + 1; child < len(h.entries); child = 2*i + 1 {
		if child+1 < len(h.entries) && h.before(&h.entries[child+1], &h.entries[child]) {
			child++
		}
		if !h.before(&h.entries[child], &e) {
			break
		}
		h.store(i, h.entries[child])
		i = child
	}
	for parent := (i - 1) / 2; i > 0 && h.before(&e, &h.entries[parent]); parent = (i - 1) / 2 {
		h.store(i, h.entries[parent])
		i = parent
	}
	h.store(i, e)
}

func (h *Heap[T, V]) store(i int, e entry[T, V]) {
	h.entries[i] = e
	e.track(i + 1)
}

func (e *entry[T, V]) track(position int) {
	if e.handle != nil {
		e.handle.position = position
	}
}

func (h *Heap[T, V]) before(a, b *entry[T, V]) bool {
	switch {
	case a.at != b.at:
		return a.at < b.at
	case h.Compare != nil:
		return h.Compare(a.value, b.value) < 0
	}
	return a.seq < b.seq
}
