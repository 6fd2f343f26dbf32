package share

import "sort"

// A part is what somebody has of an amount that is divided by level: at level x it has x, but
// not more than most. It has least anyway, and that is not part of the amount.
type part struct{ least, most int64 }

func (p part) at(level int64) int64 { return max(0, min(level, p.most)-p.least) }

// divide returns the highest level at which all parts together take at most room, and what is
// then left of it. If there is room for the most of each, the level is that of the largest.
func divide(room int64, parts []part) (level, rest int64) {
	top := int64(0)
	for _, p := range parts {
		top = max(top, p.most)
	}
	taken := func(level int64) (sum int64) {
		for _, p := range parts {
			sum += p.at(level)
		}
		return sum
	}
	level = int64(sort.Search(int(top), func(n int) bool { return taken(int64(n)+1) > room }))
	return level, room - taken(level)
}
