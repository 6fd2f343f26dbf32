package cow

import "slices"

// A deferred edit changes every value of a table in constant time. The table only records the function.
// Each page knows how many deferred edits it has received, and gets the missing ones before it is next
// written. A reader of such a stale page gets an edited copy of the value. No caller can therefore tell
// when a page was edited, and replicas may do it at different times.

// An editNumber counts the calls of Table.EditAllLater.
type editNumber uint32

// deferredEdits holds the deferred edits that some page of a table may lack.
type deferredEdits[V any] struct {
	// funcs lists the edits, oldest first. Views share the array, so its elements are never overwritten.
	funcs []func(*V)
	// newest is the number of the latest edit. It stays valid after CatchUp has removed that edit from funcs.
	newest editNumber

	// Table.CatchUp makes passes over all pages. nextShard and nextSlot are its position, and passFor is
	// the newest edit that existed when the pass began.
	nextShard, nextSlot int
	passFor             editNumber
}

// missingFrom returns the edits that p has not received.
func (d *deferredEdits[V]) missingFrom(p *page[V]) []func(*V) {
	return d.funcs[max(0, len(d.funcs)-int(d.newest-p.edited)):]
}

// EditAllLater has the effect of EditAll, but takes constant time. f runs at any later time, possibly several
// times on copies of one value, and on the goroutines that read the table or its views. It must therefore read
// only its argument and captured values that never change, and write only its argument. It must not move the value's
// expiry to an earlier time, because DeleteExpired would not notice that.
func (t *Table[V]) EditAllLater(f func(*V)) {
	if t.len == 0 {
		return
	}
	d := &t.copies.deferred
	d.funcs, d.newest = append(slices.Clip(d.funcs), f), d.newest+1
	if len(d.funcs) == 1 {
		d.passFor = d.newest
	}
}

// CatchUp applies the deferred edits to about n more values. Call it regularly, so that the table can
// forget the edits, and reads stop making copies.
func (t *Table[V]) CatchUp(n int) {
	for d := &t.copies.deferred; len(d.funcs) > 0 && n > 0; {
		switch {
		case d.nextShard == len(t.shards):
			d.funcs = d.funcs[len(d.funcs)-int(d.newest-d.passFor):]
			d.nextShard, d.passFor = 0, d.newest
		case d.nextSlot >= int(t.shards[d.nextShard].len):
			d.nextShard, d.nextSlot = t.NextShard(d.nextShard+1, len(t.shards)), 0
		default:
			if s := &t.shards[d.nextShard]; s.isStale(d.nextSlot, &t.copies) {
				s.writableSlot(d.nextSlot, &t.copies)
			}
			d.nextSlot, n = d.nextSlot+pageSlots, n-pageSlots
		}
	}
}

// HasDeferredEdits reports whether CatchUp has work left.
func (t *Table[V]) HasDeferredEdits() bool { return len(t.copies.deferred.funcs) > 0 }

// RefreshOnRead sets whether Get applies the deferred edits to the page that it reads, so that repeated reads of a large
// value do not copy it each time. While that is on, Get must not run concurrently with itself.
func (t *Table[V]) RefreshOnRead(on bool) { t.refreshesOnRead = on }

// isStale reports whether the page of slot n lacks a deferred edit.
func (s *shard[V]) isStale(n int, c *copier[V]) bool {
	return len(c.deferred.funcs) > 0 && s.pages[uint(n)/pageSlots].edited != c.deferred.newest
}

// value returns the value in slot n for reading.
func (s *shard[V]) value(n int, c *copier[V]) *V {
	c.countVisit()
	if s.isStale(n, c) {
		return s.editedCopy(n, c)
	}
	return &s.slot(n).value
}

// editedCopy returns a copy of the value in slot n that has received all deferred edits.
func (s *shard[V]) editedCopy(n int, c *copier[V]) *V {
	v := new(s.slot(n).value)
	if c.clone != nil {
		c.clone(v)
	}
	for _, f := range c.deferred.missingFrom(s.pages[n/pageSlots]) {
		f(v)
	}
	return v
}

// refreshPage applies the missing deferred edits to the values in the page with the given index, which no
// view may share.
func (s *shard[V]) refreshPage(index int, c *copier[V]) {
	p := s.pages[index]
	for i := range min(pageSlots, int(s.len)-index*pageSlots) {
		w := &p.slots[i]
		w.own(c)
		for _, f := range c.deferred.missingFrom(p) {
			f(&w.value)
		}
		c.countVisit()
	}
	p.edited = c.deferred.newest
}
