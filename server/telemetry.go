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

// A telemetry is what one node sends by OTLP. The zero value sends nothing.
type telemetry struct {
	resource *resource.Resource
	metrics  sdkmetric.Exporter // nil: none
	traces   *sdktrace.TracerProvider
}

// openTelemetry makes the exporters. They connect when there is something to send,
// and try again by themselves.
func openTelemetry(ctx context.Context, c OTLPConfig, node, cluster, region, version string) (*telemetry, error) {
	t := &telemetry{}
	if !c.Metrics && !c.Traces {
		return t, nil
	}
	own := resource.NewSchemaless(
		attribute.String("service.name", "tkcoord"), attribute.String("service.namespace", cluster),
		attribute.String("service.instance.id", node), attribute.String("service.version", version),
		attribute.String("tkcoord.region", region),
	)
	env, err := resource.New(ctx, resource.WithFromEnv())
	if err == nil {
		t.resource, err = resource.Merge(own, env) // the environment wins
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

// readers returns what a meter provider needs to send by OTLP. Several may share the
// exporter.
func (t *telemetry) readers() (options []sdkmetric.Option) {
	if t.metrics == nil {
		return nil
	}
	return []sdkmetric.Option{sdkmetric.WithResource(t.resource), sdkmetric.WithReader(sdkmetric.NewPeriodicReader(sharedExporter{t.metrics}))}
}

// sharedExporter is an exporter that outlives a reader.
type sharedExporter struct{ sdkmetric.Exporter }

// Shutdown implements sdkmetric.Exporter.
func (sharedExporter) Shutdown(context.Context) error { return nil }

// tracerProvider returns where spans go, nil for nowhere.
func (t *telemetry) tracerProvider() trace.TracerProvider {
	if t.traces == nil {
		return nil // NB: no interface that holds a nil pointer
	}
	return t.traces
}

// telemetryFlushTimeout bounds the sending of what is left at the end.
const telemetryFlushTimeout = 2 * time.Second

// Close sends what is left. The meter providers must have been shut down.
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
