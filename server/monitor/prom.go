package monitor

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
)

// A Series describes one Prometheus metric that WriteProm writes.
type Series struct {
	Name, Type string
	Labels     []string
	Help       string
}

// AllSeries lists the metrics of the ThrottleKit contract, in the contract's order.
var AllSeries = []Series{
	{"throttlekit_allowed_total", "counter", []string{"policy"},
		"Requests that this node admitted since it started, and requests that edges reported as admitted."},
	{"throttlekit_denied_total", "counter", []string{"policy"},
		"Requests that this node denied since it started, and those that edges reported as denied."},
	{"throttlekit_denied_by_axis_total", "counter", []string{"policy", "axis"},
		"Admissions that this node denied since it started, by the limit that denied them."},
	{"throttlekit_limit", "gauge", []string{"policy"}, "Limit of the policy at the latest decision of this node."},
	{"throttlekit_latency_p50_ms", "gauge", []string{"policy"}, "Median latency of the last 256 decisions of this node, in ms."},
	{"throttlekit_latency_p99_ms", "gauge", []string{"policy"}, "99th percentile latency of the last 256 decisions of this node, in ms."},
	{"throttlekit_guard_inflight", "gauge", []string{"guard"}, "Slots held in the cluster."},
	{"throttlekit_guard_limit", "gauge", []string{"guard"}, "Adaptive limit of the slots of the cluster."},
	{"throttlekit_guard_fenced", "gauge", []string{"guard"}, "1 while the concurrency limit refuses because of a stale epoch, else 0."},
}

// A promPolicy holds the metric values of one policy.
type promPolicy struct {
	name     string
	kind     Kind
	totals   totals
	limit    int64
	hasLimit bool
	latency  Latency
}

// WriteProm writes this node's metrics in the Prometheus text format, version 0.0.4. The output
// contains no keys. Every metric has HELP and TYPE lines, even if it has no samples. Metrics whose
// names end in _total never decrease while the process runs and their policy stays configured.
// Configured policies that have had no requests are written with zeros, unless there are more than
// MaxPolicies configured policies.
func (h *Hub) WriteProm(w io.Writer, configured []ConfiguredPolicy, concurrencyLimits []ConcurrencyLimit) error {
	b := bufio.NewWriter(w)
	p := promWriter{b, h.promPolicies(configured), concurrencyLimits}
	for _, s := range AllSeries {
		fmt.Fprintf(b, "# HELP %s %s\n# TYPE %s %s\n", s.Name, s.Help, s.Name, s.Type)
		p.writeSeries(s.Name)
	}
	return b.Flush()
}

// promPolicies returns the metric values of the configured policies and of OtherPolicies, sorted by
// name.
func (h *Hub) promPolicies(configured []ConfiguredPolicy) []promPolicy {
	recorders := *h.recorders.Load()
	var all []promPolicy
	for _, c := range configured {
		if t := recorders[c.Name]; t != nil {
			all = append(all, t.promPolicy(c.Kind))
		} else if len(configured) <= MaxPolicies {
			all = append(all, promPolicy{name: c.Name, kind: c.Kind})
		}
	}
	if t := recorders[OtherPolicies]; t != nil && !slices.ContainsFunc(all, func(c promPolicy) bool { return c.name == OtherPolicies }) {
		all = append(all, t.promPolicy(Admitter))
	}
	slices.SortFunc(all, func(a, b promPolicy) int { return cmp.Compare(a.name, b.name) })
	return all
}

func (t *policyRecorder) promPolicy(k Kind) promPolicy {
	t.mu.Lock()
	c := promPolicy{name: t.name, kind: k, totals: t.totals, limit: t.limit, hasLimit: t.limitAt != 0}
	samples := t.latency.all()
	t.mu.Unlock()
	c.latency = summarize(samples)
	return c
}

// Totals counts a node's decisions under one policy since the node started.
type Totals struct {
	Policy          string
	Allowed, Denied int64
	ByReason        ReasonCounts
	// Shadowed counts the requests that only shadow mode has allowed.
	Shadowed ReasonCounts
	// Units is the sum of the costs of the allowed requests. It saturates at math.MaxInt64.
	Units int64
}

// Totals returns the totals of every policy that has had requests, sorted by name. A policy's
// totals never decrease while the policy is configured.
func (h *Hub) Totals() (all []Totals) {
	if h == nil {
		return nil
	}
	for _, t := range *h.recorders.Load() {
		t.mu.Lock()
		all = append(all, Totals{
			Policy: t.name, Allowed: t.totals.Allowed, Denied: t.totals.Denied, ByReason: t.totals.ByReason, Units: t.totals.Units,
			Shadowed: t.totals.Shadowed,
		})
		t.mu.Unlock()
	}
	slices.SortFunc(all, func(a, b Totals) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}

type promWriter struct {
	w                 *bufio.Writer
	policies          []promPolicy
	concurrencyLimits []ConcurrencyLimit
}

// writeSeries writes all samples of the metric named series.
func (p *promWriter) writeSeries(series string) {
	for i := range p.policies {
		p.writePolicy(series, &p.policies[i])
	}
	for _, l := range p.concurrencyLimits {
		switch series {
		case "throttlekit_guard_inflight":
			p.writeSample(series, float64(l.Inflight), "guard", l.Name)
		case "throttlekit_guard_limit":
			p.writeSample(series, float64(l.Limit), "guard", l.Name)
		case "throttlekit_guard_fenced":
			p.writeSample(series, 0, "guard", l.Name) // Always 0, because tkcoord's concurrency limits have no epoch.
		}
	}
}

func (p *promWriter) writePolicy(series string, c *promPolicy) {
	switch series {
	case "throttlekit_allowed_total":
		p.writeSample(series, float64(c.totals.Allowed), "policy", c.name)
	case "throttlekit_denied_total":
		p.writeSample(series, float64(c.totals.Denied), "policy", c.name)
	case "throttlekit_denied_by_axis_total":
		if c.kind != Admitter {
			return
		}
		for i, l := range Lanes {
			p.writeSample(series, float64(c.totals.ByLane[i]), "policy", c.name, "axis", l.String())
		}
	case "throttlekit_limit":
		if c.hasLimit {
			p.writeSample(series, float64(c.limit), "policy", c.name)
		}
	case "throttlekit_latency_p50_ms":
		if c.latency.N > 0 {
			p.writeSample(series, float64(c.latency.P50), "policy", c.name)
		}
	case "throttlekit_latency_p99_ms":
		if c.latency.N > 0 {
			p.writeSample(series, float64(c.latency.P99), "policy", c.name)
		}
	}
}

var escapes = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

// writeSample writes one sample line. labels alternates label names and values.
func (p *promWriter) writeSample(series string, v float64, labels ...string) {
	p.w.WriteString(series)
	sep := "{"
	for i := 0; i < len(labels); i += 2 {
		p.w.WriteString(sep + labels[i] + `="` + escapes.Replace(labels[i+1]) + `"`)
		sep = ","
	}
	p.w.WriteString("} " + strconv.FormatFloat(v, 'f', -1, 64) + "\n")
}
