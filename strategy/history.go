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
const minCapacity = 64

// items returns the items that have not been dropped. The slice is valid until the next change.
func (p *history) items() []item { return p.all[p.head:] }

// dropFront drops the first n items.
func (p *history) dropFront(n int) {
	if n > 0 {
		p.head += n
		p.droppedTotal = p.all[p.head-1].n
	}
}

// add appends an item. When the buffer is full and at least half of it has been dropped, add reuses
// that space, so a queue of constant length does not allocate. It shrinks the buffer when three
// quarters of it are unused.
func (p *history) add(e item) {
	if len(p.all) == cap(p.all) && p.head > 0 {
		kept, buf := p.items(), p.all[:0]
		if wide := cap(p.all) > minCapacity && len(kept) < cap(p.all)/4; wide || p.head < len(p.all)/2 {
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
