package edge

import (
	"hash/maphash"
	"sync/atomic"
)

// A table maps names to keys. It is a hash table with open addressing, designed for many readers
// and few writers. find needs no lock. The other methods require Edge.tablesMu.
//
// While the table is being rebuilt, a reader of the old slots may miss a new key. The reader then
// repeats the lookup with the lock held, in Edge.addKey.
type table struct {
	seed maphash.Seed
	// slots has a length that is a power of two, and always has an empty slot.
	slots atomic.Pointer[[]atomic.Pointer[Key]]
	// used is the number of slots that hold a key or a tombstone.
	used int
	// live is the number of keys in the table.
	live int
}

// tombstone marks the slot of a removed key. Its name is not UTF-8, so it matches no key in the table.
var tombstone = &Key{name: "\xff"}

const minSlots = 16

func newTable(seed maphash.Seed) *table {
	t := &table{seed: seed}
	s := make([]atomic.Pointer[Key], minSlots)
	t.slots.Store(&s)
	return t
}

// find returns the key of that name, or nil.
func (t *table) find(name string) *Key {
	h := maphash.String(t.seed, name)
	slots := *t.slots.Load()
	mask := uint64(len(slots) - 1)
	for i := h; ; i++ {
		k := slots[i&mask].Load()
		if k == nil || (k.hash == h && k.name == name) {
			return k
		}
	}
}

// add inserts a key that is not in the table.
func (t *table) add(k *Key) {
	k.hash = maphash.String(t.seed, k.name)
	slots := *t.slots.Load()
	if t.used >= len(slots)/2 {
		t.rebuild()
		slots = *t.slots.Load()
	}
	place(slots, k)
	t.used++
	t.live++
}

// remove replaces k with a tombstone, if k is in the table.
func (t *table) remove(k *Key) {
	slots := *t.slots.Load()
	mask := uint64(len(slots) - 1)
	for i := k.hash; ; i++ {
		switch slots[i&mask].Load() {
		case k:
			slots[i&mask].Store(tombstone)
			t.live--
			return
		case nil:
			return
		}
	}
}

// rebuild copies the keys, without the tombstones, into a new array that is at most a quarter full.
func (t *table) rebuild() {
	n := minSlots
	for n < 4*(t.live+1) {
		n *= 2
	}
	fresh := make([]atomic.Pointer[Key], n)
	t.each(func(k *Key) bool {
		place(fresh, k)
		return true
	})
	t.used = t.live
	t.slots.Store(&fresh)
}

// place stores k in the first empty slot of its probe sequence.
func place(slots []atomic.Pointer[Key], k *Key) {
	mask := uint64(len(slots) - 1)
	for i := k.hash; ; i++ {
		if slots[i&mask].Load() == nil {
			slots[i&mask].Store(k)
			return
		}
	}
}

// each calls f for every key until f returns false.
func (t *table) each(f func(*Key) bool) {
	slots := *t.slots.Load()
	for i := range slots {
		if k := slots[i].Load(); k != nil && k != tombstone && !f(k) {
			return
		}
	}
}
