package cow

// A freezeNumber counts the freezes of a table. Pages and slots have that of the newest view at the time when they were
// made or copied. That view, and older ones, do not have them.
type freezeNumber uint32

// A copier copies the pages of one table that views may share. When all views are released it stops, and keeps the
// originals as memory for the next copies. So a freeze gives the garbage collector no reason to run.
type copier[V any] struct {
	sharedBelow freezeNumber // what has a lower one must be copied; 0 while there is no view
	freezes     freezeNumber
	views       int      // that are not released
	clone       func(*V) // copies what a copied value still shares with its original; nil if that is nothing

	retired []*page[V] // only views have them
	spare   []*page[V] // nobody has them
	maxKept int        // of both together; others are left to the garbage collector
}

// openView notes a new view of so many values. Up to half of their pages are kept.
func (c *copier[V]) openView(values int) {
	c.freezes++
	c.views++
	c.sharedBelow, c.maxKept = c.freezes, values/pageSlots/2
	if len(c.spare) > c.maxKept {
		clear(c.spare[c.maxKept:])
		c.spare = c.spare[:c.maxKept]
	}
}

// closeView notes that a view is not read any more.
func (c *copier[V]) closeView() {
	c.views--
	if c.views == 0 {
		c.sharedBelow, c.spare = 0, append(c.spare, c.retired...)
		clear(c.retired)
		c.retired = c.retired[:0]
	}
}

// copy returns the page that takes the place of p in the table.
func (c *copier[V]) copy(p *page[V]) (own *page[V]) {
	if last := len(c.spare) - 1; last >= 0 {
		own, c.spare[last], c.spare = c.spare[last], nil, c.spare[:last]
	} else {
		own = new(page[V])
	}
	if len(c.retired)+len(c.spare) < c.maxKept {
		c.retired = append(c.retired, p)
	}
	own.slots, own.copied = p.slots, c.sharedBelow
	return own
}
