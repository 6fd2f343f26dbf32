package cow

// An index is a hash table with linear probing that maps tags to the slots of a shard. Its length
// is 0 or a power of two.
//
// Invariant: each slot has exactly one bucket, which lies between the slot's home position (tag mod
// len) and the next empty bucket.
type index []bucket

// A bucket holds a key's tag, which is a hash of the key, in its high 32 bits, and the number of
// the key's slot plus one in its low 32 bits. 0 is an empty bucket.
type bucket uint64

func newBucket(tag uint32, n int) bucket { return bucket(tag)<<32 | bucket(n+1) }

func (p bucket) tag() uint32 { return uint32(p >> 32) }
func (p bucket) slot() int   { return int(uint32(p)) - 1 }

// home returns the bucket at which the search for a tag starts, or 0 if the index has no buckets.
func (x index) home(tag uint32) bucket {
	if len(x) == 0 {
		return 0
	}
	return x[tag&uint32(len(x)-1)]
}

// findTag returns the first bucket with the given tag, or 0 if there is none. The index must have
// buckets.
func (x index) findTag(tag uint32) bucket {
	mask := uint32(len(x) - 1)
	i := tag & mask
	for x[i] != 0 && x[i].tag() != tag {
		i = (i + 1) & mask
	}
	return x[i]
}

// position returns the position of bucket p, searching from the home position of tag. If p is 0,
// that is the first empty bucket.
func (x index) position(tag uint32, p bucket) uint32 {
	mask := uint32(len(x) - 1)
	i := tag & mask
	for x[i] != p {
		i = (i + 1) & mask
	}
	return i
}

func (x index) insert(p bucket) { x[x.position(p.tag(), 0)] = p }

// renumber makes bucket p refer to slot n.
func (x index) renumber(p bucket, n int) { x[x.position(p.tag(), p)] = newBucket(p.tag(), n) }

// remove deletes bucket p, and shifts later buckets back to close the gap in their probe sequences.
func (x index) remove(p bucket) {
	i, mask := x.position(p.tag(), p), uint32(len(x)-1)
	for j := (i + 1) & mask; x[j] != 0; j = (j + 1) & mask {
		if home := x[j].tag() & mask; (j-home)&mask >= (j-i)&mask {
			x[i] = x[j]
			i = j
		}
	}
	x[i] = 0
}

// hasCapacity reports whether the index can hold n slots at a load factor of at most 3/4.
func (x index) hasCapacity(n uint32) bool { return 4*int(n) <= 3*len(x) }

// resized returns a copy of the index with the smallest size that can hold n slots.
func (x index) resized(n uint32) index {
	size := 8
	for 4*int(n) > 3*size {
		size *= 2
	}
	y := make(index, size)
	for _, p := range x {
		if p != 0 {
			y.insert(p)
		}
	}
	return y
}
