package edge

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// instrument registers the edge's metrics with m, unless m is nil. All values are read at
// collection time, so metrics add no cost to requests. No metric has a key as an attribute.
func (e *Edge) instrument(m metric.Meter) error {
	if m == nil {
		return nil
	}
	var errs []error
	counter := func(name, unit, description string) metric.Int64ObservableCounter {
		c, err := m.Int64ObservableCounter(name, metric.WithUnit(unit), metric.WithDescription(description))
		errs = append(errs, err)
		return c
	}
	gauge := func(name, unit, description string) metric.Int64ObservableGauge {
		l, err := m.Int64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(description))
		errs = append(errs, err)
		return l
	}
	spent := counter("tkcoord.edge.spent", "{credit}", "Credits spent on admitted requests, by policy.")
	denied := counter("tkcoord.edge.denied", "{request}", "Requests denied, by policy.")
	shadowed := counter("tkcoord.edge.shadowed", "{request}", "Denied requests that shadow mode admitted, by policy.")
	failed := counter("tkcoord.edge.failed", "{request}", "Requests that the fail policy decided, by policy and outcome.")
	held := gauge("tkcoord.edge.held", "{credit}", "Unspent credits that the edge holds, by policy.")
	exchanges := counter("tkcoord.edge.exchanges", "{exchange}", "Exchanges with the cluster, by whether they succeeded.")
	keys := gauge("tkcoord.edge.keys", "{key}", "Keys in the table.")
	unreachable := gauge("tkcoord.edge.cluster_unreachable", "1", "1 while the cluster is unreachable, or rejects the edge.")
	tooManyKeys := counter("tkcoord.edge.too_many_keys", "{request}", "Keys that found no room in the key table.")
	expiresIn := gauge("tkcoord.edge.certificate.expires_in", "s",
		"Time until this edge's certificate, or that of its issuing authority, expires. Negative after expiry.")
	share := gauge("tkcoord.edge.concurrency.share", "{request}", "Requests that may be in flight at this edge, by policy.")
	inUse := gauge("tkcoord.edge.concurrency.in_use", "{request}", "Requests in flight, by policy.")
	waiting := gauge("tkcoord.edge.concurrency.waiting", "{request}", "Requests that are waiting for a slot, by policy.")
	refused := counter("tkcoord.edge.concurrency.refused", "{request}", "Requests that got no slot, by policy.")
	fenced := counter("tkcoord.edge.concurrency.fenced", "{share}", "Shares that expired because they were not renewed, by policy.")
	withoutShare := counter("tkcoord.edge.concurrency.without_share", "{request}",
		"Requests admitted without a share while the cluster was unreachable, by policy.")
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("make instruments: %w", err)
	}
	reg, err := m.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		s := e.Stats()
		for _, p := range s.Policies {
			by := metric.WithAttributes(attribute.String("policy", p.Policy))
			o.ObserveInt64(spent, p.Spent, by)
			o.ObserveInt64(denied, p.Denied, by)
			o.ObserveInt64(shadowed, p.Shadowed, by)
			o.ObserveInt64(held, p.Held, by)
			for _, f := range []struct {
				outcome string
				n       int64
			}{{"open", p.FailedOpen}, {"closed", p.FailedClosed}} {
				o.ObserveInt64(failed, f.n, by, metric.WithAttributes(attribute.String("outcome", f.outcome)))
			}
		}
		for _, l := range s.Concurrency {
			by := metric.WithAttributes(attribute.String("policy", l.Policy))
			o.ObserveInt64(share, l.Share, by)
			o.ObserveInt64(inUse, l.InUse, by)
			o.ObserveInt64(waiting, l.Waiting, by)
			o.ObserveInt64(refused, l.Refused, by)
			o.ObserveInt64(fenced, l.Fenced, by)
			o.ObserveInt64(withoutShare, l.WithoutShare, by)
		}
		o.ObserveInt64(exchanges, int64(s.Exchanges), metric.WithAttributes(attribute.Bool("answered", true)))
		o.ObserveInt64(exchanges, int64(s.Failures), metric.WithAttributes(attribute.Bool("answered", false)))
		o.ObserveInt64(keys, int64(s.Keys))
		o.ObserveInt64(tooManyKeys, int64(s.TooManyKeys))
		var isUnreachable int64
		if s.Unreachable {
			isUnreachable = 1
		}
		o.ObserveInt64(unreachable, isUnreachable)
		if e.nodes != nil && e.nodes.files != nil {
			for _, c := range e.nodes.files.Expiries() {
				o.ObserveInt64(expiresIn, int64(time.Until(c.At).Seconds()),
					metric.WithAttributes(attribute.String("certificate", c.Certificate)))
			}
		}
		return nil
	}, spent, denied, shadowed, failed, held, exchanges, keys, unreachable, tooManyKeys, expiresIn, share, inUse, waiting,
		refused, fenced, withoutShare)
	if err != nil {
		return fmt.Errorf("register instruments: %w", err)
	}
	// The edge is shutting down when it unregisters, so it ignores an error.
	e.unregisterMetrics = func() { _ = reg.Unregister() }
	return nil
}
