package service

import (
	"context"
	"errors"
	"maps"
	"slices"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// checkMaySeeKeys returns an error unless the access rules of Monitor let the caller see the keys of requests.
func (a *Admin) checkMaySeeKeys(ctx context.Context) error {
	if a.monitor == nil {
		return errors.New("the Monitor service is disabled on this node")
	}
	return incoming.FromContext(ctx).KeysRefusal
}

// GetTraffic returns the recent traffic of all nodes that respond within reportTimeout.
func (a *Admin) GetTraffic(ctx context.Context, req *tkcoordv1.GetTrafficRequest) (*tkcoordv1.GetTrafficResponse, error) {
	res := &tkcoordv1.GetTrafficResponse{ClockMs: int64(a.node.ClusterTime())}
	query := &tkcoordv1.TrafficQuery{Policy: req.Query.GetPolicy(), Keys: req.Query.GetKeys()}
	if query.Keys {
		if err := a.checkMaySeeKeys(ctx); err != nil {
			query.Keys, res.KeysWithheldReason = false, status.Convert(err).Message()
		}
	}
	reports, missing := a.peers.fetchAll(ctx, &tkcoordv1.ReportRequest{Traffic: query})
	sum := a.hub.Recent(query.Policy, query.Keys)
	for _, r := range reports {
		sum.Add(trafficFromWire(r.Traffic))
		if r.KeysWithheld {
			res.KeysWithheldReason = "the nodes do not reveal keys to each other without certificates, tokens or a common Monitor secret"
		}
	}
	sum.TopRequested, sum.TopDenied, sum.TopShadowed = sum.TopRequested.Top(), sum.TopDenied.Top(), sum.TopShadowed.Top()
	res.Traffic = wireTraffic(sum)
	if res.KeysWithheldReason != "" { // The keys of some nodes alone would mislead: only the leader counts the leased keys.
		res.Traffic.TopRequested, res.Traffic.TopDenied, res.Traffic.TopShadowed = nil, nil, nil
	}
	for _, m := range missing {
		res.MissingNodes = append(res.MissingNodes, m.Node)
	}
	if query.Policy == "" {
		a.addWorstOvershoot(res)
		res.Refusals = a.refusals.mergeWith(reports)
	}
	return res, nil
}

func (a *Admin) addWorstOvershoot(res *tkcoordv1.GetTrafficResponse) {
	var all []fsm.PolicyStatus
	a.node.Replica().Query(func(m *fsm.Machine) { _, all = m.Policies() })
	for i := range all {
		if over := int64(all[i].Counters.WorstOvershoot); over > res.WorstOvershoot {
			res.WorstOvershoot, res.WorstOvershootPolicy = over, all[i].Name
		}
	}
}

func wireTraffic(r *monitor.Recent) *tkcoordv1.RecentTraffic {
	out := &tkcoordv1.RecentTraffic{
		TopRequested: wireRanking(r.TopRequested), TopDenied: wireRanking(r.TopDenied), TopShadowed: wireRanking(r.TopShadowed),
		Partial: r.Partial,
	}
	for _, start := range slices.Sorted(maps.Keys(r.ByInterval)) {
		out.Intervals = append(out.Intervals, &tkcoordv1.TrafficInterval{StartMs: start, Counts: wireTrafficCounts(r.ByInterval[start])})
	}
	for _, name := range slices.Sorted(maps.Keys(r.ByPolicy)) {
		out.Policies = append(out.Policies, &tkcoordv1.PolicyTraffic{Policy: name, Counts: wireTrafficCounts(r.ByPolicy[name])})
	}
	return out
}

func wireTrafficCounts(c monitor.Counts) *tkcoordv1.TrafficCounts {
	return &tkcoordv1.TrafficCounts{Admitted: c.Admitted, RefusedByReason: c.Refused[:], Shadowed: c.Shadowed}
}

// trafficFromWire converts the traffic of another node. It truncates lists that exceed the bounds of a node.
func trafficFromWire(in *tkcoordv1.RecentTraffic) *monitor.Recent {
	r := &monitor.Recent{
		ByInterval: map[int64]monitor.Counts{}, ByPolicy: map[string]monitor.Counts{}, Partial: in.GetPartial(),
		TopRequested: rankingFromWire(in.GetTopRequested()), TopDenied: rankingFromWire(in.GetTopDenied()),
		TopShadowed: rankingFromWire(in.GetTopShadowed()),
	}
	for _, x := range head(in.GetIntervals(), 2*monitor.Intervals) {
		r.ByInterval[x.StartMs] = trafficCountsFromWire(x.Counts)
	}
	for _, p := range head(in.GetPolicies(), monitor.MaxTimelines) {
		r.ByPolicy[p.Policy] = trafficCountsFromWire(p.Counts)
	}
	return r
}

func trafficCountsFromWire(in *tkcoordv1.TrafficCounts) monitor.Counts {
	c := monitor.Counts{Admitted: in.GetAdmitted(), Shadowed: in.GetShadowed()}
	copy(c.Refused[:], in.GetRefusedByReason())
	return c
}
