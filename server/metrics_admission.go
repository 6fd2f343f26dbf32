package server

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/guard"
)

func (m *metrics) observeQueued(p admission.Priority, waited time.Duration) {
	m.queued.Record(context.Background(), waited.Seconds(), m.labels("priority", p.String(), "", ""))
}

// watchAdmission registers the metrics of the admission gate. No label names a caller, because the
// number of callers is not bounded.
func watchAdmission(meter metric.Meter, s *guard.Guard) error {
	r := registrar{meter: meter}
	shed := r.counter("tkcoord.admission.shed", "", "Calls that this node refused with the reason OVERLOADED.")
	waiting := r.gauge("tkcoord.admission.waiting", "", "Weight of the calls that are waiting for admission.")
	inProgress := r.gauge("tkcoord.admission.in_progress", "", "Weight of the admitted calls that are in progress.")
	limit := r.gauge("tkcoord.admission.limit", "", "Current limit on the weight in progress.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		for _, p := range admission.Priorities {
			lane, by := s.Gate().Stats(p), metric.WithAttributes(attribute.String("priority", p.String()))
			o.ObserveInt64(shed, lane.Shed, by)
			o.ObserveInt64(waiting, int64(lane.Waiting), by)
			o.ObserveInt64(inProgress, int64(lane.InProgress), by)
			o.ObserveInt64(limit, int64(lane.Limit), by)
		}
		return nil
	}, r.all...)
	return err
}
