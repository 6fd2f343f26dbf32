package rpc_test

import (
	"net"
	"slices"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
)

// A call over HTTP is counted and traced under the name of its gRPC method, in the trace of its caller.
func TestHTTPCallIsObserved(t *testing.T) {
	provider, made := recordSpans()
	n := startNodes(t, 1, failoverPolicies, nil).nodes[0]
	var observed []string
	cfg := guardConfig(n.node)
	cfg.Traces = tracing.New(provider)
	cfg.Observe = func(method string, code codes.Code, _ time.Duration) {
		observed = append(observed, method+" "+code.String())
	}
	g := guard.New(cfg)
	client, raw := net.Pipe()
	defer client.Close()
	conn := g.NewHTTPConn(raw)
	defer conn.Close()
	go func() { _, _ = client.Write([]byte("GET / HTTP/1.1\r\n")) }() // The write ends with the connection.
	must(conn.Read(make([]byte, 1)))                                  // The first read performs the handshake.

	const method, traceID = tkcoordv1.Admin_Status_FullMethodName, "4bf92f3577b34da6a3ce929d0e0e4736"
	r := must(g.BeginHTTP(t.Context(), conn, guard.HTTPHeaders{Traceparent: "00-" + traceID + "-00f067aa0ba902b7-01"}, method))
	defer r.End()
	must(guard.Call(r.Context(), r, n.Services().Admin.Status, &tkcoordv1.StatusRequest{}))
	if !slices.Equal(observed, []string{method + " OK"}) {
		t.Errorf("observed %q", observed)
	}
	all := made.Ended()
	if len(all) != 1 || "/"+all[0].Name() != method || all[0].SpanKind() != trace.SpanKindServer ||
		all[0].Parent().TraceID().String() != traceID {
		t.Errorf("got the spans %+v, want one in the caller's trace", all)
	}
}
