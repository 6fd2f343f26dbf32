package rpc_test

import (
	"net"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/decide"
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
	defer must(g.AcceptHTTP(conn, ""))()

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

// A front end that leaves out a step of the guard fails, or still gets the guard's checks.
func TestFrontEndCannotBypassTheGuard(t *testing.T) {
	n := startNodes(t, 1, failoverPolicies, nil).nodes[0]
	path := filepath.Join(t.TempDir(), "callers.yaml")
	writeFile(t, path, `
- {name: nodes, role: node, token: nodes-0123456789abcdef}
- {name: shop, role: client, token: shop-0123456789abcdef, policies: [narrow]}
`)
	cfg := guardConfig(n.node)
	cfg.Callers = must(access.OpenCallers(path, cfg.Log))
	g := guard.New(cfg)
	client, raw := net.Pipe()
	defer client.Close()
	conn := g.NewHTTPConn(raw)
	defer conn.Close()
	const method = throttlekitv1.RateLimiter_Check_FullMethodName
	headers := guard.HTTPHeaders{Authorization: "Bearer shop-0123456789abcdef"}
	newCheck := func() *decide.Request { return &decide.Request{Charge: *fsm.NewCheck("wide", 1, "k")} }

	_, err := g.BeginHTTP(t.Context(), conn, headers, method)
	expectCode(t, "without AcceptHTTP", err, codes.Internal)

	defer must(g.AcceptHTTP(conn, headers.Authorization))()
	r := must(g.BeginHTTP(t.Context(), conn, headers, method))
	defer r.End()
	_, err = r.Charge(t.Context(), method, n.Services().Decide, newCheck())
	expectCode(t, "a forbidden policy, with a context that lacks the caller", err, codes.PermissionDenied)

	unguarded := newCheck()
	unguarded.Caller.Method = method
	_, err = n.Services().Decide(t.Context(), unguarded)
	expectCode(t, "without the guard", err, codes.Internal)
}
