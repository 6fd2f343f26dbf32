// Package cow provides the copy-on-write hash table in which the state machine keeps its records.
//
// A [Table] can be frozen in constant time. A hash of the key selects one of a fixed number of
// shards, and each shard stores its values in small pages. A frozen view shares all pages with the
// table, and the first write to a shared page copies that page. Another goroutine can therefore
// write a snapshot from the view while the table changes, and the cost of copying is spread over
// the writes that happen before the view is released. [Table.EditAllLater] spreads the cost of changing
// all values in the same way.
//
// The shard of a key depends only on the key and the table's [ShardKey], so all replicas iterate over equal tables, and
// expire their values, in the same order.
package cow

import (
	"cmp"
	"hash/maphash"
	"iter"
	"slices"

	"github.com/dchest/siphash"
	"github.com/tkcoord/tkcoord/clock"
)

// A Table maps byte strings to values of type V. It is not safe for concurrent use, except that
// another goroutine may read a frozen view while the table is written.
type Table[V any] struct {
	// shards is nil until the first value is stored, because most tables stay empty in most
	// clusters.
	shards   []shard[V]
	mask     uint64 // the number of shards minus one
	shardKey ShardKey
	filled   bitSet // the shards that are not empty
	len      int
	// sink accumulates the values that are read for prefetching, so that the compiler cannot remove
	// the reads.
	sink uint32
	// last is the slot that Edit found most recently, which the next Edit tries first. That speeds
	// up the table of policies, because the commands in an entry usually name the same policy.
	last     struct{ shard, slot int }
	expected []Location      // see Prefetch
	touch    func(*V) uint32 // see New
	// spare is the shard slice of a released view, which the next Freeze reuses.
	spare  []shard[V]
	seed   maphash.Seed
	copies copier[V]
	// refreshesOnRead is the argument of RefreshOnRead.
	refreshesOnRead bool
	// origin is the table from which this view was frozen. It is nil for a live table, and for a
	// view that is empty or released.
	origin *Table[V]
}

// New returns an empty table. The number of shards must be a power of two.
//
// clone turns a shallow copy of a value into a deep one, so that a frozen view does not see later
// writes. It may be nil if copies of a V share no memory. touch reads from the middle of a value
// that spans several cache lines, for Prefetch. It may be nil.
func New[V any](shards int, clone func(*V), touch func(*V) uint32) *Table[V] {
	return &Table[V]{mask: uint64(shards - 1), seed: maphash.MakeSeed(), touch: touch, copies: copier[V]{clone: clone}}
}

// Len returns the number of values.
func (t *Table[V]) Len() int { return t.len }

// ShardLen returns the number of values in shard i.
func (t *Table[V]) ShardLen(i int) int {
	if t.len == 0 {
		return 0
	}
	return int(t.shards[i].len)
}

// OnVisit makes the table call f whenever it finds or yields a value. f may be nil. Views that are frozen
// later do not inherit f.
func (t *Table[V]) OnVisit(f func()) { t.copies.onVisit = f }

// A Location holds the hashes that place a key in one particular table. A caller that uses a key
// several times computes its Location once.
type Location struct {
	shard int    // the same on every replica, because it determines the order of Sorted
	tag   uint32 // the hash within the shard
}

// Shard returns the number of the shard that holds the key.
func (at Location) Shard() int { return at.shard }

// Locate returns the location of a key. Tags differ between processes, so that nobody can choose
// keys with equal tags. Tags do not affect the contents or the order of a table.
func (t *Table[V]) Locate(key []byte) Location {
	return Location{t.shardKey.ShardOf(key, int(t.mask+1)), uint32(maphash.Bytes(t.seed, key))}
}

// A ShardKey is the key of the SipHash function that assigns keys to shards. Some operations visit a whole shard, so
// the ShardKey must be secret. A client that knew it could put all its keys into one shard.
type ShardKey [2]uint64

// SetShardKey replaces the ShardKey, which is zero at first. The table must be empty.
func (t *Table[V]) SetShardKey(k ShardKey) { t.shardKey = k }

// ShardOf returns the number of the shard for a key in a table with the given number of shards.
func (k ShardKey) ShardOf(key []byte, shards int) int {
	return int(siphash.Hash(k[0], k[1], key) & uint64(shards-1))
}

// Get returns the value of key, or nil. The caller must not change the value.
func (t *Table[V]) Get(key []byte) *V {
	if t.len == 0 {
		return nil
	}
	at := t.Locate(key)
	s := &t.shards[at.shard]
	n := s.find(key, at.tag)
	if n < 0 {
		return nil
	}
	if t.refreshesOnRead && s.isStale(n, &t.copies) {
		s.writableSlot(n, &t.copies)
	}
	return s.value(n, &t.copies)
}

// Edit returns the value of key for writing, or nil. The pointer is valid until the next call that
// freezes the table, or adds or deletes a value.
func (t *Table[V]) Edit(key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s, n := &t.shards[t.last.shard], t.last.slot
	if n >= int(s.len) || s.key(n) != string(key) {
		at := t.Locate(key)
		s = &t.shards[at.shard]
		n = s.find(key, at.tag)
		if n < 0 {
			return nil
		}
		t.last.shard, t.last.slot = at.shard, n
	}
	return &s.ownSlot(n, &t.copies).value
}

// EditAt is like Edit, for a key whose location is known.
func (t *Table[V]) EditAt(at Location, key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s := &t.shards[at.shard]
	n := s.find(key, at.tag)
	if n < 0 {
		return nil
	}
	if w := s.slot(n); w.copied >= t.copies.sharedBelow && !s.isStale(n, &t.copies) {
		t.copies.countVisit()
		return &w.value
	}
	return &s.ownSlot(n, &t.copies).value
}

// Put stores a copy of *v under key, and returns the stored value for writing.
func (t *Table[V]) Put(key []byte, v *V) *V { return t.PutAt(t.Locate(key), key, v, 0) }

// PutAt is like Put, for a key whose location is known. end is when the value expires, or any
// earlier time: DeleteExpired visits the shard from end on. Pass 0 if the expiry is not known.
func (t *Table[V]) PutAt(at Location, key []byte, v *V, end clock.Millis) *V {
	if t.shards == nil {
		t.shards, t.filled = make([]shard[V], t.mask+1), make(bitSet, t.mask/64+1)
	}
	s := &t.shards[at.shard]
	if s.len == 0 || end < s.minExpiry {
		s.minExpiry = end
	}
	var w *slot[V]
	if n := s.find(key, at.tag); n >= 0 {
		w = s.writableSlot(n, &t.copies)
		w.copied = t.copies.sharedBelow
	} else {
		w = s.add(key, at.tag, &t.copies)
		t.filled.set(at.shard, true)
		t.len++
	}
	w.value = *v
	return &w.value
}

// Delete removes the value of key, if there is one.
func (t *Table[V]) Delete(key []byte) {
	if t.len == 0 {
		return
	}
	at := t.Locate(key)
	if n := t.shards[at.shard].find(key, at.tag); n >= 0 {
		s := &t.shards[at.shard]
		s.remove(n, &t.copies)
		s.shrink(&t.copies)
		t.filled.set(at.shard, s.len > 0)
		t.len--
	}
}

// DeleteIf removes the values of shard i for which match returns true, and returns how many values
// the shard had before. It calls onRemove with each removed key and value, for reading only and in
// any order. If it removes nothing, it copies no page.
func (t *Table[V]) DeleteIf(i int, match func(*V) bool, onRemove func(key string, v *V)) int {
	if t.len == 0 {
		return 0
	}
	s := &t.shards[i]
	before := int(s.len)
	for n := range before { // Prefetch the slots: the processor overlaps consecutive reads.
		t.sink += uint32(s.slot(n).key) // A value's expiry is usually in the same cache line as the key.
	}
	for n := before - 1; n >= 0; n-- { // Iterate backwards, because remove moves the last slot into the gap.
		if v := s.value(n, &t.copies); match(v) {
			onRemove(s.key(n), v)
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

// DeleteExpired is like DeleteIf, for values that expire at the time that end returns. It skips a
// shard until the earliest expiry that it knows of. A caller that moves the expiry of a value to an
// earlier time must therefore call NoteExpiry or ResetExpiry. The table must not be empty.
func (t *Table[V]) DeleteExpired(i int, now clock.Millis, end func(*V) clock.Millis, onRemove func(key string, v *V)) int {
	before := int(t.shards[i].len)
	if before == 0 || now < t.shards[i].minExpiry {
		return before
	}
	first := clock.MaxInstant
	t.DeleteIf(i, func(v *V) bool {
		e := end(v)
		if e > now {
			first = min(first, e)
		}
		return e <= now
	}, onRemove)
	t.shards[i].minExpiry = first
	return before
}

// EditDue calls edit, for writing and in any order, with each value of shard i for which due returns a time up to now,
// other than clock.MaxInstant. It returns the earliest time that due returns afterwards. Like DeleteExpired, it skips
// a shard until the earliest expiry that it knows of, so the caller must pass the result to NoteShardExpiry after
// DeleteExpired. The table must not be empty.
func (t *Table[V]) EditDue(i int, now clock.Millis, due func(*V) clock.Millis, edit func(*V)) clock.Millis {
	s, next := &t.shards[i], clock.MaxInstant
	if now < s.minExpiry {
		return next
	}
	for n := range int(s.len) {
		at := due(s.value(n, &t.copies))
		if at <= now && at != clock.MaxInstant {
			v := &s.ownSlot(n, &t.copies).value
			edit(v)
			at = due(v)
		}
		next = min(next, at)
	}
	return next
}

// NextExpiry returns a time before which DeleteExpired deletes no value, or clock.MaxInstant if the
// table is empty.
func (t *Table[V]) NextExpiry() clock.Millis {
	next := clock.MaxInstant
	for i := range t.shards {
		if s := &t.shards[i]; s.len > 0 {
			next = min(next, s.minExpiry)
		}
	}
	return next
}

// NextShard returns the first shard in [i, end) that has values, or end if there is none.
func (t *Table[V]) NextShard(i, end int) int { return t.filled.next(i, end) }

// ResetExpiry makes DeleteExpired visit every shard again. Call it after moving the expiry of many
// values to an earlier time.
func (t *Table[V]) ResetExpiry() {
	for i := range t.shards {
		t.shards[i].minExpiry = 0
	}
}

// NoteExpiry tells DeleteExpired when the value at a location expires. Call it after changing the
// value.
func (t *Table[V]) NoteExpiry(at Location, end clock.Millis) { t.NoteShardExpiry(at.shard, end) }

// NoteShardExpiry is like NoteExpiry, for any value of shard i.
func (t *Table[V]) NoteShardExpiry(i int, end clock.Millis) {
	s := &t.shards[i]
	s.minExpiry = min(s.minExpiry, end)
}

// EditAll calls f with every value, for writing, in any order.
func (t *Table[V]) EditAll(f func(*V)) {
	for i := range t.shards {
		if t.shards[i].len > 0 {
			t.editShard(i, f)
		}
	}
}

// EditIf calls f with every value for which match returns true, for writing, in any order. It
// copies no page of a shard that has no such value.
func (t *Table[V]) EditIf(match func(*V) bool, f func(*V)) {
	for i := range t.shards {
		if !t.any(i, match) {
			continue
		}
		t.editShard(i, func(v *V) {
			if match(v) {
				f(v)
			}
		})
	}
}

// editShard calls f with every value of shard i, for writing.
func (t *Table[V]) editShard(i int, f func(*V)) {
	s := &t.shards[i]
	for n := range int(s.len) {
		f(&s.ownSlot(n, &t.copies).value)
	}
}

// any reports whether f is true for some value of shard i.
func (t *Table[V]) any(i int, f func(*V) bool) bool {
	s := &t.shards[i]
	for n := range int(s.len) {
		if f(s.value(n, &t.copies)) {
			return true
		}
	}
	return false
}

// Freeze returns a read-only view of the table as it is now. Its cost depends on the number of
// shards, which is fixed, and not on the number of values.
func (t *Table[V]) Freeze() *Table[V] {
	if t.len == 0 {
		t.copies.spare, t.spare = nil, nil
		return New[V](1, nil, nil)
	}
	t.copies.openView(t.len)
	shards := append(t.spare, t.shards...)
	t.spare = nil
	return &Table[V]{
		shards: shards, filled: slices.Clone(t.filled), mask: t.mask, shardKey: t.shardKey, seed: t.seed,
		touch: t.touch, len: t.len, origin: t,
		copies: copier[V]{clone: t.copies.clone, deferred: t.copies.deferred},
	}
}

// Release ends a frozen view, which must not be read afterwards. It modifies the table that the
// view was taken from, so it must not run concurrently with that table's methods.
func (t *Table[V]) Release() {
	if t.origin != nil {
		t.origin.copies.closeView()
		clear(t.shards)
		t.origin.spare = t.shards[:0]
	}
	t.origin, t.shards = nil, nil
}

// All yields all keys and values, in an order that may differ between replicas. It is faster than Sorted.
// The caller must not change the values.
func (t *Table[V]) All() iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		for i := range t.shards {
			s := &t.shards[i]
			for n := range int(s.len) {
				if !yield(s.key(n), s.value(n, &t.copies)) {
					return
				}
			}
		}
	}
}

// Sorted yields all keys and values in an order that depends on the keys alone: by shard, and by
// key within a shard. The caller must not change the values.
func (t *Table[V]) Sorted() iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		var order []keyedSlot
		if t.len == 0 {
			return
		}
		for i, end := t.NextShard(0, len(t.shards)), len(t.shards); i < end; i = t.NextShard(i+1, end) {
			if !t.yieldShard(i, &order, yield) {
				return
			}
		}
	}
}

// SortedShard is like Sorted, for the values of shard i.
func (t *Table[V]) SortedShard(i int) iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		if t.len > 0 {
			t.yieldShard(i, new([]keyedSlot), yield)
		}
	}
}

// yieldShard yields the keys and values of shard i, sorted by key, and returns false if yield does. order
// is scratch memory.
func (t *Table[V]) yieldShard(i int, order *[]keyedSlot, yield func(string, *V) bool) bool {
	s := &t.shards[i]
	*order = (*order)[:0]
	s.touchAll(t.touch)
	for n := range int(s.len) {
		*order = append(*order, keyedSlot{s.key(n), n})
	}
	sortByKey(*order)
	for _, e := range *order {
		if !yield(e.key, s.value(e.n, &t.copies)) {
			return false
		}
	}
	return true
}

type keyedSlot struct {
	key string
	n   int
}

// sortByKey sorts slots by key. It is not generic, because every package that uses an fsm.Machine
// would otherwise compile one sort function per table type.
func sortByKey(all []keyedSlot) {
	slices.SortFunc(all, func(a, b keyedSlot) int { return cmp.Compare(a.key, b.key) })
}

// Clear removes all values. Its cost does not depend on their number.
func (t *Table[V]) Clear() {
	for i, end := t.NextShard(0, len(t.shards)), len(t.shards); i < end; i = t.NextShard(i+1, end) {
		t.shards[i] = shard[V]{}
	}
	clear(t.filled)
	t.len = 0
}
