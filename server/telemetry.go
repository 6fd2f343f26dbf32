package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetricgrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
)

// A telemetry holds the OTLP exporters of one node. The zero value exports nothing.
type telemetry struct {
	resource *resource.Resource
	// metrics is nil if metrics are not exported.
	metrics sdkmetric.Exporter
	traces  *sdktrace.TracerProvider
}

// openTelemetry creates the exporters that c selects. They connect when they first have data to
// send, and retry on their own.
func openTelemetry(ctx context.Context, c OTLPConfig, node, cluster, site, version string) (*telemetry, error) {
	t := &telemetry{}
	if !c.Metrics && !c.Traces {
		return t, nil
	}
	own := resource.NewSchemaless(
		attribute.String("service.name", "tkcoord"), attribute.String("service.namespace", cluster),
		attribute.String("service.instance.id", node), attribute.String("service.version", version),
		attribute.String("tkcoord.site", site),
	)
	env, err := resource.New(ctx, resource.WithFromEnv())
	if err == nil {
		t.resource, err = resource.Merge(own, env) // Attributes from the environment take precedence.
	}
	if err != nil {
		return nil, fmt.Errorf("OTEL_RESOURCE_ATTRIBUTES: %w", err)
	}
	if c.Metrics {
		var o []otlpmetricgrpc.Option
		if c.Endpoint != "" {
			o = append(o, otlpmetricgrpc.WithEndpointURL(c.Endpoint))
		}
		t.metrics, err = otlpmetricgrpc.New(ctx, o...)
		if err != nil {
			return nil, fmt.Errorf("OTLP metrics: %w", err)
		}
	}
	if c.Traces {
		var o []otlptracegrpc.Option
		if c.Endpoint != "" {
			o = append(o, otlptracegrpc.WithEndpointURL(c.Endpoint))
		}
		exporter, err := otlptracegrpc.New(ctx, o...)
		if err != nil {
			return nil, errors.Join(fmt.Errorf("OTLP traces: %w", err), t.Close())
		}
		t.traces = sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(t.resource))
	}
	return t, nil
}

// readers returns the options that make a meter provider export by OTLP. Several providers may
// share the exporter.
func (t *telemetry) readers() (options []sdkmetric.Option) {
	if t.metrics == nil {
		return nil
	}
	return []sdkmetric.Option{
		sdkmetric.WithResource(t.resource), sdkmetric.WithReader(sdkmetric.NewPeriodicReader(sharedExporter{t.metrics})),
	}
}

// A sharedExporter ignores Shutdown, so that the exporter survives the shutdown of one of its
// readers. telemetry.Close shuts the exporter down.
type sharedExporter struct{ sdkmetric.Exporter }

// Shutdown implements sdkmetric.Exporter.
func (sharedExporter) Shutdown(context.Context) error { return nil }

// tracerProvider returns the provider for spans, or nil if traces are not exported.
func (t *telemetry) tracerProvider() trace.TracerProvider {
	if t.traces == nil {
		return nil // NB: Returning t.traces would yield a non-nil interface that holds a nil pointer.
	}
	return t.traces
}

// telemetryFlushTimeout bounds the final export at shutdown.
const telemetryFlushTimeout = 2 * time.Second

// Close flushes the remaining spans and shuts down the exporters. The meter providers must already
// have been shut down.
func (t *telemetry) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), telemetryFlushTimeout)
	defer cancel()
	var errs []error
	if t.traces != nil {
		errs = append(errs, t.traces.Shutdown(ctx))
	}
	if t.metrics != nil {
		errs = append(errs, t.metrics.Shutdown(ctx))
	}
	return errors.Join(errs...)
}
