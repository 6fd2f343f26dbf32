package share

import "sort"

// A claim is one participant in water-filling. At level x it receives x, up to want. It already has
// base, which is not taken from the capacity being divided.
type claim struct{ base, want int64 }

// at returns how much of the divided capacity the claim takes at the given level.
func (p claim) at(level int64) int64 { return max(0, min(level, p.want)-p.base) }

// waterFill returns the highest level at which the claims together take at most capacity, and the
// capacity left at that level. If every claim can be met in full, the level is the largest want.
func waterFill(capacity int64, claims []claim) (level, rest int64) {
	top := int64(0)
	for _, p := range claims {
		top = max(top, p.want)
	}
	taken := func(level int64) (sum int64) {
		for _, p := range claims {
			sum += p.at(level)
		}
		return sum
	}
	level = int64(sort.Search(int(top), func(n int) bool { return taken(int64(n)+1) > capacity }))
	return level, capacity - taken(level)
}
