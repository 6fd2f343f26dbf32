package server

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/metric"
)

// The tests of this package are external, because package testcluster imports it.

func (s *Server) Gatherer() prometheus.Gatherer { return s.metrics.gatherer }

// NewMeterProvider returns a provider that exports to reg under the same naming rules as a node.
func NewMeterProvider(reg *prometheus.Registry) (meterProvider, error) {
	return newMeterProvider(reg, nil)
}

// CreateInstruments creates all instruments of this package with meter, which must not collect.
func CreateInstruments(meter metric.Meter) error {
	return errors.Join(new(metrics).createInstruments(meter), new(Server).registerObservers(meter, meter))
}

// CreateEdgeInstruments creates the instruments of an edge process with meter, and gives each of them a series.
func CreateEdgeInstruments(meter metric.Meter) error {
	m := new(edgeMetrics)
	m.byPolicy.Store("api", new(requestCounts))
	return m.createInstruments(meter, func() bool { return true })
}

// WatchCertificates registers the metrics of a node's certificates with meter.
var WatchCertificates = watchCertificates

// Registerer returns the registry of the node's own metrics.
func (s *Server) Registerer() prometheus.Registerer { return s.metrics.registry }
