package monitor

import (
	"cmp"
	"slices"
	"strings"
)

// MaxRankedKeys is how many keys of a Ranking a node reports. It exceeds MaxTopKeys, because the busiest
// keys of a cluster need not be the busiest ones of any node.
const MaxRankedKeys = 64

// A Count says that a key was seen between Count − Error and Count times.
type Count struct {
	Key          string
	Count, Error int64
}

// A Ranking has the most frequent keys of some requests. The zero value stands for no requests.
type Ranking struct {
	// Keys is sorted by Count, highest first.
	Keys []Count
	// Unlisted is the most times that any other key can have been seen.
	Unlisted int64
}

// NewRanking returns a Ranking with copies of the MaxRankedKeys highest counts. unlisted is the most times that
// a key outside of counts can have been seen.
func NewRanking(counts []Count, unlisted int64) Ranking {
	r := Ranking{slices.Clone(counts), unlisted}
	slices.SortFunc(r.Keys, compareCounts)
	if len(r.Keys) > MaxRankedKeys {
		return Ranking{slices.Clone(r.Keys[:MaxRankedKeys]), max(unlisted, r.Keys[MaxRankedKeys].Count)}
	}
	return r
}

func compareCounts(a, b Count) int {
	if order := cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Error, b.Error)); order != 0 {
		return order
	}
	return strings.Compare(a.Key, b.Key)
}

// add adds the keys of other requests to r. If one side lacks a key, that side's Unlisted is added to both the
// key's count and its error.
func (r *Ranking) add(other Ranking) {
	unmatched := make(map[string]Count, len(other.Keys))
	for _, c := range other.Keys {
		unmatched[c.Key] = c
	}
	var sums []Count
	for _, c := range r.Keys {
		match, ok := unmatched[c.Key]
		if !ok {
			match = Count{Count: other.Unlisted, Error: other.Unlisted}
		}
		delete(unmatched, c.Key)
		sums = append(sums, Count{c.Key, saturatingAdd(c.Count, match.Count), saturatingAdd(c.Error, match.Error)})
	}
	for _, c := range unmatched {
		sums = append(sums, Count{c.Key, saturatingAdd(c.Count, r.Unlisted), saturatingAdd(c.Error, r.Unlisted)})
	}
	slices.SortFunc(sums, compareCounts)
	*r = Ranking{sums, saturatingAdd(r.Unlisted, other.Unlisted)}
}

// Top returns the part of r that users see: the MaxTopKeys keys with the most certain occurrences, without those
// whose error is half of their count or more.
func (r Ranking) Top() Ranking {
	byCertain := slices.Clone(r.Keys)
	slices.SortStableFunc(byCertain, func(a, b Count) int { return cmp.Compare(b.Count-b.Error, a.Count-a.Error) })
	top := Ranking{Unlisted: r.Unlisted}
	for _, c := range byCertain {
		if len(top.Keys) < MaxTopKeys && c.Error < c.Count-c.Error {
			top.Keys = append(top.Keys, c)
		} else {
			top.Unlisted = max(top.Unlisted, c.Count)
		}
	}
	slices.SortFunc(top.Keys, compareCounts)
	return top
}
