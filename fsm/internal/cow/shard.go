package cow

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A shard is a hash table that stores its values in small pages. A write after a freeze therefore
// copies little memory, and the garbage collector follows fewer pointers than it would with one
// pointer per value. A pointer to a value is valid until the next add, remove or freeze.
type shard[V any] struct {
	minExpiry  clock.Millis // no value expires before this time; 0 if unknown
	len        uint32       // slots [0, len) are in use
	listCopied freezeNumber // when the slice pages was last copied
	pages      []*page[V]   // slot n is in page n/pageSlots
	index      index
	keyText
	indexCopied    freezeNumber // when index was last copied
	hasRemovedKeys bool         // keyText still contains keys that were removed
}

// pageSlots is the number of slots in a page. It is a compromise: the first write to a page after a
// freeze copies the page (1.2 KB for budgets), but smaller pages slow down the garbage collector
// and the sweep, which read all pages.
const pageSlots = 8

// A page is the unit in which slots are copied. copied says when it was created or copied. edited is the number
// of the latest call of Table.EditAllLater whose function has been applied to the page's values.
type page[V any] struct {
	slots  [pageSlots]slot[V]
	copied freezeNumber
	edited editNumber
}

// A slot holds one key and its value. The slot of a budget spans three cache lines. key is in the
// first line and tag in the last, so that Prefetch loads both ends by reading these two fields.
type slot[V any] struct {
	key    keySpan
	value  V
	tag    uint32       // the hash of the key
	copied freezeNumber // when value was last deep-copied
}

// own deep-copies the slot's value if a view may share memory with it. No view may share the slot itself.
func (w *slot[V]) own(c *copier[V]) {
	if w.copied >= c.sharedBelow {
		return
	}
	w.copied = c.sharedBelow
	if c.clone != nil {
		c.clone(&w.value)
	}
}

// slot returns slot n for reading. Its value may lack deferred edits; see shard.value.
func (s *shard[V]) slot(n int) *slot[V] { return &s.pages[uint(n)/pageSlots].slots[uint(n)%pageSlots] }

// key returns the key in slot n.
func (s *shard[V]) key(n int) string { return s.slot(n).key.in(s.text.String()) }

// find returns the number of key's slot, or -1.
func (s *shard[V]) find(key []byte, tag uint32) int {
	if len(s.index) == 0 {
		return -1
	}
	mask := uint32(len(s.index) - 1)
	for i := tag & mask; s.index[i] != 0; i = (i + 1) & mask {
		if p := s.index[i]; p.tag() == tag && s.key(p.slot()) == string(key) {
			return p.slot()
		}
	}
	return -1
}

// ownList copies the slice of pages if a view may share it.
func (s *shard[V]) ownList(c *copier[V]) {
	if s.listCopied < c.sharedBelow {
		s.listCopied, s.pages = c.sharedBelow, slices.Clone(s.pages)
	}
}

// ownIndex copies the index if a view may share it. Only adding or removing a key changes the
// index.
func (s *shard[V]) ownIndex(c *copier[V]) {
	if s.indexCopied < c.sharedBelow {
		s.indexCopied, s.index = c.sharedBelow, slices.Clone(s.index)
	}
}

// writableSlot returns slot n for writing, after copying its page if a view may share the page. The
// copy is shallow, so memory that the value points to may still be shared.
func (s *shard[V]) writableSlot(n int, c *copier[V]) *slot[V] {
	p := s.pages[n/pageSlots]
	if c.sharedBelow != 0 && p.copied < c.sharedBelow {
		s.ownList(c)
		p = c.copy(p)
		s.pages[n/pageSlots] = p
	}
	if p.edited != c.deferred.newest {
		s.refreshPage(n/pageSlots, c)
	}
	return &p.slots[n%pageSlots]
}

// ownSlot is like writableSlot, but also deep-copies the value if a view may share memory with it.
func (s *shard[V]) ownSlot(n int, c *copier[V]) *slot[V] {
	c.countVisit()
	if w := s.slot(n); w.copied >= c.sharedBelow && !s.isStale(n, c) {
		return w
	}
	w := s.writableSlot(n, c)
	w.own(c)
	return w
}

// add creates and returns an empty slot for a key that is not in the shard.
func (s *shard[V]) add(key []byte, tag uint32, c *copier[V]) *slot[V] {
	s.ownIndex(c)
	n := int(s.len)
	if n == pageSlots*len(s.pages) {
		s.grow(c)
	}
	if !s.fits(key) {
		s.compactKeys(len(key), c)
	}
	w := s.writableSlot(n, c)
	*w = slot[V]{key: s.nextSpan(len(key)), tag: tag, copied: c.sharedBelow}
	s.text.Write(key)
	s.len++
	if !s.index.hasCapacity(s.len) {
		s.index = s.index.resized(s.len)
	}
	s.index.insert(newBucket(tag, n))
	return w
}

// Once a shard has manyPages pages, it allocates pagesAtOnce pages at a time, because the garbage
// collector scans one large allocation faster than several small ones.
const (
	manyPages   = 8
	pagesAtOnce = 5
)

// grow adds empty pages.
func (s *shard[V]) grow(c *copier[V]) {
	s.ownList(c)
	n := 1
	if len(s.pages) >= manyPages {
		n = pagesAtOnce
	}
	more := make([]page[V], n)
	for i := range more {
		more[i].copied, more[i].edited = c.sharedBelow, c.deferred.newest
		s.pages = append(s.pages, &more[i])
	}
}

// remove deletes slot n, and moves the last slot into its place.
func (s *shard[V]) remove(n int, c *copier[V]) {
	s.ownIndex(c)
	s.index.remove(newBucket(s.slot(n).tag, n))
	end := int(s.len) - 1
	last := s.writableSlot(end, c) // NB: This must precede the change of len, because refreshPage edits only the slots below len.
	s.len--
	s.hasRemovedKeys = true
	if n < end {
		s.index.renumber(newBucket(last.tag, end), n)
		// The slot keeps its freezeNumber, so shared memory is still copied before the next write.
		*s.writableSlot(n, c) = *last
	}
	*last = slot[V]{} // let the garbage collector free what the value points to
}

// compactKeys copies the keys to a new buffer and omits the removed keys. The new buffer has
// capacity for at least extra further bytes.
func (s *shard[V]) compactKeys(extra int, c *copier[V]) {
	old := s.text.String()
	if !s.hasRemovedKeys {
		s.reset(len(old) + extra)
		s.text.WriteString(old)
		return
	}
	for n := range int(s.len) {
		extra += s.slot(n).key.len()
	}
	s.reset(extra)
	s.hasRemovedKeys = false
	for n := range int(s.len) {
		w := s.writableSlot(n, c)
		key := w.key.in(old)
		w.key = s.nextSpan(len(key))
		s.text.WriteString(key)
	}
}

// shrink frees memory if the shard has more than 16 slots and at most a quarter of them are in use.
func (s *shard[V]) shrink(c *copier[V]) {
	if capacity := pageSlots * len(s.pages); capacity <= 16 || 4*int(s.len) > capacity {
		return
	}
	s.pages = slices.Clone(s.pages[:(int(s.len)+pageSlots-1)/pageSlots])
	s.index = s.index.resized(s.len)
	s.compactKeys(0, c)
}
