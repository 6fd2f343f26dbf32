package tracing

import (
	"errors"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc/stats"

	"github.com/tkcoord/tkcoord/transport"
)

// spans returns a Tracer and the recorder of its spans.
func spans(t *testing.T, o ...sdktrace.TracerProviderOption) (*Tracer, *tracetest.SpanRecorder) {
	t.Helper()
	r := tracetest.NewSpanRecorder()
	p := sdktrace.NewTracerProvider(append(o, sdktrace.WithSpanProcessor(r))...)
	return New(p), r
}

func attributes(all []attribute.KeyValue) string {
	var text []string
	for _, a := range all {
		text = append(text, string(a.Key)+"="+a.Value.String())
	}
	return strings.Join(text, " ")
}

// A proposal's span has the size of its batch and the times of its stages. It is a child of the
// call's span, even if another node forwarded the call.
func TestProposalSpan(t *testing.T) {
	tr, made := spans(t)
	ctx, call := tr.tracer.Start(t.Context(), "call")
	at := time.Now()
	timing := &transport.Timing{Queued: at, Submitted: at.Add(1), Committed: at.Add(2), Applied: at.Add(3), Commands: 7, Bytes: 99}
	tr.RecordProposal(ctx, at, &transport.Applied{Index: 5, Timing: timing}, nil)
	remote := tr.WithRemoteSpan(t.Context(), tr.EncodeSpan(ctx))
	tr.RecordProposal(remote, at, nil, errors.New("no leader"))
	// The relay's own span must not become the parent.
	tr.RecordProposal(tr.WithRemoteSpan(ctx, nil), at, nil, nil)
	all := made.Ended()
	if len(all) != 2 {
		t.Fatalf("%d spans", len(all))
	}
	for _, s := range all {
		if s.Name() != "tkcoord.propose" || s.Parent().SpanID() != call.SpanContext().SpanID() ||
			s.SpanContext().TraceID() != call.SpanContext().TraceID() {
			t.Errorf("%s is not below the call", s.Name())
		}
	}
	if got := attributes(all[0].Attributes()); got != "tkcoord.log.index=5 tkcoord.batch.commands=7 tkcoord.batch.bytes=99" {
		t.Errorf("attributes %s", got)
	}
	var events []string
	for i, e := range all[0].Events() {
		events = append(events, e.Name)
		if !e.Time.Equal(at.Add(time.Duration(i))) {
			t.Errorf("%s at %v", e.Name, e.Time)
		}
	}
	if got := strings.Join(events, " "); got != "queued submitted committed applied" {
		t.Errorf("events %s", got)
	}
	if s := all[1].Status(); s.Code != codes.Error || s.Description != "no leader" {
		t.Errorf("status %+v", s)
	}
}

// Without a provider, and for calls that are not sampled, tracing creates no spans and allocates
// nothing.
func TestNoTracing(t *testing.T) {
	none := New(nil)
	unsampled, made := spans(t, sdktrace.WithSampler(sdktrace.NeverSample()))
	ctx, span := unsampled.tracer.Start(t.Context(), "call")
	defer span.End()
	a := &transport.Applied{}
	for name, tr := range map[string]*Tracer{"none": none, "unsampled": unsampled} {
		if n := testing.AllocsPerRun(100, func() {
			tr.RecordProposal(ctx, time.Time{}, a, nil)
			if tr.EncodeSpan(ctx) != nil {
				t.Error("a parent")
			}
		}); n != 0 {
			t.Errorf("%s: %v allocations", name, n)
		}
	}
	if len(none.ServerOptions())+len(none.DialOptions())+len(made.Ended()) != 0 {
		t.Error("something was made")
	}
}

func TestTracedCalls(t *testing.T) {
	for method, want := range map[string]bool{
		"/throttlekit.v1.RateLimiter/Check": true, "/tkcoord.v1.Edge/Exchange": true, "/throttlekit.v1.Monitor/Watch": false,
		"/tkcoord.v1.Edge/Watch": false, "/tkcoord.v1.Node/Stats": false, "/tkcoord.v1.Observe/Report": false,
		"/grpc.health.v1.Health/Check": false, "/tkcoord.v1.Edge/Decide": false,
	} {
		if got := isTracedCall(&stats.RPCTagInfo{FullMethodName: method}); got != want {
			t.Errorf("%s: %v", method, got)
		}
	}
}
