package monitor

import (
	"cmp"
	"slices"
)

// A Count is a key, with an estimate of how often it was seen. The estimate is
// never too small. It is too large by at most the smallest count of a full
// list.
type Count struct {
	Key   string
	Count int64
}

// heavyHitters finds the keys that are seen most, by Space-Saving (Metwally, Agrawal, El Abbadi
// 2005): a new key replaces the one with the smallest count m of a full list, and begins
// at m plus its own count. So no count is too small, and a key that is missing was seen
// at most as often as the smallest count.
//
// The zero value is empty.
type heavyHitters struct {
	n      int
	counts [MaxTopKeys]Count // the first n, in no order
}

// add counts that a key was seen n times.
func (h *heavyHitters) add(key string, n int64) {
	least := 0
	for i := range h.counts[:h.n] {
		c := &h.counts[i]
		if c.Key == key {
			c.Count = saturatingAdd(c.Count, n)
			return
		}
		if c.Count < h.counts[least].Count {
			least = i
		}
	}
	if h.n < MaxTopKeys {
		h.counts[h.n] = Count{key, n}
		h.n++
		return
	}
	h.counts[least] = Count{key, saturatingAdd(h.counts[least].Count, n)}
}

// top returns the counts, largest first, nil if there are none.
func (h *heavyHitters) top() []Count {
	if h.n == 0 {
		return nil
	}
	all := slices.Clone(h.counts[:h.n])
	sortCounts(all)
	return all
}

func sortCounts(all []Count) {
	slices.SortFunc(all, func(a, b Count) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Key, b.Key))
	})
}

// mergeCounts adds up the counts of several lists, each as top returns it.
// Where a full list lacks a key, its smallest count is added for it. So the
// result has the properties of one list: no count is too small, and a key that
// is missing was seen at most as often as the smallest count.
func mergeCounts(lists ...[]Count) []Count {
	sum := make(map[string]int64)
	var unseen int64 // the largest possible count of a key that no list has
	for _, l := range lists {
		var least int64
		if len(l) >= MaxTopKeys {
			least = l[len(l)-1].Count
		}
		unseen += least
		for _, c := range l {
			sum[c.Key] += c.Count - least
		}
	}
	if len(sum) == 0 {
		return nil
	}
	all := make([]Count, 0, len(sum))
	for k, n := range sum {
		all = append(all, Count{k, n + unseen})
	}
	sortCounts(all)
	return all[:min(MaxTopKeys, len(all))]
}
