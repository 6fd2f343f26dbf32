package monitor

import (
	"cmp"
	"slices"
)

// A Count is a key and an estimate of how many times the key was seen. The estimate is never too
// low. It is too high by at most the smallest count in its list, and only if the list is full.
type Count struct {
	Key   string
	Count int64
}

// heavyHitters tracks the most frequent keys with the Space-Saving algorithm (Metwally, Agrawal and
// El Abbadi, 2005). When the list is full, a new key replaces the key with the smallest count m,
// and starts at m plus its own count. No count is therefore too low, and a key that is not in the
// list was seen at most m times.
//
// The zero value is an empty list.
type heavyHitters struct {
	n int
	// counts[:n] is the list, in no particular order.
	counts [MaxTopKeys]Count
}

// add records n occurrences of key.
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

// top returns the counts in descending order, or nil if there are none.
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

// mergeCounts sums several lists that top returned. If a full list lacks a key, the list's smallest
// count is added for that key. The result therefore has the same properties as a single list: no
// count is too low, and a missing key was seen at most as often as the smallest count.
func mergeCounts(lists ...[]Count) []Count {
	sum := make(map[string]int64)
	var unseen int64 // unseen is the largest possible count of a key that is in no list.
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
