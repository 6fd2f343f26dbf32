// Package cow provides the copy-on-write hash table in which the state machine keeps its records.
//
// A [Table] can be frozen in constant time. A hash of the key selects one of a fixed number of
// shards, and each shard stores its values in small pages. A frozen view shares all pages with the
// table, and the first write to a shared page copies that page. Another goroutine can therefore
// write a snapshot from the view while the table changes, and the cost of copying is spread over
// the writes that happen before the view is released. [EditAllLater] spreads the cost of changing
// all values in the same way.
//
// A table with a [Scale] reports the memory of its values, so that no code that adds, changes or removes a value has to.
//
// The shard of a key depends only on the key and the table's [ShardKey], so all replicas iterate over equal tables, and
// expire their values, in the same order.
//
// # Functions instead of methods
//
// The operations on a table are functions, such as Get(t, key). Go compiles all methods of an
// instantiated generic type again in every package that can reach the type, even through unexported
// fields, but it compiles a generic function only where it is called. With methods, each package that
// uses an fsm.Machine compiled about 3,000 of them. Add no method to a generic type of this package.
// The one exception is [Table.Len], which lets tables of different types share an interface.
// TestImportersCompileLittle in internal/testing/repotest bounds what an importer compiles.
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
	// metering is nil unless the table has a Scale.
	metering *metering[V]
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
func ShardLen[V any](t *Table[V], i int) int {
	if t.len == 0 {
		return 0
	}
	return int(t.shards[i].len)
}

// OnVisit makes the table call f whenever it finds or yields a value. f may be nil. Views that are frozen
// later do not inherit f.
func OnVisit[V any](t *Table[V], f func()) { t.copies.onVisit = f }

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
func Locate[V any](t *Table[V], key []byte) Location {
	return Location{t.shardKey.ShardOf(key, int(t.mask+1)), uint32(maphash.Bytes(t.seed, key))}
}

// A ShardKey is the key of the SipHash function that assigns keys to shards. Some operations visit a whole shard, so
// the ShardKey must be secret. A client that knew it could put all its keys into one shard.
type ShardKey [2]uint64

// SetShardKey replaces the ShardKey, which is zero at first. The table must be empty.
func SetShardKey[V any](t *Table[V], k ShardKey) { t.shardKey = k }

// ShardOf returns the number of the shard for a key in a table with the given number of shards.
func (k ShardKey) ShardOf(key []byte, shards int) int {
	return int(siphash.Hash(k[0], k[1], key) & uint64(shards-1))
}

// Get returns the value of key, or nil. The caller must not change the value.
func Get[V any](t *Table[V], key []byte) *V {
	if t.len == 0 {
		return nil
	}
	at := Locate(t, key)
	s := &t.shards[at.shard]
	n := findSlot(s, key, at.tag)
	if n < 0 {
		return nil
	}
	if t.refreshesOnRead && isStale(s, n, &t.copies) {
		writableSlot(s, n, &t.copies)
	}
	return readValue(s, n, &t.copies)
}

// Edit returns the value of key for writing, or nil. The pointer is valid until the next call that
// freezes the table, or adds or deletes a value.
func Edit[V any](t *Table[V], key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s, n := &t.shards[t.last.shard], t.last.slot
	if n >= int(s.len) || keyAt(s, n) != string(key) {
		at := Locate(t, key)
		s = &t.shards[at.shard]
		n = findSlot(s, key, at.tag)
		if n < 0 {
			return nil
		}
		t.last.shard, t.last.slot = at.shard, n
	}
	noteWrite(t, t.last.shard, n)
	return &ownSlot(s, n, &t.copies).value
}

// EditAt is like Edit, for a key whose location is known.
func EditAt[V any](t *Table[V], at Location, key []byte) *V {
	if t.len == 0 {
		return nil
	}
	s := &t.shards[at.shard]
	n := findSlot(s, key, at.tag)
	if n < 0 {
		return nil
	}
	noteWrite(t, at.shard, n)
	if w := slotAt(s, n); w.copied >= t.copies.sharedBelow && !isStale(s, n, &t.copies) {
		countVisit(&t.copies)
		return &w.value
	}
	return &ownSlot(s, n, &t.copies).value
}

// Put stores a copy of *v under key, and returns the stored value for writing.
func Put[V any](t *Table[V], key []byte, v *V) *V { return PutAt(t, Locate(t, key), key, v, 0) }

// PutAt is like Put, for a key whose location is known. end is when the value expires, or any
// earlier time: DeleteExpired visits the shard from end on. Pass 0 if the expiry is not known.
func PutAt[V any](t *Table[V], at Location, key []byte, v *V, end clock.Millis) *V {
	if t.shards == nil {
		t.shards, t.filled = make([]shard[V], t.mask+1), make(bitSet, t.mask/64+1)
	}
	s := &t.shards[at.shard]
	if s.len == 0 || end < s.minExpiry {
		s.minExpiry = end
	}
	var w *slot[V]
	n := findSlot(s, key, at.tag)
	if n >= 0 {
		uncountSlot(t, at.shard, n)
		w = writableSlot(s, n, &t.copies)
		w.copied = t.copies.sharedBelow
	} else {
		n = int(s.len)
		w = addSlot(s, key, at.tag, &t.copies)
		t.filled.set(at.shard, true)
		t.len++
	}
	w.value = *v
	countSlot(t, at.shard, n)
	noteWrite(t, at.shard, n)
	return &w.value
}

// Delete removes the value of key, if there is one.
func Delete[V any](t *Table[V], key []byte) {
	if t.len == 0 {
		return
	}
	at := Locate(t, key)
	if n := findSlot(&t.shards[at.shard], key, at.tag); n >= 0 {
		s := &t.shards[at.shard]
		deleteSlot(t, at.shard, n)
		shrinkShard(s, &t.copies)
		t.filled.set(at.shard, s.len > 0)
	}
}

// DeleteIf removes the values of shard i for which match returns true, and returns how many values
// the shard had before. It calls onRemove with each removed key and value, for reading only and in
// any order. If it removes nothing, it copies no page.
func DeleteIf[V any](t *Table[V], i int, match func(*V) bool, onRemove func(key string, v *V)) int {
	if t.len == 0 {
		return 0
	}
	s := &t.shards[i]
	before := int(s.len)
	for n := range before { // Prefetch the slots: the processor overlaps consecutive reads.
		t.sink += uint32(slotAt(s, n).key) // A value's expiry is usually in the same cache line as the key.
	}
	for n := before - 1; n >= 0; n-- { // Iterate backwards, because removeSlot moves the last slot into the gap.
		if v := readValue(s, n, &t.copies); match(v) {
			onRemove(keyAt(s, n), v)
			deleteSlot(t, i, n)
		}
	}
	if int(s.len) < before {
		shrinkShard(s, &t.copies)
		t.filled.set(i, s.len > 0)
	}
	return before
}

// DeleteExpired is like DeleteIf, for values that expire at the time that end returns. It skips a
// shard until the earliest expiry that it knows of. A caller that moves the expiry of a value to an
// earlier time must therefore call NoteExpiry or ResetExpiry. The table must not be empty.
func DeleteExpired[V any](t *Table[V], i int, now clock.Millis, end func(*V) clock.Millis, onRemove func(key string, v *V)) int {
	before := int(t.shards[i].len)
	if before == 0 || now < t.shards[i].minExpiry {
		return before
	}
	first := clock.MaxInstant
	DeleteIf(t, i, func(v *V) bool {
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
func EditDue[V any](t *Table[V], i int, now clock.Millis, due func(*V) clock.Millis, edit func(*V)) clock.Millis {
	s, next := &t.shards[i], clock.MaxInstant
	if now < s.minExpiry {
		return next
	}
	for n := range int(s.len) {
		at := due(readValue(s, n, &t.copies))
		if at <= now && at != clock.MaxInstant {
			v := &ownSlot(s, n, &t.copies).value
			noteWrite(t, i, n)
			edit(v)
			at = due(v)
		}
		next = min(next, at)
	}
	return next
}

// NextExpiry returns a time before which DeleteExpired deletes no value, or clock.MaxInstant if the
// table is empty.
func NextExpiry[V any](t *Table[V]) clock.Millis {
	next := clock.MaxInstant
	for i := range t.shards {
		if s := &t.shards[i]; s.len > 0 {
			next = min(next, s.minExpiry)
		}
	}
	return next
}

// NextShard returns the first shard in [i, end) that has values, or end if there is none.
func NextShard[V any](t *Table[V], i, end int) int { return t.filled.next(i, end) }

// ResetExpiry makes DeleteExpired visit every shard again. Call it after moving the expiry of many
// values to an earlier time.
func ResetExpiry[V any](t *Table[V]) {
	for i := range t.shards {
		t.shards[i].minExpiry = 0
	}
}

// NoteExpiry tells DeleteExpired when the value at a location expires. Call it after changing the
// value.
func NoteExpiry[V any](t *Table[V], at Location, end clock.Millis) { NoteShardExpiry(t, at.shard, end) }

// NoteShardExpiry is like NoteExpiry, for any value of shard i.
func NoteShardExpiry[V any](t *Table[V], i int, end clock.Millis) {
	s := &t.shards[i]
	s.minExpiry = min(s.minExpiry, end)
}

// EditAll calls f with every value, for writing, in any order.
func EditAll[V any](t *Table[V], f func(*V)) {
	for i := range t.shards {
		if t.shards[i].len > 0 {
			editShard(t, i, f)
		}
	}
}

// EditIf calls f with every value for which match returns true, for writing, in any order. It
// copies no page of a shard that has no such value.
func EditIf[V any](t *Table[V], match func(*V) bool, f func(*V)) {
	for i := range t.shards {
		if !shardContains(t, i, match) {
			continue
		}
		editShard(t, i, func(v *V) {
			if match(v) {
				f(v)
			}
		})
	}
}

// editShard calls f with every value of shard i, for writing.
func editShard[V any](t *Table[V], i int, f func(*V)) {
	s := &t.shards[i]
	for n := range int(s.len) {
		noteWrite(t, i, n)
		f(&ownSlot(s, n, &t.copies).value)
	}
}

// shardContains reports whether f is true for some value of shard i.
func shardContains[V any](t *Table[V], i int, f func(*V) bool) bool {
	s := &t.shards[i]
	for n := range int(s.len) {
		if f(readValue(s, n, &t.copies)) {
			return true
		}
	}
	return false
}

// Freeze returns a read-only view of the table as it is now. Its cost depends on the number of
// shards, which is fixed, and not on the number of values.
func Freeze[V any](t *Table[V]) *Table[V] {
	if t.len == 0 {
		t.copies.spare, t.spare = nil, nil
		return New[V](1, nil, nil)
	}
	openView(&t.copies, t.len)
	shards := append(t.spare, t.shards...)
	t.spare = nil
	return &Table[V]{
		shards: shards, filled: slices.Clone(t.filled), mask: t.mask, shardKey: t.shardKey, seed: t.seed,
		touch: t.touch, len: t.len, origin: t,
		copies: copier[V]{clone: t.copies.clone, deferred: t.copies.deferred},
	}
}

// Release ends a frozen view, which must not be read afterwards. It modifies the table that the
// view was taken from, so it must not run concurrently with any use of that table.
func Release[V any](t *Table[V]) {
	if t.origin != nil {
		closeView(&t.origin.copies)
		clear(t.shards)
		t.origin.spare = t.shards[:0]
	}
	t.origin, t.shards = nil, nil
}

// All yields all keys and values, in an order that may differ between replicas. It is faster than Sorted.
// The caller must not change the values.
func All[V any](t *Table[V]) iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		for i := range t.shards {
			s := &t.shards[i]
			for n := range int(s.len) {
				if !yield(keyAt(s, n), readValue(s, n, &t.copies)) {
					return
				}
			}
		}
	}
}

// Sorted yields all keys and values in an order that depends on the keys alone: by shard, and by
// key within a shard. The caller must not change the values.
func Sorted[V any](t *Table[V]) iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		var order []keyedSlot
		if t.len == 0 {
			return
		}
		for i, end := NextShard(t, 0, len(t.shards)), len(t.shards); i < end; i = NextShard(t, i+1, end) {
			if !yieldShard(t, i, &order, yield) {
				return
			}
		}
	}
}

// SortedShard is like Sorted, for the values of shard i.
func SortedShard[V any](t *Table[V], i int) iter.Seq2[string, *V] {
	return func(yield func(string, *V) bool) {
		if t.len > 0 {
			yieldShard(t, i, new([]keyedSlot), yield)
		}
	}
}

// yieldShard yields the keys and values of shard i, sorted by key, and returns false if yield does. order
// is scratch memory.
func yieldShard[V any](t *Table[V], i int, order *[]keyedSlot, yield func(string, *V) bool) bool {
	s := &t.shards[i]
	*order = (*order)[:0]
	touchShard(s, t.touch)
	for n := range int(s.len) {
		*order = append(*order, keyedSlot{keyAt(s, n), n})
	}
	sortByKey(*order)
	for _, e := range *order {
		if !yield(e.key, readValue(s, e.n, &t.copies)) {
			return false
		}
	}
	return true
}

type keyedSlot struct {
	key string
	n   int
}

// sortByKey sorts slots by key. It is not generic, so that all types of tables share one sort function.
func sortByKey(all []keyedSlot) {
	slices.SortFunc(all, func(a, b keyedSlot) int { return cmp.Compare(a.key, b.key) })
}

// Clear removes all values.
func Clear[V any](t *Table[V]) {
	uncountAll(t)
	for i, end := NextShard(t, 0, len(t.shards)), len(t.shards); i < end; i = NextShard(t, i+1, end) {
		t.shards[i] = shard[V]{}
	}
	clear(t.filled)
	t.len = 0
}
