package strategy

import (
	"math"
	"slices"
)

// A history is a queue of items in ascending order of time. It stores the buckets of a ring or the
// entries of a windowLog.
type history struct {
	all  []item
	head int // the items in all[:head] have been dropped
	// droppedTotal is the running total, item.n, of the last item that was dropped. Only a
	// windowLog uses it.
	droppedTotal uint64
	// tally is the sum of the buckets. Only a ring uses it.
	tally tally
}

// A tally is a running sum of the buckets of a ring.
type tally struct {
	sum float64
	// inexact is true if sum may have rounding errors, because a term had a fraction or the sum
	// exceeded MaxNumber.
	inexact bool
}

func (t *tally) add(n float64) {
	t.sum += n
	t.inexact = t.inexact || n != math.Floor(n) || t.sum > MaxNumber
}

// An item is one bucket of a ring, or one entry of a windowLog: the admissions at one instant.
type item struct {
	// at is a bucket's tick (its start time divided by the bucket length), or an entry's instant in
	// Unix ms.
	at int64
	// n is a bucket's count, as the bits of a float64. For a log entry it is the running total of
	// units up to and including this instant, modulo 2^64.
	n uint64
}

// minCapacity is the capacity, in items, up to which a history keeps its buffer even if it is
// mostly unused.
const minCapacity = 16

// items returns the items that have not been dropped. The slice is valid until the next change.
func (p *history) items() []item { return p.all[p.head:] }

// dropFront drops the first n items. It shrinks the buffer when three quarters of it are unused.
func (p *history) dropFront(n int) {
	if n == 0 {
		return
	}
	p.head += n
	p.droppedTotal = p.all[p.head-1].n
	if kept := p.items(); cap(p.all) > minCapacity && len(kept) < cap(p.all)/4 {
		p.all, p.head = append(make([]item, 0, len(kept)+len(kept)+1), kept...), 0
	}
}

// add appends an item. When the buffer is full and at least half of it has been dropped, add reuses
// that space, so a queue of constant length does not allocate.
func (p *history) add(e item) {
	if len(p.all) == cap(p.all) && p.head > 0 {
		kept, buf := p.items(), p.all[:0]
		if p.head < len(p.all)/2 {
			buf = make([]item, 0, len(kept)+len(kept)+1)
		}
		p.all, p.head = append(buf, kept...), 0
	}
	p.all = append(p.all, e)
}

// clear removes all items.
func (p *history) clear() {
	if cap(p.all) > minCapacity {
		p.all = nil
	}
	*p = history{all: p.all[:0]}
}

func (p *history) clone() *history {
	return &history{all: slices.Clone(p.items()), droppedTotal: p.droppedTotal, tally: p.tally}
}

// Coarsen merges the buckets or instants of a sliding window until at most maxEntries are left, which must be at least 2. It
// does nothing under other strategies. The units of merged entries count from the latest of their times, so the state admits no
// request that it would have denied. No unit moves by more than 2/(maxEntries − 1) of the time that the entries span.
//
// Entries are merged if their times fall into the same aligned interval, whose length is a power of two. Repeated calls therefore
// keep a unit within one such interval, instead of moving it further each time.
func (s *State) Coarsen(maxEntries int) {
	if s.Entries() <= maxEntries {
		return
	}
	items, shift := s.history.items(), 1
	for exceedsIntervals(items, shift, maxEntries) {
		shift++
	}
	merged := make([]item, 0, maxEntries+maxEntries)
	for _, e := range items {
		last := len(merged) - 1
		if last < 0 || merged[last].at>>shift != e.at>>shift {
			merged = append(merged, e)
			continue
		}
		if s.kind == kindRing { // The entry of a log has a running total, which includes the earlier entries.
			e.n = math.Float64bits(math.Float64frombits(merged[last].n) + math.Float64frombits(e.n))
		}
		merged[last] = e
	}
	s.history.all, s.history.head = merged, 0
}

// exceedsIntervals reports whether the items fall into more than limit aligned intervals of the length 2^shift.
func exceedsIntervals(items []item, shift, limit int) bool {
	intervals := 1
	for i := 1; i < len(items) && intervals <= limit; i++ {
		if items[i].at>>shift != items[i-1].at>>shift {
			intervals++
		}
	}
	return intervals > limit
}
