package cow

// A freezeNumber counts the calls of Freeze. Each page and slot records the value of
// copier.sharedBelow at the time when it was created or copied. No view with that number or a lower
// one can refer to that page or slot.
type freezeNumber uint32

// A copier copies the pages that a table may share with its frozen views. Once all views are
// released, it stops copying, and reuses the original pages for later copies. Freezing a table
// therefore produces little garbage.
type copier[V any] struct {
	// sharedBelow is the number of the newest view, or 0 while there is no view. A page or slot
	// with a lower number may be shared, and must be copied before it is written.
	sharedBelow freezeNumber
	// freezes is the number of views that were ever opened.
	freezes freezeNumber
	views   int // the number of unreleased views
	// clone turns a shallow copy of a value into a deep one. It is nil if copies share no memory.
	clone func(*V)
	// deferred holds the edits that a stale page must receive before it is written.
	deferred deferredEdits[V]
	// onVisit is the argument of OnVisit, or nil.
	onVisit func()

	retired []*page[V] // originals that only views still refer to
	spare   []*page[V] // unreferenced pages, ready for reuse
	// maxKept bounds len(retired) + len(spare). Further pages are left to the garbage collector.
	maxKept int
	// copiedBytes is the result of CopiedBytes.
	copiedBytes int
}

// countVisit notes that a value was read or written.
func countVisit[V any](c *copier[V]) {
	if c.onVisit != nil {
		c.onVisit()
	}
}

// openView registers a new view of a table with the given number of values. Up to half of the
// table's pages are kept for reuse.
func openView[V any](c *copier[V], values int) {
	c.freezes++
	c.views++
	c.sharedBelow, c.maxKept = c.freezes, values/pageSlots/2
	if len(c.spare) > c.maxKept {
		clear(c.spare[c.maxKept:])
		c.spare = c.spare[:c.maxKept]
	}
}

// closeView registers that a view was released.
func closeView[V any](c *copier[V]) {
	c.views--
	if c.views == 0 {
		c.sharedBelow, c.copiedBytes, c.spare = 0, 0, append(c.spare, c.retired...)
		clear(c.retired)
		c.retired = c.retired[:0]
	}
}

// copyPage returns a copy of p, which the caller must put into the table in place of p.
func copyPage[V any](c *copier[V], p *page[V]) (own *page[V]) {
	if last := len(c.spare) - 1; last >= 0 {
		own, c.spare[last], c.spare = c.spare[last], nil, c.spare[:last]
	} else {
		own = new(page[V])
	}
	if len(c.retired)+len(c.spare) < c.maxKept {
		c.retired = append(c.retired, p)
	}
	for i := range p.slots {
		c.copiedBytes += int(p.slots[i].size)
	}
	own.slots, own.copied, own.edited = p.slots, c.sharedBelow, p.edited
	return own
}
