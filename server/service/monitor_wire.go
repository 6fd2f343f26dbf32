package service

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// maxSnapshotBytes bounds the response of GetSnapshot. By default, gRPC clients accept messages of
// up to 4 MiB.
const maxSnapshotBytes = 3 << 20

// wireSnapshot converts a snapshot to its message. If the message would exceed maxSnapshotBytes,
// wireSnapshot omits the least busy policies and their concurrency limits, and adds a warning with
// the number of omitted policies. It returns an error if the message is too large even without any
// policy.
func wireSnapshot(s *monitor.Snapshot) (*throttlekitv1.Snapshot, error) {
	warnings := s.Meta.Warnings
	for {
		out, err := wireFullSnapshot(s)
		if err != nil {
			return nil, err
		}
		n := len(s.Policies)
		size := proto.Size(out)
		if size <= maxSnapshotBytes {
			return out, nil
		}
		if n == 0 {
			return nil, fmt.Errorf("got %d bytes without any policy, want at most %d", size, maxSnapshotBytes)
		}
		s.KeepBusiest(min(n*9/10, int(float64(n)*maxSnapshotBytes/float64(size))))
		s.Meta.Warnings = append(slices.Clip(warnings),
			fmt.Sprintf("%d policies are left out, the least busy first, for the answer to fit into a message", s.Meta.OmittedPolicies))
	}
}

func wireFullSnapshot(s *monitor.Snapshot) (*throttlekitv1.Snapshot, error) {
	raw, err := json.Marshal(s)
	if err != nil {
		return nil, fmt.Errorf("write raw_json: %w", err)
	}
	out := &throttlekitv1.Snapshot{
		Meta: &throttlekitv1.MonitorMeta{
			GeneratedAt: s.Meta.GeneratedAt, WindowMs: s.Meta.WindowMs, Mode: s.Meta.Mode, LensVersion: s.Meta.LensVersion,
			NodeId: s.Meta.NodeID,
		},
		RawJson: string(raw),
	}
	for i := range s.Policies {
		out.Policies = append(out.Policies, wirePolicyView(&s.Policies[i]))
	}
	for _, l := range s.ConcurrencyLimits {
		out.Guards = append(out.Guards, &throttlekitv1.GuardSummary{
			Name:     l.Name,
			Limit:    truncateToInt(float64(l.Limit)),
			Inflight: l.Inflight,
		})
	}
	for _, d := range s.RecentDenials {
		out.RecentDenials = append(out.RecentDenials, &throttlekitv1.DenialEvent{
			At: d.At, Policy: d.Policy, Key: d.Key, Axis: d.Lane,
			Limit: d.Decision.Limit, Remaining: d.Decision.Remaining, RetryAfterMs: d.Decision.RetryAfterMs,
			Reason: throttlekitv1.Reason(throttlekitv1.Reason_value["REASON_"+d.Reason]),
		})
	}
	return out, nil
}

// truncateToInt rounds f towards zero. It returns 0 if f is NaN or outside the range of int64.
func truncateToInt(f float64) int64 {
	if math.IsNaN(f) || math.Abs(f) >= 1<<63 {
		return 0
	}
	return int64(f)
}

func wirePolicyView(p *monitor.PolicyView) *throttlekitv1.PolicySummary {
	out := &throttlekitv1.PolicySummary{
		Name: p.Name, Kind: p.Kind, Strategy: p.Strategy, Allowed: p.Analytics.Allowed, Denied: p.Analytics.Denied,
		Latency:   &throttlekitv1.LatencySummary{},
		TopDenied: wireKeyCounts(p.Analytics.TopDenied), TopRequested: wireKeyCounts(p.Analytics.TopRequested),
		RefusedByReason: wireReasonCounts(p.Analytics.RefusedByReason), ShadowedByReason: wireReasonCounts(p.Analytics.ShadowedByReason),
		TopShadowed: wireKeyCounts(p.Analytics.TopShadowed),
	}
	if p.Limit != nil {
		out.Limit = *p.Limit
	}
	if l := p.Latency; l != nil {
		out.Latency = &throttlekitv1.LatencySummary{
			AvgMs: float64(l.Avg), P50Ms: float64(l.P50), P99Ms: float64(l.P99), MaxMs: float64(l.Max), N: int64(l.N),
		}
	}
	return out
}

func wireReasonCounts(byName map[string]int64) (out []*throttlekitv1.ReasonCount) {
	for reason := range strategy.Reason(strategy.NumReasons) {
		if n := byName[reason.String()]; n > 0 {
			out = append(out, &throttlekitv1.ReasonCount{Reason: throttlekitv1.Reason(reason), Count: n})
		}
	}
	return out
}

func wireKeyCounts(counts []monitor.KeyCount) []*throttlekitv1.KeyCount {
	var out []*throttlekitv1.KeyCount
	for _, k := range counts {
		out = append(out, &throttlekitv1.KeyCount{Key: k.Key, Count: k.Count})
	}
	return out
}

// wireReport converts this node's monitoring report to the message that is sent to other nodes.
func wireReport(r *monitor.Report) *tkcoordv1.ReportResponse {
	out := &tkcoordv1.ReportResponse{NodeId: r.Node, ClockMs: r.At}
	for i := range r.Policies {
		p := &r.Policies[i]
		o := &tkcoordv1.ObservedPolicy{
			Name: p.Name, Admitter: p.Kind == monitor.Admitter, Strategy: p.Strategy, WindowStartMs: p.Window, Allowed: p.Allowed,
			Denied: p.Denied, RefusedByReason: p.ByReason[:],
			TopRequested: wireRanking(p.TopRequested), TopDenied: wireRanking(p.TopDenied),
			Limit: p.Limit, LimitAtMs: p.LimitAt, LatenciesMs: p.Latency,
		}
		if p.Shadowed != (monitor.ReasonCounts{}) {
			o.ShadowedByReason, o.TopShadowed = p.Shadowed[:], wireRanking(p.TopShadowed)
		}
		if o.Admitter {
			o.DeniedByLane = p.ByLane[:]
			for _, counts := range p.TopByLane {
				o.TopDeniedByLane = append(o.TopDeniedByLane, wireRanking(counts))
			}
		}
		out.Policies = append(out.Policies, o)
	}
	for _, d := range r.Denials {
		out.Denials = append(out.Denials, wireDenial(d))
	}
	return out
}

func wireDenial(d monitor.Denial) *tkcoordv1.ObservedDenial {
	return &tkcoordv1.ObservedDenial{
		AtMs: d.At, Policy: d.Policy, Key: d.Key, Lane: d.Lane.String(),
		Decision: wire.DecisionToProto(&d.Decision),
	}
}

// reportFromWire converts the monitoring report of another node. It truncates lists that exceed the
// bounds of a monitor.Report.
func reportFromWire(node string, in *tkcoordv1.ReportResponse) monitor.Report {
	out := monitor.Report{Node: node, At: in.ClockMs}
	for _, p := range head(in.Policies, monitor.MaxPolicies+1) {
		o := monitor.PolicyReport{
			Name: p.GetName(), Strategy: p.GetStrategy(), Window: p.GetWindowStartMs(), Allowed: p.GetAllowed(), Denied: p.GetDenied(),
			TopRequested: rankingFromWire(p.GetTopRequested()), TopDenied: rankingFromWire(p.GetTopDenied()),
			TopShadowed: rankingFromWire(p.GetTopShadowed()),
			Limit:       p.GetLimit(), LimitAt: p.GetLimitAtMs(), Latency: head(p.GetLatenciesMs(), monitor.MaxLatencySamples),
		}
		if p.GetAdmitter() {
			o.Kind = monitor.Admitter
		}
		copy(o.ByLane[:], p.GetDeniedByLane())
		copy(o.ByReason[:], p.GetRefusedByReason())
		copy(o.Shadowed[:], p.GetShadowedByReason())
		for i, l := range head(p.GetTopDeniedByLane(), len(o.TopByLane)) {
			o.TopByLane[i] = rankingFromWire(l)
		}
		out.Policies = append(out.Policies, o)
	}
	for _, d := range head(in.Denials, monitor.MaxRecentDenials) {
		out.Denials = append(out.Denials, denialFromWire(node, d))
	}
	return out
}

// head returns at most the first n elements of all.
func head[T any](all []T, n int) []T { return all[:min(n, len(all))] }

func wireRanking(r monitor.Ranking) *tkcoordv1.KeyRanking {
	out := &tkcoordv1.KeyRanking{Unlisted: r.Unlisted}
	for _, c := range r.Keys {
		out.Keys = append(out.Keys, &tkcoordv1.RankedKey{Key: c.Key, Count: c.Count, Error: c.Error})
	}
	return out
}

func rankingFromWire(in *tkcoordv1.KeyRanking) monitor.Ranking {
	var counts []monitor.Count
	for _, c := range in.GetKeys() {
		counts = append(counts, monitor.Count{Key: c.GetKey(), Count: c.GetCount(), Error: c.GetError()})
	}
	return monitor.NewRanking(counts, in.GetUnlisted())
}

func denialFromWire(node string, d *tkcoordv1.ObservedDenial) monitor.Denial {
	return monitor.Denial{
		At: d.GetAtMs(), Policy: d.GetPolicy(), Key: d.GetKey(), Lane: monitor.LaneOf(d.GetLane()), Node: node,
		Decision: wire.DecisionFromProto(d.GetDecision()),
	}
}
