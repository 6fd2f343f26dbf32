// Package tracing creates the OpenTelemetry spans of calls and proposals, and carries them between nodes.
package tracing

import (
	"context"
	"slices"
	"strings"
	"time"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"
	grpccodes "google.golang.org/grpc/codes"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A Tracer creates the spans of a node: one for each request that isTracedCall selects, with a
// child span for each proposed command. A nil *Tracer creates no spans.
type Tracer struct {
	provider trace.TracerProvider
	tracer   trace.Tracer
}

// New returns nil if p is nil.
func New(p trace.TracerProvider) *Tracer {
	if p == nil {
		return nil
	}
	return &Tracer{provider: p, tracer: p.Tracer("github.com/tkcoord/tkcoord/server/rpc")}
}

// options configures otelgrpc to create spans only. The node records its own request metrics.
func (t *Tracer) options() []otelgrpc.Option {
	return []otelgrpc.Option{
		otelgrpc.WithTracerProvider(t.provider), otelgrpc.WithMeterProvider(noop.NewMeterProvider()),
		otelgrpc.WithPropagators(propagation.TraceContext{}), otelgrpc.WithFilter(isTracedCall),
	}
}

// ServerOptions returns the gRPC options that trace incoming requests.
func (t *Tracer) ServerOptions() []grpc.ServerOption {
	if t == nil {
		return nil
	}
	return []grpc.ServerOption{grpc.StatsHandler(otelgrpc.NewServerHandler(t.options()...))}
}

// DialOptions returns the gRPC options that trace forwarded requests.
func (t *Tracer) DialOptions() []grpc.DialOption {
	if t == nil {
		return nil
	}
	return []grpc.DialOption{grpc.WithStatsHandler(otelgrpc.NewClientHandler(t.options()...))}
}

// tracedServices lists the services whose requests get spans. It omits, among others, the services
// that only nodes and regions call.
var tracedServices = []string{
	throttlekitv1.RateLimiter_ServiceDesc.ServiceName, throttlekitv1.Fleet_ServiceDesc.ServiceName,
	throttlekitv1.Monitor_ServiceDesc.ServiceName,
	tkcoordv1.Charges_ServiceDesc.ServiceName, tkcoordv1.Keys_ServiceDesc.ServiceName,
	tkcoordv1.Edge_ServiceDesc.ServiceName, tkcoordv1.Admin_ServiceDesc.ServiceName,
}

// isTracedCall reports whether a request gets a span. Streams do not, because they stay open for as
// long as the client wants. The items of a Decide stream get spans of their own; see StartItem.
func isTracedCall(c *stats.RPCTagInfo) bool {
	service, method, _ := strings.Cut(strings.TrimPrefix(c.FullMethodName, "/"), "/")
	return slices.Contains(tracedServices, service) && method != "Watch" && method != "Decide"
}

// StartItem starts the span for an item of a batch, as otelgrpc does for a unary call of
// fullMethod. parent is BatchItem.trace.
func (t *Tracer) StartItem(ctx context.Context, fullMethod string, parent []byte) trace.Span {
	name := strings.TrimPrefix(fullMethod, "/")
	_, span := t.tracer.Start(t.WithRemoteSpan(ctx, parent), name, trace.WithSpanKind(trace.SpanKindServer))
	if span.IsRecording() {
		span.SetAttributes(semconv.RPCSystemNameGRPC, semconv.RPCMethod(name))
	}
	return span
}

// StartHTTP starts the span for a call of fullMethod that arrived over HTTP, and returns a context with
// the span. traceparent is the W3C header of the request, or "". The span is nil if the call is not traced.
func (t *Tracer) StartHTTP(ctx context.Context, fullMethod, traceparent string) (context.Context, trace.Span) {
	if t == nil || !isTracedCall(&stats.RPCTagInfo{FullMethodName: fullMethod}) {
		return ctx, nil
	}
	name := strings.TrimPrefix(fullMethod, "/")
	ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{"traceparent": traceparent})
	return t.tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindServer),
		trace.WithAttributes(semconv.RPCMethod(name), semconv.NetworkProtocolName("http")))
}

// EndSpan ends a span from StartItem or StartHTTP, which may be nil. err is the call's status error, or
// nil. As in otelgrpc, only the codes that blame the server mark the span as failed.
func EndSpan(span trace.Span, err error) {
	if span == nil || !span.IsRecording() {
		return
	}
	s := status.Convert(err)
	span.SetAttributes(semconv.RPCResponseStatusCode(code.Code(s.Code()).String()))
	switch s.Code() {
	case grpccodes.Unknown, grpccodes.DeadlineExceeded, grpccodes.Unimplemented, grpccodes.Internal, grpccodes.Unavailable:
		span.SetStatus(codes.Error, s.Message())
	}
	span.End()
}

// RecordProposal creates the span for a command that was proposed at begun, as a child of the span
// in ctx. a and err are the result of the proposal.
func (t *Tracer) RecordProposal(ctx context.Context, begun time.Time, a *transport.Applied, err error) {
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
	}{{"queued", x.Queued}, {"submitted", x.Submitted}, {"committed", x.Committed}, {"applied", x.Applied}} {
		if !e.at.IsZero() {
			span.AddEvent(e.name, trace.WithTimestamp(e.at))
		}
	}
}

// EncodeSpan encodes the span in ctx for another node, as the binary trace ID, span ID and flags of
// the W3C trace context. It returns nil if the request is not sampled.
func (t *Tracer) EncodeSpan(ctx context.Context) []byte {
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

// encodedSpanLen is the length in bytes of the result of EncodeSpan.
const encodedSpanLen = 16 + 8 + 1

// WithRemoteSpan returns ctx with the span that EncodeSpan encoded on another node. If parent is
// nil or malformed, the returned context has no span.
func (t *Tracer) WithRemoteSpan(ctx context.Context, parent []byte) context.Context {
	if t == nil || len(parent) != encodedSpanLen {
		return trace.ContextWithSpanContext(ctx, trace.SpanContext{})
	}
	var c trace.SpanContextConfig
	copy(c.TraceID[:], parent)
	copy(c.SpanID[:], parent[16:])
	c.TraceFlags, c.Remote = trace.TraceFlags(parent[24]), true
	return trace.ContextWithRemoteSpanContext(ctx, trace.NewSpanContext(c))
}
