package cow

// An index finds the slots of a shard by their tags. It has a power of two of places, or none.
//
// Invariant: each slot is in it exactly once, on the way from its home, tag mod len, to the next
// empty place.
type index []bucket

// A bucket has the tag of a key, which is a hash of it, and one more than the number of its slot. 0 is an
// empty place.
type bucket uint64

func newBucket(tag uint32, n int) bucket { return bucket(tag)<<32 | bucket(n+1) }

func (p bucket) tag() uint32 { return uint32(p >> 32) }
func (p bucket) slot() int   { return int(uint32(p)) - 1 }

// home returns the place where a search for a tag begins, 0 if there is none.
func (x index) home(tag uint32) bucket {
	if len(x) == 0 {
		return 0
	}
	return x[tag&uint32(len(x)-1)]
}

// findTag returns the first place with a tag, 0 if there is none. The index must have places.
func (x index) findTag(tag uint32) bucket {
	mask := uint32(len(x) - 1)
	i := tag & mask
	for x[i] != 0 && x[i].tag() != tag {
		i = (i + 1) & mask
	}
	return x[i]
}

// position returns the position of p, which may be 0, on the way from the home of a tag.
func (x index) position(tag uint32, p bucket) uint32 {
	mask := uint32(len(x) - 1)
	i := tag & mask
	for x[i] != p {
		i = (i + 1) & mask
	}
	return i
}

func (x index) insert(p bucket) { x[x.position(p.tag(), 0)] = p }

// renumber gives the slot of p another number.
func (x index) renumber(p bucket, n int) { x[x.position(p.tag(), p)] = newBucket(p.tag(), n) }

// remove takes p out, and moves up those behind it that were pushed there.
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

// hasCapacity reports whether the index is large enough for n slots.
func (x index) hasCapacity(n uint32) bool { return 4*int(n) <= 3*len(x) }

// resized returns the smallest copy that holds n slots.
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
