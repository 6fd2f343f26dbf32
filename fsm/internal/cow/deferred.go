package cow

import "slices"

// A deferred edit changes every value of a table in constant time. The table only records the function.
// Each page knows how many deferred edits it has received, and gets the missing ones before it is next
// written. A reader of such a stale page gets an edited copy of the value. No caller can therefore tell
// when a page was edited, and replicas may do it at different times.

// An editNumber counts the calls of EditAllLater.
type editNumber uint32

// deferredEdits holds the deferred edits that some page of a table may lack.
type deferredEdits[V any] struct {
	// funcs lists the edits, oldest first. Views share the array, so its elements are never overwritten.
	funcs []func(*V)
	// newest is the number of the latest edit. It stays valid after CatchUp has removed that edit from funcs.
	newest editNumber

	// CatchUp makes passes over all pages. nextShard and nextSlot are its position, and passFor is
	// the newest edit that existed when the pass began.
	nextShard, nextSlot int
	passFor             editNumber
}

// missingEdits returns the edits that p has not received.
func missingEdits[V any](d *deferredEdits[V], p *page[V]) []func(*V) {
	return d.funcs[max(0, len(d.funcs)-int(d.newest-p.edited)):]
}

// EditAllLater has the effect of EditAll, but takes constant time. f runs at any later time, possibly several
// times on copies of one value, and on the goroutines that read the table or its views. It must therefore read
// only its argument and captured values that never change, and write only its argument. It must not move the value's
// expiry to an earlier time, because DeleteExpired would not notice that.
func EditAllLater[V any](t *Table[V], f func(*V)) {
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
func CatchUp[V any](t *Table[V], n int) {
	for d := &t.copies.deferred; len(d.funcs) > 0 && n > 0; {
		switch {
		case d.nextShard == len(t.shards):
			d.funcs = d.funcs[len(d.funcs)-int(d.newest-d.passFor):]
			d.nextShard, d.passFor = 0, d.newest
		case d.nextSlot >= int(t.shards[d.nextShard].len):
			d.nextShard, d.nextSlot = NextShard(t, d.nextShard+1, len(t.shards)), 0
		default:
			if s := &t.shards[d.nextShard]; isStale(s, d.nextSlot, &t.copies) {
				writableSlot(s, d.nextSlot, &t.copies)
			}
			d.nextSlot, n = d.nextSlot+pageSlots, n-pageSlots
		}
	}
}

// HasDeferredEdits reports whether CatchUp has work left.
func HasDeferredEdits[V any](t *Table[V]) bool { return len(t.copies.deferred.funcs) > 0 }

// RefreshOnRead sets whether Get applies the deferred edits to the page that it reads, so that repeated reads of a large
// value do not copy it each time. While that is on, Get must not run concurrently with itself.
func RefreshOnRead[V any](t *Table[V], on bool) { t.refreshesOnRead = on }

// isStale reports whether the page of slot n lacks a deferred edit.
func isStale[V any](s *shard[V], n int, c *copier[V]) bool {
	return len(c.deferred.funcs) > 0 && s.pages[uint(n)/pageSlots].edited != c.deferred.newest
}

// readValue returns the value in slot n for reading.
func readValue[V any](s *shard[V], n int, c *copier[V]) *V {
	countVisit(c)
	if isStale(s, n, c) {
		return editedCopy(s, n, c)
	}
	return &slotAt(s, n).value
}

// editedCopy returns a copy of the value in slot n that has received all deferred edits.
func editedCopy[V any](s *shard[V], n int, c *copier[V]) *V {
	v := new(slotAt(s, n).value)
	if c.clone != nil {
		c.clone(v)
	}
	for _, f := range missingEdits(&c.deferred, s.pages[n/pageSlots]) {
		f(v)
	}
	return v
}

// refreshPage applies the missing deferred edits to the values in the page with the given index, which no
// view may share.
func refreshPage[V any](s *shard[V], index int, c *copier[V]) {
	p := s.pages[index]
	for i := range min(pageSlots, int(s.len)-index*pageSlots) {
		w := &p.slots[i]
		ownValue(w, c)
		for _, f := range missingEdits(&c.deferred, p) {
			f(&w.value)
		}
		countVisit(c)
	}
	p.edited = c.deferred.newest
}
