package region

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"slices"
	"sort"
)

// A KeySet is an immutable set of keys, which may also report that it has a key that was never added:
// about one of 260,000 in the largest set. It consists of the sorted CRC-32 checksums of the keys, in big
// endian order. The empty string is the empty set.
type KeySet string

// These constants bound a KeySet.
const (
	MaxKeySetLen   = 1 << 14 // keys
	MaxKeySetBytes = MaxKeySetLen * crc32.Size
)

// KeySetOf returns the set of the given keys, whatever their order is.
func KeySetOf(keys []string) KeySet {
	sums := make([]uint32, len(keys))
	for i, key := range keys {
		sums[i] = crc32.ChecksumIEEE([]byte(key))
	}
	slices.Sort(sums)
	b := make([]byte, 0, len(sums)*crc32.Size)
	for _, sum := range sums {
		b = binary.BigEndian.AppendUint32(b, sum)
	}
	return KeySet(b)
}

// Len returns the number of keys that were added.
func (s KeySet) Len() int { return len(s) / crc32.Size }

// Has reports whether the set may contain key.
func (s KeySet) Has(key []byte) bool {
	if s == "" {
		return false
	}
	want := crc32.ChecksumIEEE(key)
	_, found := sort.Find(s.Len(), func(i int) int {
		return cmp.Compare(want, binary.BigEndian.Uint32([]byte(s[i*crc32.Size:(i+1)*crc32.Size])))
	})
	return found
}
