package rpc

import (
	"log/slog"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
)

// A call over HTTP is counted and traced under the name of its gRPC method, in the trace of its caller.
func TestHTTPCallIsObserved(t *testing.T) {
	tr, made := spans(t)
	var observed []string
	s := NewServer(Config{
		Log: slog.New(slog.DiscardHandler), Traces: tr.provider,
		Observe: func(method string, code codes.Code, _ time.Duration) {
			observed = append(observed, method+" "+code.String())
		},
	}, startNodes(t, 1, failoverPolicies, nil).nodes[0].node)
	defer s.grpc.Stop()
	client, raw := net.Pipe()
	defer client.Close()
	conn := s.NewHTTPConn(raw)
	defer conn.Close()
	must(conn.handshake())

	const method, traceID = tkcoordv1.Admin_Status_FullMethodName, "4bf92f3577b34da6a3ce929d0e0e4736"
	r := must(s.BeginHTTP(t.Context(), conn, HTTPHeaders{Traceparent: "00-" + traceID + "-00f067aa0ba902b7-01"}, method))
	defer r.End()
	must(r.Call(r.Context(), method, &tkcoordv1.StatusRequest{}))
	if !slices.Equal(observed, []string{method + " OK"}) {
		t.Errorf("observed %q", observed)
	}
	all := made.Ended()
	if len(all) != 1 || "/"+all[0].Name() != method || all[0].SpanKind() != trace.SpanKindServer ||
		all[0].Parent().TraceID().String() != traceID {
		t.Errorf("got the spans %+v, want one in the caller's trace", all)
	}
}
