package server

import (
	"context"

	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// watchRegions registers the metrics that a parent cluster has for its regions.
func watchRegions(meter metric.Meter, n *transport.Node) error {
	r := registrar{meter: meter}
	silence := r.gauge("tkcoord.region.silence", "ms", "Time since the last exchange of a region that is not removed, by region.")
	exchanges := r.counter("tkcoord.region.exchanges", "", "Exchanges of a region, by region.")
	refused := r.counter("tkcoord.region.refused", "", "Asks of a region that were not granted what they needed, by region.")
	applicants := r.gauge("tkcoord.region.applicants", "", "Clusters that ask to be regions of this one and have not been added.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		n.Replica().Query(func(m *fsm.Machine) {
			o.ObserveInt64(applicants, int64(len(m.Applicants())))
			for _, x := range m.Regions() {
				by := metric.WithAttributes(attribute.String("region", x.Name))
				if x.LastSeen != 0 && !x.Removed {
					o.ObserveInt64(silence, int64(m.Now()-x.LastSeen), by)
				}
				o.ObserveInt64(exchanges, int64(x.Exchanges), by)
				o.ObserveInt64(refused, int64(x.Refused), by)
			}
		})
		return nil
	}, r.all...)
	return err
}

// watchParent registers the metrics that a region has for the link to its parent. agent is nil if
// the node was started without --parent.
func watchParent(meter metric.Meter, n *transport.Node, agent *federation.Agent) error {
	r := registrar{meter: meter}
	unreachable := r.gauge("tkcoord.parent.away", "", "1 while the parent of this region does not answer, has never answered, or has removed it.")
	age := r.gauge("tkcoord.parent.anchor_age", "ms", "Age of the parent's newest answer, by which this region lends.")
	trip := r.gauge("tkcoord.parent.round_trip", "ms", "From a question to the parent until its answer is in the log; leader only.")
	exchanges := r.counter("tkcoord.parent.exchanges", "", "Exchanges of this node with the parent, by whether they were answered.")
	waits := r.counter("tkcoord.parent.waits", "", "How often this node told an edge or a call to wait for the parent.")
	returns := r.counter("tkcoord.parent.returns", "", "How often this node gave credits of a key back to the parent.")
	forwarded := r.counter("tkcoord.parent.forwarded", "", "Calls that this node forwarded to the parent.")
	termsWithoutReply := r.counter("tkcoord.parent.terms_without_anchor", "", "Terms in which this node led and the parent never answered.")
	minimum := r.gauge("tkcoord.policy.reserve", "{credit}",
		"What this region owns of each key in the present window, for policies with a reserve.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		n.Replica().Query(func(m *fsm.Machine) {
			p := m.Parent()
			if p.Owner == "" && agent == nil {
				return
			}
			o.ObserveInt64(unreachable, boolToInt(p.Unreachable || p.Owner == ""))
			if p.SentAt != 0 {
				o.ObserveInt64(age, int64(m.Now()-p.SentAt))
			}
			_, all := m.Policies()
			for _, x := range all[:min(len(all), maxPolicySeries)] {
				if x.Inherited && x.RegionMinimum > 0 {
					o.ObserveInt64(minimum, int64(x.RegionMinimumCredits), metric.WithAttributes(attribute.String("policy", x.Name)))
				}
			}
		})
		if agent == nil {
			return nil
		}
		s := agent.Stats()
		if s.RoundTrip > 0 {
			o.ObserveInt64(trip, s.RoundTrip.Milliseconds())
		}
		o.ObserveInt64(exchanges, int64(s.Succeeded), metric.WithAttributes(attribute.Bool("answered", true)))
		o.ObserveInt64(exchanges, int64(s.Failed), metric.WithAttributes(attribute.Bool("answered", false)))
		o.ObserveInt64(waits, int64(s.Waits))
		o.ObserveInt64(returns, int64(s.Returned))
		o.ObserveInt64(forwarded, int64(s.Forwarded))
		o.ObserveInt64(termsWithoutReply, int64(s.TermsWithoutReply))
		return nil
	}, r.all...)
	return err
}
