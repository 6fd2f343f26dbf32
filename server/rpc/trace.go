package rpc

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// A tracing makes the spans of a node: one for each call of a public service,
// and below it one for each command in the log. A nil tracing makes none.
type tracing struct {
	provider trace.TracerProvider
	tracer   trace.Tracer
}

// newTracing returns nil if there is no provider.
func newTracing(p trace.TracerProvider) *tracing {
	if p == nil {
		return nil
	}
	return &tracing{provider: p, tracer: p.Tracer("github.com/tkcoord/tkcoord/api")}
}

// options of the spans of calls. Metrics of calls are this node's own.
func (t *tracing) options() []otelgrpc.Option {
	return []otelgrpc.Option{
		otelgrpc.WithTracerProvider(t.provider), otelgrpc.WithMeterProvider(noop.NewMeterProvider()),
		otelgrpc.WithPropagators(propagation.TraceContext{}), otelgrpc.WithFilter(isTracedCall),
	}
}

// serverOptions returns what makes spans of calls that come in.
func (t *tracing) serverOptions() []grpc.ServerOption {
	if t == nil {
		return nil
	}
	return []grpc.ServerOption{grpc.StatsHandler(otelgrpc.NewServerHandler(t.options()...))}
}

// dialOptions returns what makes spans of calls that are passed on.
func (t *tracing) dialOptions() []grpc.DialOption {
	if t == nil {
		return nil
	}
	return []grpc.DialOption{grpc.WithStatsHandler(otelgrpc.NewClientHandler(t.options()...))}
}

// tracedServices are the services for clients. Calls between nodes have no
// spans of their own.
var tracedServices = []string{
	throttlekitv1.RateLimiter_ServiceDesc.ServiceName, throttlekitv1.Fleet_ServiceDesc.ServiceName,
	throttlekitv1.Monitor_ServiceDesc.ServiceName,
	tkcoordv1.Edge_ServiceDesc.ServiceName, tkcoordv1.Admin_ServiceDesc.ServiceName,
}

// isTracedCall reports whether a call has a span. Streams have none: they last as
// long as the client wants.
func isTracedCall(c *stats.RPCTagInfo) bool {
	service, method, _ := strings.Cut(strings.TrimPrefix(c.FullMethodName, "/"), "/")
	return slices.Contains(tracedServices, service) && method != "Watch"
}

// recordProposal makes the span of a command that went through the log, or failed to, as
// a child of the one in ctx. begun is when it was proposed.
func (t *tracing) recordProposal(ctx context.Context, begun time.Time, a *transport.Applied, err error) {
	if t == nil || !trace.SpanContextFromContext(ctx).IsSampled() {
		return
	}
	_, span := t.tracer.Start(ctx, "tkcoord.propose", trace.WithTimestamp(begun))
	defer span.End()
	if err != nil {
		span.SetStatus(codes.Error, err.Error())
		return
	}
	span.SetAttributes(attribute.Int64("tkcoord.log.index", int64(a.Index)))
	x := a.Timing
	if x == nil {
		return
	}
	span.SetAttributes(attribute.Int("tkcoord.batch.commands", x.Commands), attribute.Int("tkcoord.batch.bytes", x.Bytes))
	for _, e := range []struct {
		name string
		at   time.Time
	}{{"queued", x.Queued}, {"sealed", x.Sealed}, {"committed", x.Committed}, {"applied", x.Applied}} {
		if !e.at.IsZero() {
			span.AddEvent(e.name, trace.WithTimestamp(e.at))
		}
	}
}

// encodeSpan returns the span in ctx for another node, nil if it is not traced:
// trace id, span id and flags of the W3C trace context, in binary.
func (t *tracing) encodeSpan(ctx context.Context) []byte {
	if t == nil {
		return nil
	}
	c := trace.SpanContextFromContext(ctx)
	if !c.IsSampled() {
		return nil
	}
	id, span := c.TraceID(), c.SpanID()
	return append(append(append(make([]byte, 0, encodedSpanLen), id[:]...), span[:]...), byte(c.TraceFlags()))
}

const encodedSpanLen = 16 + 8 + 1

// withRemoteSpan returns ctx with the span that parent returned at another node, or
// without a span if that is nil.
func (t *tracing) withRemoteSpan(ctx context.Context, parent []byte) context.Context {
	if t == nil || len(parent) != encodedSpanLen {
		return trace.ContextWithSpanContext(ctx, trace.SpanContext{})
	}
	var c trace.SpanContextConfig
	copy(c.TraceID[:], parent)
	copy(c.SpanID[:], parent[16:])
	c.TraceFlags, c.Remote = trace.TraceFlags(parent[24]), true
	return trace.ContextWithRemoteSpanContext(ctx, trace.NewSpanContext(c))
}
