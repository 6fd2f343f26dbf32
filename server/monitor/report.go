package monitor

import (
	"cmp"
	"slices"
)

// A Report is what one node has recorded. It holds samples and lists instead of
// summaries, so that reports of several nodes can be merged.
type Report struct {
	Node     string
	At       int64          // cluster clock of the node, Unix ms
	Policies []PolicyReport // by name
	Denials  []Denial       // at most Recent, oldest first
}

// PolicyReport is what was recorded for one policy.
type PolicyReport struct {
	Name            string
	Kind            Kind
	Strategy        string
	Window          int64 // start of the counted window, Unix ms
	Allowed, Denied int64
	ByLane          [lanes]int64 // denials by lane, in the order of Lanes
	// Lists of at most Top counts, the largest first. If a list is full, other
	// keys may have been seen as often as its last one.
	TopRequested, TopDenied []Count
	TopByLane               [lanes][]Count
	Limit                   int64     // of the newest decision
	LimitAt                 int64     // when that was, Unix ms; 0 is never
	Latency                 []float64 // ms, at most Samples of each node, in no order
}

// Report returns what the Hub has recorded. node is the name of this node.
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

// Merge puts reports together. It adds up the counts of the newest window, and leaves out
// those of earlier ones. The limit is that of the newest decision. Latencies are the
// samples of all reports, and denials the newest of all.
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

// advanceWindow clears the counts if they are of an earlier window than this one.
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
	var requested, denied [][]Count
	var byLane [lanes][][]Count
	for _, p := range parts {
		out.Window = max(out.Window, p.Window)
		out.Allowed += p.Allowed
		out.Denied += p.Denied
		for i := range p.ByLane {
			out.ByLane[i] += p.ByLane[i]
			byLane[i] = append(byLane[i], p.TopByLane[i])
		}
		requested, denied = append(requested, p.TopRequested), append(denied, p.TopDenied)
		out.Latency = append(out.Latency, p.Latency...)
		if p.LimitAt >= out.LimitAt {
			out.Limit, out.LimitAt, out.Kind, out.Strategy = p.Limit, p.LimitAt, p.Kind, p.Strategy
		}
	}
	out.TopRequested, out.TopDenied = mergeCounts(requested...), mergeCounts(denied...)
	for i := range byLane {
		out.TopByLane[i] = mergeCounts(byLane[i]...)
	}
	return out
}
