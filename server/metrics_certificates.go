package server

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// watchCertificates registers how long the certificates of a node and of its callers are still valid.
// Without TLS these metrics have no values.
func watchCertificates(meter metric.Meter, t *pki.TLS, expiringCallers func() []*tkcoordv1.ExpiringCaller) error {
	r := registrar{meter: meter}
	left := r.gauge("tkcoord.certificate.expires_in", "s",
		"Time until this node's certificate, or that of its issuing authority, expires. Negative after the expiry.")
	callerLeft := r.gauge("tkcoord.caller_certificate.expires_in", "s", "Time until the certificate of a caller expires. "+
		"Present only for recently connected callers whose certificates have less than 30 days and a quarter of their lifetime left.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		if t == nil {
			return nil
		}
		for _, c := range expiringCallers() {
			o.ObserveInt64(callerLeft, int64(time.Until(time.UnixMilli(c.ExpiresMs)).Seconds()),
				metric.WithAttributes(attribute.String("caller", c.Name), attribute.String("role", c.Role)))
		}
		for _, e := range t.Expiries() {
			o.ObserveInt64(left, int64(time.Until(e.At).Seconds()), metric.WithAttributes(attribute.String("certificate", e.Certificate)))
		}
		return nil
	}, r.all...)
	return err
}
