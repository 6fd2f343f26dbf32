package rpc_test

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server"
)

// emptyLeaseRequests returns an encoded ExchangeRequest with n lease requests of two bytes each.
func emptyLeaseRequests(n int) []byte { return bytes.Repeat([]byte{5<<3 | 2, 0}, n) }

// A caller without the role is refused although it has not sent a request, so the node cannot have
// decoded one. The refusal is counted, logged and reported to the metrics like any other.
func TestCallerIsAuthorizedBeforeTheRequestIsRead(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 1, failoverPolicies, func(c *server.Config) { c.HTTPAddress = "127.0.0.1:0" })
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	conn := c.nodes[0].as(certs.of("stranger", access.None))
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, tkcoordv1.Edge_Exchange_FullMethodName)
	if err != nil {
		t.Fatal(err)
	}
	err = stream.RecvMsg(new(emptypb.Empty))
	if status.Code(err) != codes.PermissionDenied || reason.Of(err) != reason.Forbidden {
		t.Fatalf("got %v, want PermissionDenied", err)
	}
	c.nodes[0].expectMetric("tkcoord_rpc_server_seconds_count", `code="PermissionDenied".*tkcoord.v1.Edge/Exchange"`, 1)
	if len(c.nodes[0].Guard().Refusals()) != 1 || !strings.Contains(c.said.String(), "call refused") {
		t.Error("the refusal was not counted and logged")
	}
}

func TestDecodedSizeIsBounded(t *testing.T) {
	t.Parallel()
	n := startNodes(t, 1, failoverPolicies, nil).nodes[0]
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	wantTooLarge := func(what string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), "of memory") {
			t.Errorf("%s: got %v, want that the request takes too much memory", what, err)
		}
	}
	bomb := new(emptypb.Empty)
	bomb.ProtoReflect().SetUnknown(emptyLeaseRequests(500_000))
	for name, options := range map[string][]grpc.CallOption{"plain": nil, "compressed": {grpc.UseCompressor(gzip.Name)}} {
		err := n.conn.Invoke(ctx, tkcoordv1.Edge_Exchange_FullMethodName, bomb, new(emptypb.Empty), options...)
		wantTooLarge(name+" exchange", err)
		if s := status.Convert(err); s.Code() != codes.InvalidArgument || !strings.HasPrefix(s.Message(), "lease_requests: ") {
			t.Errorf("%s exchange: got %v, want InvalidArgument with the name of the field", name, err)
		}
		health := grpc_health_v1.NewHealthClient(n.conn)
		if _, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{}, options...); err != nil {
			t.Errorf("%s health check: %v", name, err)
		}
		watch, err := health.Watch(ctx, &grpc_health_v1.HealthCheckRequest{Service: strings.Repeat("x", 1<<20)}, options...)
		if err == nil {
			_, err = watch.Recv()
		}
		wantTooLarge(name+" health watch", err)
	}
	longHeader := metadata.AppendToOutgoingContext(ctx, "padding", strings.Repeat("x", 1<<20))
	if _, err := grpc_health_v1.NewHealthClient(n.conn).Check(longHeader, &grpc_health_v1.HealthCheckRequest{}); err == nil {
		t.Error("a header of 1 MiB was accepted")
	}

	exchange := operationNumbers["ExchangeRequest"]
	replies := relayCalls(ctx, t, n,
		&tkcoordv1.Call{Operation: exchange, Request: emptyLeaseRequests(500_000)},
		&tkcoordv1.Call{Operation: exchange, Request: emptyLeaseRequests(1000)})
	wantTooLarge("relayed exchange", errorIn(replies[0]))
	if err := errorIn(replies[1]); !strings.Contains(err.Error(), "a batch ends after") {
		t.Errorf("a call beyond the size of a batch: got %v, want that it is not decoded", err)
	}
}
