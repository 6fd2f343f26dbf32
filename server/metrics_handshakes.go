package server

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
)

// watchHandshakes registers the count of failed handshakes. Each series of the node's listeners
// exists from the start, so that an alert also sees the first failures.
func (s *Server) watchHandshakes(meter metric.Meter) error {
	r := registrar{meter: meter}
	failures := r.counter("tkcoord.handshake.failures", "",
		"Connections and gossip packets that failed before their first request, by listener and cause. TCP health probes are not counted.")
	if r.err != nil {
		return r.err
	}
	open := map[handshake.Listener]bool{
		handshake.GRPC: true, handshake.Raft: true, handshake.Gossip: true,
		handshake.HTTP: s.listeners.http != nil, handshake.API: s.listeners.api != nil, handshake.Envoy: s.listeners.envoy != nil,
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		for l, isOpen := range open {
			if !isOpen {
				continue
			}
			for _, cause := range l.Causes() {
				o.ObserveInt64(failures, s.node.Handshakes().Count(l, cause),
					metric.WithAttributes(attribute.String("listener", string(l)), attribute.String("cause", string(cause))))
			}
		}
		return nil
	}, r.all...)
	return err
}
