package cow

// In a large table, most of the time of a lookup is spent waiting for memory. The processor
// overlaps reads that follow each other closely. So a caller that knows its next keys passes them
// to Expect and then calls Prefetch, which reads a little of each value. Prefetching never changes
// the contents of a table.

const (
	// PrefetchBatch is the maximum number of expected locations that one call of Prefetch reads. It
	// drops any further ones.
	PrefetchBatch = 32
	// PrefetchThreshold is the number of values that fit into the processor's caches. A table that
	// has no more values than that does not prefetch.
	PrefetchThreshold = 512

	cacheLine = 64 // bytes
)

// Expect notes that the value at a location will be needed soon. Call Prefetch after several calls.
func Expect[V any](t *Table[V], at Location) {
	if t.len > PrefetchThreshold {
		t.expected = append(t.expected, at)
	}
}

// ExpectKey is like Expect, for a key whose location is not known.
func ExpectKey[V any](t *Table[V], key []byte) {
	if t.len > PrefetchThreshold {
		t.expected = append(t.expected, Locate(t, key))
	}
}

// Prefetch reads the memory that EditAt and PutAt will need for the expected locations. Each of its
// loops follows one more pointer.
func Prefetch[V any](t *Table[V]) {
	if len(t.expected) == 0 {
		return
	}
	var buckets [PrefetchBatch]bucket
	var pages [PrefetchBatch]*page[V]
	var numbers [PrefetchBatch]uint
	var slots [PrefetchBatch]*slot[V]
	locations, sum := t.expected[:min(len(t.expected), PrefetchBatch)], uint32(0)
	for _, at := range locations {
		s := &t.shards[at.shard]
		sum += s.len + uint32(s.keys.text.Len())
	}
	for i, at := range locations {
		buckets[i] = t.shards[at.shard].index.home(at.tag)
	}
	for i, at := range locations {
		if buckets[i] != 0 && buckets[i].tag() != at.tag {
			buckets[i] = t.shards[at.shard].index.findTag(at.tag)
		}
	}
	for i, at := range locations {
		s, n := &t.shards[at.shard], buckets[i].slot()
		if n < 0 {
			n = int(s.len) // a new key would get this slot
		}
		numbers[i] = uint(n) % pageSlots
		if n < pageSlots*len(s.pages) {
			pages[i] = s.pages[uint(n)/pageSlots]
		}
	}
	for i, p := range pages[:len(locations)] {
		if p != nil {
			slots[i] = &p.slots[numbers[i]]
			sum += slots[i].size + uint32(slots[i].key)
		}
	}
	for _, w := range slots[:len(locations)] {
		if w != nil && t.touch != nil {
			sum += t.touch(&w.value)
		}
	}
	for i, at := range locations {
		text := t.shards[at.shard].keys.text.String()
		if buckets[i] != 0 {
			text = slots[i].key.in(text)
		}
		if end := len(text) - 1; end >= 0 {
			sum += uint32(text[max(0, end-cacheLine)] + text[end])
		}
	}
	t.sink, t.expected = t.sink+sum, t.expected[:0]
}

// touchShard prefetches a shard by reading from each of its cache lines. It must not be inlined,
// because the compiler would then remove the unused reads.
//
//go:noinline
func touchShard[V any](s *shard[V], touch func(*V) uint32) (sum uint32) {
	for i, text := 0, s.keys.text.String(); i < len(text); i += cacheLine {
		sum += uint32(text[i])
	}
	for _, p := range s.pages {
		for i := range p.slots {
			sum += p.slots[i].size
		}
	}
	for n := 0; touch != nil && n < int(s.len); n++ {
		sum += touch(&slotAt(s, n).value)
	}
	return sum
}
