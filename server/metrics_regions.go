package server

import (
	"context"
	"slices"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// watchRegions registers the metrics that a parent cluster has for its regions.
func watchRegions(meter metric.Meter, n *transport.Node, services *service.Services) error {
	r := registrar{meter: meter}
	silence := r.gauge("tkcoord.region.silence", "ms", "Time since the region's last exchange, by region. Absent for removed regions.")
	exchanges := r.counter("tkcoord.region.exchanges", "", "Exchanges that the region has made, by region.")
	refused := r.counter("tkcoord.region.refused", "", "Lease requests of the region that were granted less than they needed, by region.")
	delegated := r.gauge("tkcoord.region.delegated_keys", "", "Keys of which the region is the home, by region.")
	requests := r.gauge("tkcoord.region.recent_requests", "",
		"The region's tkcoord.parent.requests of about the last minute, by region. Only the leader reports it, "+
			"and it is 0 for a silent region.")
	applicants := r.gauge("tkcoord.region.applicants", "",
		"Clusters that have asked to join this cluster as regions and have not been added.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		isLeading := n.IsLeading()
		n.Replica().Query(func(m *fsm.Machine) {
			o.ObserveInt64(applicants, int64(len(m.Applicants())))
			for _, x := range m.Regions() {
				by := metric.WithAttributes(attribute.String("region", x.Name))
				if x.LastSeen != 0 && !x.Removed {
					o.ObserveInt64(silence, int64(max(m.Now(), n.ClusterTime())-x.LastSeen), by)
				}
				o.ObserveInt64(exchanges, int64(x.Exchanges), by)
				o.ObserveInt64(refused, int64(x.Refused), by)
				o.ObserveInt64(delegated, int64(m.DelegatedKeys(x.Name)), by)
				if isLeading {
					recent := services.RecentRequestsOf(x.Name)
					observeLocality(o, requests, recent.GetLocal(), recent.GetTotal(), attribute.String("region", x.Name))
				}
			}
		})
		return nil
	}, r.all...)
	return err
}

// observeLocality observes the requests that a region has decided itself, and the rest of the total.
func observeLocality(o metric.Observer, requests metric.Int64Observable, local, total int64, by ...attribute.KeyValue) {
	o.ObserveInt64(requests, local, metric.WithAttributes(append(by, attribute.Bool("local", true))...))
	o.ObserveInt64(requests, total-local, metric.WithAttributes(append(by, attribute.Bool("local", false))...))
}

// watchParent registers the metrics that a region has for the link to its parent. agent is nil if
// the node was started without --parent.
func watchParent(meter metric.Meter, n *transport.Node, agent *federation.Agent, services *service.Services) error {
	r := registrar{meter: meter}
	unreachable := r.gauge("tkcoord.parent.unreachable", "",
		"1 while this region's parent is unreachable, has never responded, or has removed the region.")
	draining := r.gauge("tkcoord.parent.draining", "", "1 while an operator is draining this region.")
	age := r.gauge("tkcoord.parent.clock_sample_age", "ms",
		"Age of the latest clock sample from the parent. The region needs a recent sample to grant leases.")
	trip := r.gauge("tkcoord.parent.round_trip", "ms",
		"Time from sending a request to the parent until its response is committed. Only the leader reports it.")
	exchanges := r.counter("tkcoord.parent.exchanges", "", "Exchanges of this node with the parent, by whether the parent responded.")
	backlog := r.gauge("tkcoord.parent.backlog", "",
		"Requests that wait for the parent, by kind: forwarded calls without a reply, and keys that wait for their turn in an exchange.")
	backlogAge := r.gauge("tkcoord.parent.backlog_age", "ms", "Time for which the oldest request in the backlog has waited, by kind.")
	recalls := r.counter("tkcoord.parent.recalls", "", "Notices with which the parent has recalled the reports or the credits of a key.")
	forwarded := r.counter("tkcoord.parent.forwarded", "", "Calls that this node forwarded to the parent.")
	delegated := r.gauge("tkcoord.parent.delegated_keys", "", "Keys of which this region is the home.")
	requests := r.counter("tkcoord.parent.requests", "",
		"Requests of this node's clients under the root's policies, by whether this region has decided them itself. "+
			"It includes the requests that edges have reported to this node, and leaves out reads and concurrency limits.")
	fallbackUsed := r.counter("tkcoord.policy.fallback.used", "{credit}",
		"Units that this region has counted under the policy's fallback, of which the root never learns.")
	fallbackRefused := r.counter("tkcoord.policy.fallback.refused", "",
		"Requests that the policy's fallback has denied in this region's log.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		usesParent, report := n.UsesParent(), services.Health()
		n.Replica().Query(func(m *fsm.Machine) {
			p := m.Parent()
			if p.Owner == "" && !usesParent {
				return
			}
			o.ObserveInt64(delegated, int64(m.HomeKeys()))
			o.ObserveInt64(draining, boolToInt(m.Position().Draining))
			o.ObserveInt64(unreachable, boolToInt(report.Has(health.ParentUnreachable) || report.Has(health.ParentNotJoined)))
			if p.SentAt != 0 {
				o.ObserveInt64(age, int64(max(m.Now(), n.ClusterTime())-p.SentAt))
			}
			_, all := m.Policies()
			all = slices.DeleteFunc(all, func(x fsm.PolicyStatus) bool { return !x.Inherited || x.Fallback == nil })
			for _, x := range all[:min(len(all), maxPolicySeries)] {
				by := metric.WithAttributes(attribute.String("policy", x.Name))
				o.ObserveInt64(fallbackUsed, int64(x.FallbackCounters.Used), by)
				o.ObserveInt64(fallbackRefused, x.FallbackCounters.Refused, by)
			}
		})
		if agent == nil {
			return nil
		}
		all, _ := services.Decider().Locality()
		observeLocality(o, requests, all.Local, all.Total)
		s := agent.Stats()
		if s.RoundTrip > 0 {
			o.ObserveInt64(trip, s.RoundTrip.Milliseconds())
		}
		o.ObserveInt64(exchanges, int64(s.Succeeded), metric.WithAttributes(attribute.Bool("answered", true)))
		o.ObserveInt64(exchanges, int64(s.Failed), metric.WithAttributes(attribute.Bool("answered", false)))
		for kind, b := range map[string]federation.Backlog{"call": s.Calls, "key": s.Keys} {
			by := metric.WithAttributes(attribute.String("kind", kind))
			o.ObserveInt64(backlog, int64(b.Len), by)
			o.ObserveInt64(backlogAge, b.Age.Milliseconds(), by)
		}
		o.ObserveInt64(recalls, int64(s.Recalled))
		o.ObserveInt64(forwarded, int64(s.Forwarded))
		return nil
	}, r.all...)
	return err
}
