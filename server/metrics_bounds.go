package server

import (
	"context"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/transport"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// watchBounds registers the metrics of the bounds that are divided among callers. No label names a
// caller, because the number of callers is not bounded.
func watchBounds(meter metric.Meter, n *transport.Node) error {
	r := registrar{meter: meter}
	limit := r.gauge("tkcoord.bound.limit", "",
		"Limit of a bound, for all callers together. The bound state_bytes is the maximum state size.")
	used := r.gauge("tkcoord.bound.used", "", "Units of a bound that all callers together hold.")
	largest := r.gauge("tkcoord.bound.largest_caller", "", "Units of a bound that the caller or policy with the most units holds.")
	refused := r.counter("tkcoord.bound.refused", "",
		"Requests that this node refused because their caller had reached its part of a bound.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		for _, s := range append(stateBoundOf(n), n.Bounds().Pools()...) {
			by := metric.WithAttributes(attribute.String("bound", string(s.Bound)))
			o.ObserveInt64(limit, int64(s.Limit), by)
			o.ObserveInt64(used, int64(s.Used), by)
			o.ObserveInt64(largest, int64(s.LargestHeld), by)
			o.ObserveInt64(refused, n.Bounds().Refusals(s.Bound), by)
		}
		return nil
	}, r.all...)
	return err
}

// stateBoundOf describes the maximum state size as a bound. The result is empty before the bootstrap.
func stateBoundOf(n *transport.Node) []bound.Status {
	var usage fsm.StateUsage
	n.Replica().Query(func(m *fsm.Machine) { usage = m.StateUsage() })
	if usage.MaxBytes == 0 {
		return nil
	}
	s := bound.Status{Bound: fsm.StateBound, Used: usage.Used, Limit: usage.MaxBytes}
	if len(usage.Users) > 0 {
		s.LargestHeld = usage.Users[0].Bytes
	}
	return []bound.Status{s}
}
