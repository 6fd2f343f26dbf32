package monitor

import (
	"cmp"
	"slices"
)

// A Report is the data that one node has recorded. It holds raw samples and lists instead of
// summaries, so that the reports of several nodes can be merged.
type Report struct {
	Node string
	// At is when the report was made, in Unix ms on the node's estimate of the cluster clock.
	At int64
	// Policies is sorted by name.
	Policies []PolicyReport
	// Denials has at most MaxRecentDenials elements, oldest first.
	Denials []Denial
}

// A PolicyReport is the part of a Report for one policy.
type PolicyReport struct {
	Name     string
	Kind     Kind
	Strategy string
	// Window is the start of the window that the counts cover, in Unix ms.
	Window          int64
	Allowed, Denied int64
	// ByLane counts the denials of each lane, in the order of Lanes.
	ByLane   [lanes]int64
	ByReason ReasonCounts

	TopRequested, TopDenied Ranking
	TopByLane               [lanes]Ranking
	// Shadowed counts the requests that only shadow mode has allowed, and TopShadowed has their most frequent keys.
	Shadowed    ReasonCounts
	TopShadowed Ranking
	// Limit is the policy's limit at the latest decision.
	Limit int64
	// LimitAt is the time of the latest decision in Unix ms, or 0 if there was none.
	LimitAt int64
	// Latency holds at most MaxLatencySamples samples per node, in ms and in no particular order.
	Latency []float64
}

// Report returns the data that the Hub has recorded. node is the name of this node.
func (h *Hub) Report(node string) Report {
	if h == nil {
		return Report{Node: node}
	}
	r := Report{Node: node, At: h.cfg.Now(), Denials: h.denials.all()}
	for _, t := range *h.recorders.Load() {
		r.Policies = append(r.Policies, t.report())
	}
	slices.SortFunc(r.Policies, func(a, b PolicyReport) int { return cmp.Compare(a.Name, b.Name) })
	return r
}

// Merge combines the reports of several nodes. It sums the counts of the latest window and omits
// counts of earlier windows. For each policy, the result has the limit of the latest decision and
// the latency samples of all reports. It keeps the most recent denials of all reports together.
func Merge(reports ...Report) Report {
	var out Report
	var window int64
	for _, r := range reports {
		window = max(window, windowOf(r.At))
		out.At = max(out.At, r.At)
		for _, p := range r.Policies {
			window = max(window, p.Window)
		}
	}
	parts := make(map[string][]PolicyReport)
	for _, r := range reports {
		for _, p := range r.Policies {
			p.advanceWindow(window)
			parts[p.Name] = append(parts[p.Name], p)
		}
		for _, d := range r.Denials {
			d.Node = cmp.Or(d.Node, r.Node)
			out.Denials = append(out.Denials, d)
		}
	}
	for _, p := range parts {
		out.Policies = append(out.Policies, mergePolicyReports(p))
	}
	slices.SortFunc(out.Policies, func(a, b PolicyReport) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortStableFunc(out.Denials, func(a, b Denial) int { return cmp.Compare(a.At, b.At) })
	out.Denials = out.Denials[max(0, len(out.Denials)-MaxRecentDenials):]
	return out
}

// advanceWindow clears the counts if they belong to a window that started before window.
func (o *PolicyReport) advanceWindow(window int64) {
	if o.Window >= window {
		return
	}
	*o = PolicyReport{
		Name: o.Name, Kind: o.Kind, Strategy: o.Strategy, Window: window, Limit: o.Limit, LimitAt: o.LimitAt, Latency: o.Latency,
	}
}

func mergePolicyReports(parts []PolicyReport) PolicyReport {
	out := PolicyReport{Name: parts[0].Name}
	for _, p := range parts {
		out.Window = max(out.Window, p.Window)
		out.Allowed += p.Allowed
		out.Denied += p.Denied
		out.ByReason.add(&p.ByReason)
		out.Shadowed.add(&p.Shadowed)
		out.TopShadowed.add(p.TopShadowed)
		for i := range p.ByLane {
			out.ByLane[i] += p.ByLane[i]
			out.TopByLane[i].add(p.TopByLane[i])
		}
		out.TopRequested.add(p.TopRequested)
		out.TopDenied.add(p.TopDenied)
		out.Latency = append(out.Latency, p.Latency...)
		if p.LimitAt >= out.LimitAt {
			out.Limit, out.LimitAt, out.Kind, out.Strategy = p.Limit, p.LimitAt, p.Kind, p.Strategy
		}
	}
	return out
}
