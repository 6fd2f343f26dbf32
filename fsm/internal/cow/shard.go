package cow

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A shard is a hash table that stores its values in small pages. A write after a freeze therefore
// copies little memory, and the garbage collector follows fewer pointers than it would with one
// pointer per value. A pointer to a value is valid until the next add, remove or freeze.
type shard[V any] struct {
	minExpiry       clock.Millis // no value expires before this time; 0 if unknown
	len             uint32       // slots [0, len) are in use
	listCopied      freezeNumber // when the slice pages was last copied
	pages           []*page[V]   // slot n is in page n/pageSlots
	index           index
	keys            keyText
	indexCopied     freezeNumber // when index was last copied
	removedKeyBytes uint32       // the total length of the removed keys that keys still contains
}

// pageSlots is the number of slots in a page. It is a compromise: the first write to a page after a
// freeze copies the page (0.8 KB for budgets), but smaller pages slow down the garbage collector
// and the sweep, which read all pages.
const pageSlots = 8

// A page is the unit in which slots are copied. copied says when it was created or copied. edited is the number
// of the latest call of EditAllLater whose function has been applied to the page's values.
type page[V any] struct {
	slots  [pageSlots]slot[V]
	copied freezeNumber
	edited editNumber
}

// A slot holds one key and its value. The slot of a budget spans up to three cache lines. key is in the
// first line and size in the last, so that Prefetch loads both ends by reading these two fields.
type slot[V any] struct {
	key    keySpan
	value  V
	copied freezeNumber // when value was last deep-copied
	size   uint32       // the bytes that were last reported for the value; see Scale
}

// ownValue deep-copies the slot's value if a view may share memory with it. No view may share the slot itself.
func ownValue[V any](w *slot[V], c *copier[V]) {
	if w.copied >= c.sharedBelow {
		return
	}
	w.copied = c.sharedBelow
	if c.clone != nil {
		c.clone(&w.value)
	}
}

// slotAt returns slot n for reading. Its value may lack deferred edits; see readValue.
func slotAt[V any](s *shard[V], n int) *slot[V] {
	return &s.pages[uint(n)/pageSlots].slots[uint(n)%pageSlots]
}

// keyAt returns the key in slot n.
func keyAt[V any](s *shard[V], n int) string { return slotAt(s, n).key.in(s.keys.text.String()) }

// findSlot returns the number of key's slot, or -1.
func findSlot[V any](s *shard[V], key []byte, tag uint32) int {
	if len(s.index) == 0 {
		return -1
	}
	mask := uint32(len(s.index) - 1)
	for i := tag & mask; s.index[i] != 0; i = (i + 1) & mask {
		if p := s.index[i]; p.tag() == tag && keyAt(s, p.slot()) == string(key) {
			return p.slot()
		}
	}
	return -1
}

// ownList copies the slice of pages if a view may share it.
func ownList[V any](s *shard[V], c *copier[V]) {
	if s.listCopied < c.sharedBelow {
		s.listCopied, s.pages = c.sharedBelow, slices.Clone(s.pages)
	}
}

// ownIndex copies the index if a view may share it. Only adding or removing a key changes the
// index.
func ownIndex[V any](s *shard[V], c *copier[V]) {
	if s.indexCopied < c.sharedBelow {
		s.indexCopied, s.index = c.sharedBelow, slices.Clone(s.index)
	}
}

// writableSlot returns slot n for writing, after copying its page if a view may share the page. The
// copy is shallow, so memory that the value points to may still be shared.
func writableSlot[V any](s *shard[V], n int, c *copier[V]) *slot[V] {
	p := s.pages[n/pageSlots]
	if c.sharedBelow != 0 && p.copied < c.sharedBelow {
		ownList(s, c)
		p = copyPage(c, p)
		s.pages[n/pageSlots] = p
	}
	if p.edited != c.deferred.newest {
		refreshPage(s, n/pageSlots, c)
	}
	return &p.slots[n%pageSlots]
}

// ownSlot is like writableSlot, but also deep-copies the value if a view may share memory with it.
func ownSlot[V any](s *shard[V], n int, c *copier[V]) *slot[V] {
	countVisit(c)
	if w := slotAt(s, n); w.copied >= c.sharedBelow && !isStale(s, n, c) {
		return w
	}
	w := writableSlot(s, n, c)
	ownValue(w, c)
	return w
}

// addSlot creates and returns an empty slot for a key that is not in the shard.
func addSlot[V any](s *shard[V], key []byte, tag uint32, c *copier[V]) *slot[V] {
	ownIndex(s, c)
	n := int(s.len)
	if n == pageSlots*len(s.pages) {
		growShard(s, c)
	}
	if !s.keys.fits(key) {
		compactKeys(s, len(key), c)
	}
	w := writableSlot(s, n, c)
	*w = slot[V]{key: s.keys.nextSpan(len(key)), copied: c.sharedBelow}
	s.keys.text.Write(key)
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

// growShard adds empty pages.
func growShard[V any](s *shard[V], c *copier[V]) {
	ownList(s, c)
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

// removeSlot deletes slot n, and moves the last slot into its place. tagOf returns the tag of a key.
func removeSlot[V any](s *shard[V], n int, tagOf func(key string) uint32, c *copier[V]) {
	ownIndex(s, c)
	s.index.remove(newBucket(tagOf(keyAt(s, n)), n))
	s.removedKeyBytes += uint32(slotAt(s, n).key.len())
	end := int(s.len) - 1
	last := writableSlot(s, end, c) // NB: This must precede the change of len, because refreshPage edits only the slots below len.
	s.len--
	if n < end {
		s.index.renumber(newBucket(tagOf(keyAt(s, end)), end), n)
		// The slot keeps its freezeNumber, so shared memory is still copied before the next write.
		*writableSlot(s, n, c) = *last
	}
	*last = slot[V]{} // let the garbage collector free what the value points to
}

// compactKeys copies the keys to a new buffer and omits the removed keys. The new buffer has
// capacity for at least extra further bytes.
func compactKeys[V any](s *shard[V], extra int, c *copier[V]) {
	old := s.keys.text.String()
	if s.removedKeyBytes == 0 {
		s.keys.reset(len(old) + extra)
		s.keys.text.WriteString(old)
		return
	}
	for n := range int(s.len) {
		extra += slotAt(s, n).key.len()
	}
	s.keys.reset(extra)
	s.removedKeyBytes = 0
	for n := range int(s.len) {
		w := writableSlot(s, n, c)
		key := w.key.in(old)
		w.key = s.keys.nextSpan(len(key))
		s.keys.text.WriteString(key)
	}
}

// minFreedKeyBytes is the length of the removed keys below which shrinkShard does not compact a shard's keys.
const minFreedKeyBytes = 1024

// shrinkShard frees the slots and the keys that a shard no longer needs. The owner of a table counts only the values that it has, so
// the unused memory must stay in proportion to them.
func shrinkShard[V any](s *shard[V], c *copier[V]) {
	capacity := pageSlots * len(s.pages)
	// A shard that has just grown must not shrink at the next removal.
	tolerated := max(2*pageSlots, min(capacity/2, (pagesAtOnce+1)*pageSlots), capacity/4)
	hasUnusedSlots := capacity-int(s.len) > tolerated
	if hasUnusedSlots {
		s.pages = slices.Clone(s.pages[:(int(s.len)+pageSlots-1)/pageSlots])
		s.index = s.index.resized(s.len)
	}
	if hasUnusedSlots || int(s.removedKeyBytes) > max(minFreedKeyBytes, s.keys.text.Len()/2) {
		compactKeys(s, 0, c)
	}
}
