package cow

import "math/bits"

// A bitSet is a set of numbers below 64 times its length.
type bitSet []uint64

// set adds i to the set, or takes it out.
func (s bitSet) set(i int, in bool) {
	if in {
		s[i/64] |= 1 << (i % 64)
	} else {
		s[i/64] &^= 1 << (i % 64)
	}
}

// next returns the first number in the set from i on, or end if there is none before end.
func (s bitSet) next(i, end int) int {
	for ; i < min(end, 64*len(s)); i = i&^63 + 64 {
		if rest := s[i>>6] >> (i & 63); rest != 0 {
			return min(i+bits.TrailingZeros64(rest), end)
		}
	}
	return end
}
