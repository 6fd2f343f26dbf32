package tkcoordv1

import (
	"slices"
	"strings"
)

// Name returns the reason as the HTTP API spells it, such as too_many_keys.
func (r IncompleteReason) Name() string {
	return strings.ToLower(strings.TrimPrefix(r.String(), "INCOMPLETE_REASON_"))
}

// MergeIncomplete returns all, the ListKeysResponse.Incomplete of the earlier pages of a list, with that of another page. It may modify
// the elements of both.
func MergeIncomplete(all, page []*Incomplete) []*Incomplete {
	for _, x := range page {
		i := slices.IndexFunc(all, func(y *Incomplete) bool { return y.Reason == x.Reason && y.StartMs == x.StartMs })
		if i < 0 {
			all = append(all, x)
			continue
		}
		x.Keys += all[i].Keys
		all[i] = x
	}
	return all
}
