package server

import (
	"context"
	"strconv"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/internal/health"
)

// watchHealth registers the metrics that show the report of deriveHealth.
func watchHealth(meter metric.Meter, deriveHealth func() health.Report) error {
	r := registrar{meter: meter}
	ready := r.gauge("tkcoord.node.ready", "", "1 while the node is ready for traffic, as reported by /readyz.")
	deciding := r.gauge("tkcoord.node.deciding", "",
		"1 while the node can get requests decided. 0 during elections, without a quorum, and with full disks.")
	condition := r.gauge("tkcoord.health.condition", "", "1 while the node reports a condition with this cause in tkcoord status. "+
		"stops_service says whether such a condition makes the node unready or keeps it from deciding.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		report := deriveHealth()
		o.ObserveInt64(ready, boolToInt(report.IsReady()))
		o.ObserveInt64(deciding, boolToInt(report.IsDeciding()))
		for _, cause := range health.NodeCauses() {
			o.ObserveInt64(condition, boolToInt(report.Has(cause)), metric.WithAttributes(
				attribute.String("cause", string(cause)), attribute.String("stops_service", strconv.FormatBool(cause.StopsService()))))
		}
		return nil
	}, r.all...)
	return err
}
