package cow

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A shard is a hash table with its values in small pages. So a write after a freeze
// copies little, and the garbage collector has fewer pointers to follow than with a
// pointer to each value. A pointer to a value is valid until the next add, remove or
// freeze.
type shard[V any] struct {
	minExpiry  clock.Millis // no value ends before then; 0 if not known
	len        uint32       // slots in use, the first ones
	listCopied freezeNumber // when the list of pages was last copied
	pages      []*page[V]   // slot n is in page n/pageSlots
	index      index
	keyText
	indexCopied    freezeNumber // when the index was last copied
	hasRemovedKeys bool         // some key in the text was
}

// pageSlots is a compromise. A first write after a freeze copies a page, 1.2 KB of
// budgets; the smaller pages are, the longer the garbage collector and the sweep take,
// which read all of them.
const pageSlots = 8

type page[V any] struct {
	slots  [pageSlots]slot[V]
	copied freezeNumber
}

// A slot of a budget takes three lines of the processor's caches. The key is in the first
// and the tag in the last, so that prefetch reads both ends.
type slot[V any] struct {
	key    keySpan
	value  V
	tag    uint32       // of key
	copied freezeNumber // with all that the value points to
}

// slot returns slot n for reading.
func (s *shard[V]) slot(n int) *slot[V] { return &s.pages[uint(n)/pageSlots].slots[uint(n)%pageSlots] }

// key returns that of slot n.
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

// ownList copies the list of pages if a view may share it.
func (s *shard[V]) ownList(c *copier[V]) {
	if s.listCopied < c.sharedBelow {
		s.listCopied, s.pages = c.sharedBelow, slices.Clone(s.pages)
	}
}

// ownIndex does that with the index. Only new and removed keys change it.
func (s *shard[V]) ownIndex(c *copier[V]) {
	if s.indexCopied < c.sharedBelow {
		s.indexCopied, s.index = c.sharedBelow, slices.Clone(s.index)
	}
}

// writableSlot returns slot n for writing, although the value may still share something with its
// original. It copies the page if a view may share it.
func (s *shard[V]) writableSlot(n int, c *copier[V]) *slot[V] {
	p := s.pages[n/pageSlots]
	if c.sharedBelow != 0 && p.copied < c.sharedBelow {
		s.ownList(c)
		p = c.copy(p)
		s.pages[n/pageSlots] = p
	}
	return &p.slots[n%pageSlots]
}

// ownSlot returns slot n for writing, with a value that shares nothing.
func (s *shard[V]) ownSlot(n int, c *copier[V]) *slot[V] {
	if w := s.slot(n); w.copied >= c.sharedBelow {
		return w
	}
	w := s.writableSlot(n, c)
	w.copied = c.sharedBelow
	if c.clone != nil {
		c.clone(&w.value)
	}
	return w
}

// add makes an empty slot for a key that has none and returns it.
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

// A shard with so many pages gets several more in one piece of memory. The garbage collector reads that faster.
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
		more[i].copied = c.sharedBelow
		s.pages = append(s.pages, &more[i])
	}
}

// remove deletes slot n. The last slot takes its number.
func (s *shard[V]) remove(n int, c *copier[V]) {
	s.ownIndex(c)
	s.index.remove(newBucket(s.slot(n).tag, n))
	s.len--
	s.hasRemovedKeys = true
	end := int(s.len)
	last := s.writableSlot(end, c)
	if n < end {
		s.index.renumber(newBucket(last.tag, end), n)
		*s.writableSlot(n, c) = *last // with its freezeNumber: what it shares is copied when it is written to
	}
	*last = slot[V]{} // so that the garbage collector can free what it points to
}

// compactKeys moves the keys to a new text with room for more bytes, and leaves out those that were removed.
func (s *shard[V]) compactKeys(more int, c *copier[V]) {
	old := s.text.String()
	if !s.hasRemovedKeys {
		s.reset(len(old) + more)
		s.text.WriteString(old)
		return
	}
	for n := range int(s.len) {
		more += s.slot(n).key.len()
	}
	s.reset(more)
	s.hasRemovedKeys = false
	for n := range int(s.len) {
		w := s.writableSlot(n, c)
		key := w.key.in(old)
		w.key = s.nextSpan(len(key))
		s.text.WriteString(key)
	}
}

// shrink gives memory back when most of it is unused.
func (s *shard[V]) shrink(c *copier[V]) {
	if capacity := pageSlots * len(s.pages); capacity <= 16 || 4*int(s.len) > capacity {
		return
	}
	s.pages = slices.Clone(s.pages[:(int(s.len)+pageSlots-1)/pageSlots])
	s.index = s.index.resized(s.len)
	s.compactKeys(0, c)
}
