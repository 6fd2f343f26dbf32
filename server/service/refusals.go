package service

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// maxRefusalsShown bounds the refusals in the report of one node, and those of the whole cluster.
const maxRefusalsShown = 20

// A refusalLister is guard.Guard.RefusalsOfApplications. It may be nil.
type refusalLister func() []*tkcoordv1.Refusal

// listRecent returns the most important refusals of this node.
func (list refusalLister) listRecent() []*tkcoordv1.Refusal {
	if list == nil {
		return nil
	}
	return selectImportant(list())
}

// selectImportant sorts refusals and returns the first ones. Those of known callers come first, so that a stranger cannot hide them,
// and then the most frequent.
func selectImportant(all []*tkcoordv1.Refusal) []*tkcoordv1.Refusal {
	rank := func(r *tkcoordv1.Refusal) int {
		if r.Name == "" {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(all, func(a, b *tkcoordv1.Refusal) int { return cmp.Or(rank(a)-rank(b), cmp.Compare(b.Calls, a.Calls)) })
	return head(all, maxRefusalsShown)
}

// mergeWith returns the recent refusals of this node and of the nodes that have sent the reports, most important first. Equal entries
// of several nodes become one, which has the address of the latest call.
func (list refusalLister) mergeWith(reports []*tkcoordv1.ReportResponse) (merged []*tkcoordv1.Refusal) {
	all := list.listRecent()
	for _, report := range reports {
		all = append(all, head(report.Refusals, maxRefusalsShown)...)
	}
	slices.SortStableFunc(all, func(a, b *tkcoordv1.Refusal) int { return cmp.Compare(b.LastMs, a.LastMs) })
	for _, r := range all {
		i := slices.IndexFunc(merged, func(m *tkcoordv1.Refusal) bool {
			return m.Name == r.Name && m.Method == r.Method && m.Reason == r.Reason
		})
		if i < 0 {
			merged = append(merged, r)
		} else {
			merged[i].Calls += r.Calls
		}
	}
	return selectImportant(merged)
}

// convertRefusals converts refusals for a monitor.Snapshot.
func convertRefusals(all []*tkcoordv1.Refusal) (calls []monitor.FailingCall) {
	for _, r := range all {
		calls = append(calls, monitor.FailingCall{
			Caller: r.Name, Address: r.Address, Method: r.Method, Cause: r.Cause, Error: r.Reason, Calls: r.Calls, LastAt: r.LastMs,
		})
	}
	return calls
}
