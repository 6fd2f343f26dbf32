package cow

import "math/bits"

// A bitSet is a set of integers in [0, 64*len).
type bitSet []uint64

// set adds i to the set if in is true, and removes it otherwise.
func (s bitSet) set(i int, in bool) {
	if in {
		s[i/64] |= 1 << (i % 64)
	} else {
		s[i/64] &^= 1 << (i % 64)
	}
}

// next returns the smallest member of the set in [i, end), or end if there is none.
func (s bitSet) next(i, end int) int {
	for ; i < min(end, 64*len(s)); i = i&^63 + 64 {
		if rest := s[i>>6] >> (i & 63); rest != 0 {
			return min(i+bits.TrailingZeros64(rest), end)
		}
	}
	return end
}
