package fsm

import (
	"cmp"
	"hash/maphash"
	"iter"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/tkcoord/tkcoord/clock"
)

// A table is a map that can be frozen in constant time. A hash of the key selects
// one of its shards, and each shard has pages of a few values. A frozen view shares
// all pages with the table, and the first write to a shared page copies it. So a
// frozen view can be read by another goroutine while the table goes on, and the cost
// of a freeze is spread over the writes that follow it, until the view is released.
//
// Not safe for concurrent use, except that another goroutine may read a frozen
// view.
type table[V any] struct {
	shards   []shard[V] // none before the first value: most tables of most clusters have none
	mask     uint64     // one less than their number
	filled   bitSet     // the shards that have values
	len      int
	read     uint32                    // sum of what is read ahead; without a use the compiler would drop the reads
	last     struct{ shard, slot int } // where edit looks first: commands of an entry mostly have the same policy
	expected []spot                    // see prefetch
	touch    func(*V) uint32           // see records.touch
	spare    []shard[V]                // of a view that was released, as memory for the next
	seed     maphash.Seed
	copies   copier[V]
	origin   *table[V] // of a frozen view that shares something
}

// newTable returns an empty table. The number of shards must be a power of two.
func newTable[V any](shards int, part func(*V)) *table[V] {
	return &table[V]{mask: uint64(shards - 1), seed: maphash.MakeSeed(), copies: copier[V]{part: part}}
}

// A spot is the place of a key.
type spot struct {
	shard int    // the same on every replica: frozen views are written in this order
	tag   uint32 // within the shard
}

// spotOf returns the spot of a key. Tags differ between processes, so that
// nobody can choose keys with equal tags. They have no effect on the state.
func (t *table[V]) spotOf(key []byte) spot {
	return spot{int(xxhash.Sum64(key) & t.mask), uint32(maphash.Bytes(t.seed, key))}
}

// get returns the value of key for reading only, or nil.
func (t *table[V]) get(key []byte) *V {
	if t.len == 0 {
		return nil
	}
	at := t.spotOf(key)
	s := &t.shards[at.shard]
	if n := s.find(key, at.tag); n >= 0 {
		return &s.slot(n).value
	}
	return nil
}

// edit returns the value of key for writing, or nil. The pointer is valid until
// the next freeze, put or drop.
func (t *table[V]) edit(key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s, n := &t.shards[t.last.shard], t.last.slot
	if n >= int(s.len) || s.key(n) != string(key) {
		at := t.spotOf(key)
		s = &t.shards[at.shard]
		if n = s.find(key, at.tag); n < 0 {
			return nil
		}
		t.last.shard, t.last.slot = at.shard, n
	}
	return &s.own(n, &t.copies).value
}

// editAt is edit for a key whose spot is known.
func (t *table[V]) editAt(at spot, key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s := &t.shards[at.shard]
	n := s.find(key, at.tag)
	if n < 0 {
		return nil
	}
	if w := s.slot(n); w.copied >= t.copies.shared {
		return &w.value
	}
	return &s.own(n, &t.copies).value
}

// put adds a value, or replaces the one present, and returns it for writing.
func (t *table[V]) put(key []byte, v *V) *V { return t.putAt(t.spotOf(key), key, v, 0) }

// putAt is put for a key whose spot is known, and a value that ends at an instant. That may
// be too early, or 0 if it is not known: then the next dropEnded looks at the shard.
func (t *table[V]) putAt(at spot, key []byte, v *V, end clock.Millis) *V {
	if t.shards == nil {
		t.shards, t.filled = make([]shard[V], t.mask+1), make(bitSet, t.mask/64+1)
	}
	s := &t.shards[at.shard]
	if s.len == 0 || end < s.quiet {
		s.quiet = end
	}
	var w *slot[V]
	if n := s.find(key, at.tag); n >= 0 {
		w = s.write(n, &t.copies)
		w.copied = t.copies.shared
	} else {
		w = s.add(key, at.tag, &t.copies)
		t.filled.set(at.shard, true)
		t.len++
	}
	w.value = *v
	return &w.value
}

// drop deletes the value of a key, if there is one.
func (t *table[V]) drop(key []byte) {
	if t.len == 0 {
		return
	}
	at := t.spotOf(key)
	if n := t.shards[at.shard].find(key, at.tag); n >= 0 {
		s := &t.shards[at.shard]
		s.remove(n, &t.copies)
		s.shrink(&t.copies)
		t.filled.set(at.shard, s.len > 0)
		t.len--
	}
}

// dropFrom deletes the values of shard i that have ended, and returns how many
// values the shard had. It calls gone with each of them, for reading only and
// in any order. If none has ended, no page is copied.
func (t *table[V]) dropFrom(i int, ended func(*V) bool, gone func(*V)) int {
	if t.len == 0 {
		return 0
	}
	s := &t.shards[i]
	before := int(s.len)
	for n := range before { // reads directly after each other overlap, see prefetch
		t.read += uint32(s.slot(n).key) // beside it is what says when a value ends
	}
	for n := before - 1; n >= 0; n-- { // from the end: the last slot takes the place of one that is removed
		if v := &s.slot(n).value; ended(v) {
			gone(v)
			s.remove(n, &t.copies)
			t.len--
		}
	}
	if int(s.len) < before {
		s.shrink(&t.copies)
		t.filled.set(i, s.len > 0)
	}
	return before
}

// dropEnded is dropFrom for values that end at an instant. It skips a shard until the first of its
// values ends. So if a value is to end earlier than before, call endsAt or look.
func (t *table[V]) dropEnded(i int, now clock.Millis, end func(*V) clock.Millis, gone func(*V)) int {
	before := int(t.shards[i].len)
	if before == 0 || now < t.shards[i].quiet {
		return before
	}
	first := clock.MaxInstant
	t.dropFrom(i, func(v *V) bool {
		e := end(v)
		if e > now {
			first = min(first, e)
		}
		return e <= now
	}, gone)
	t.shards[i].quiet = first
	return before
}

// next returns the first shard from i on that has values, end if there is none before
// end.
func (t *table[V]) next(i, end int) int { return t.filled.next(i, end) }

// look makes the next dropEnded look at each shard again. Call it when values may
// end sooner than they did.
func (t *table[V]) look() {
	for i := range t.shards {
		t.shards[i].quiet = 0
	}
}

// endsAt tells dropEnded when the value at a spot ends. Call it after a change
// of the value.
func (t *table[V]) endsAt(at spot, end clock.Millis) {
	s := &t.shards[at.shard]
	s.quiet = min(s.quiet, end)
}

// editAll calls f for every value, for writing, in any order.
func (t *table[V]) editAll(f func(*V)) {
	for i := range t.shards {
		if t.shards[i].len > 0 {
			t.editShard(i, f)
		}
	}
}

// editShard is editAll for shard i.
func (t *table[V]) editShard(i int, f func(*V)) {
	s := &t.shards[i]
	for n := range int(s.len) {
		f(&s.own(n, &t.copies).value)
	}
}

// any reports whether f is true for some value of shard i.
func (t *table[V]) any(i int, f func(*V) bool) bool {
	s := &t.shards[i]
	for n := range int(s.len) {
		if f(&s.slot(n).value) {
			return true
		}
	}
	return false
}

// freeze returns a view of the table as it is now. Its cost depends on the
// number of shards, which is fixed, and not on what they hold.
func (t *table[V]) freeze() *table[V] {
	if t.len == 0 {
		t.copies.spare, t.spare = nil, nil
		return newTable[V](1, nil)
	}
	t.copies.open(t.len)
	shards := append(t.spare, t.shards...)
	t.spare = nil
	return &table[V]{shards: shards, filled: slices.Clone(t.filled), mask: t.mask, touch: t.touch, len: t.len, seed: t.seed, origin: t}
}

// release ends a frozen view. That is a write to its origin.
func (t *table[V]) release() {
	if t.origin != nil {
		t.origin.copies.close()
		clear(t.shards)
		t.origin.spare = t.shards[:0]
	}
	t.origin, t.shards = nil, nil
}

// sorted yields all keys and values in an order that depends on the keys alone:
// by shard, and by key within it.
func (t *table[V]) sorted() iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		var order []keyedSlot
		if t.len == 0 {
			return
		}
		for i, end := t.next(0, len(t.shards)), len(t.shards); i < end; i = t.next(i+1, end) {
			s := &t.shards[i]
			order = order[:0]
			s.touchAll(t.touch)
			for n := range int(s.len) {
				order = append(order, keyedSlot{s.key(n), n})
			}
			sortByKey(order)
			for _, e := range order {
				if !yield(e.key, &s.slot(e.n).value) {
					return
				}
			}
		}
	}
}

type keyedSlot struct {
	key string
	n   int
}

// sortByKey does not depend on the type of the values. Otherwise each package that uses a Machine
// would compile a sort for each of its tables.
func sortByKey(all []keyedSlot) {
	slices.SortFunc(all, func(a, b keyedSlot) int { return cmp.Compare(a.key, b.key) })
}
