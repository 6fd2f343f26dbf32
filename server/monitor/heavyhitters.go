package monitor

import (
	"hash/maphash"
	"slices"
)

// maxCounters is how many keys a heavyHitters counts at a time. They take 18 KiB without the keys' bytes.
const maxCounters = 512

// heavyHitters tracks the most frequent keys with the Space-Saving algorithm (Metwally, Agrawal and
// El Abbadi, 2005). It evicts half of its counters at a time, as the frequent items sketch of Apache
// DataSketches does, so it needs no heap and an update takes constant amortized time. Counts are exact for up
// to maxCounters keys. Otherwise they are too high by at most 2/maxCounters of all occurrences.
//
// The zero value is empty.
type heavyHitters struct {
	// counts is in no particular order.
	counts []Count
	// index is a hash table with linear probing. An element is 0, or a position in counts plus 1. Unlike a
	// map, it hashes a new key only once.
	index *[2 * maxCounters]uint16
	// evicted is the largest count that was evicted. No key outside of counts was seen more often.
	evicted int64
}

// indexSeed keeps clients from choosing keys that collide. No count depends on it.
var indexSeed = maphash.MakeSeed()

// add records n occurrences of key.
func (h *heavyHitters) add(key string, n int64) {
	if h.index == nil {
		h.index = new([2 * maxCounters]uint16)
	}
	slot := h.findSlot(key)
	if *slot == 0 && len(h.counts) == maxCounters {
		h.evictLowerHalf()
		slot = h.findSlot(key)
	}
	if *slot == 0 {
		h.counts = append(h.counts, Count{Key: key, Count: h.evicted, Error: h.evicted})
		*slot = uint16(len(h.counts))
	}
	c := &h.counts[*slot-1]
	c.Count = saturatingAdd(c.Count, n)
}

// findSlot returns the element of h.index that refers to key, or the empty element where key belongs.
func (h *heavyHitters) findSlot(key string) *uint16 {
	for i := maphash.String(indexSeed, key); ; i++ {
		if slot := &h.index[i%uint64(len(h.index))]; *slot == 0 || h.counts[*slot-1].Key == key {
			return slot
		}
	}
}

// evictLowerHalf removes the keys whose counts do not exceed the median. All counters must be in use.
func (h *heavyHitters) evictLowerHalf() {
	var sorted [maxCounters]int64
	for i := range sorted {
		sorted[i] = h.counts[i].Count
	}
	slices.Sort(sorted[:])
	h.evicted = sorted[maxCounters/2]
	h.counts = slices.DeleteFunc(h.counts, func(c Count) bool { return c.Count <= h.evicted })
	clear(h.index[:])
	for i := range h.counts {
		*h.findSlot(h.counts[i].Key) = uint16(i + 1)
	}
}

// ranking returns the most frequent keys. The result shares no memory with h.
func (h *heavyHitters) ranking() Ranking { return NewRanking(h.counts, h.evicted) }
