package rpc

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// emptyLeaseRequests returns an encoded ExchangeRequest with n lease requests of two bytes each.
func emptyLeaseRequests(n int) []byte { return bytes.Repeat([]byte{5<<3 | 2, 0}, n) }

// A caller without the role is refused although it has not sent a request, so the node cannot have
// decoded one. The refusal is counted, logged and reported to the metrics like any other.
func TestCallerIsAuthorizedBeforeTheRequestIsRead(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	observed := make(chan codes.Code, 1)
	c := startSecure(t, certs, 1, failoverPolicies, func(c *Config) {
		c.Observe = func(method string, code codes.Code, _ time.Duration) {
			if method == tkcoordv1.Edge_Exchange_FullMethodName {
				observed <- code
			}
		}
	})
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
	if code := <-observed; code != codes.PermissionDenied {
		t.Errorf("the metrics have the code %v", code)
	}
	if len(c.nodes[0].refusals.list()) != 1 || !strings.Contains(c.said.String(), "call refused") {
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

	exchange := operationNumbers[typeName(&tkcoordv1.ExchangeRequest{})]
	replies := relayCalls(ctx, t, n,
		&tkcoordv1.Call{Operation: exchange, Request: emptyLeaseRequests(500_000)},
		&tkcoordv1.Call{Operation: exchange, Request: emptyLeaseRequests(1000)})
	wantTooLarge("relayed exchange", decodeStatus(replies[0].Status))
	if err := decodeStatus(replies[1].Status); !strings.Contains(err.Error(), "a batch ends after") {
		t.Errorf("a call beyond the size of a batch: got %v, want that it is not decoded", err)
	}
}

func TestLargestRequestsAreWithinTheLimits(t *testing.T) {
	key := strings.Repeat("k", 200)
	exchange := &tkcoordv1.ExchangeRequest{
		LeaseRequests: slices.Repeat([]*tkcoordv1.LeaseRequest{
			{Policy: "p", Key: key, WindowStartMs: 1 << 41, Used: 1 << 50, Want: 1 << 50},
		}, fsm.MaxLeaseRequests),
		Traffic:            slices.Repeat([]*tkcoordv1.Traffic{{Policy: "p", Key: key, Admitted: 1 << 50}}, fsm.MaxLeaseRequests),
		ConcurrencyReports: slices.Repeat([]*tkcoordv1.ConcurrencyReport{{Policy: "p", Key: key, InUse: 1}}, fsm.MaxConcurrencyReports),
	}
	patterns := make(map[string]*tkcoordv1.LimitSize)
	for i := range 1000 {
		patterns[fmt.Sprint(i)] = &tkcoordv1.LimitSize{Weight: 1}
	}
	apply := func(p *tkcoordv1.Policy, n int) proto.Message {
		return &tkcoordv1.ApplyPoliciesRequest{Put: slices.Repeat([]*tkcoordv1.Policy{p}, n)}
	}
	caller := &tkcoordv1.Caller{Policies: slices.Repeat([]string{"p"}, maxBatchBytes/maxBatchCalls/4)}
	batch := &tkcoordv1.ForwardRequest{
		Calls: append(slices.Repeat([]*tkcoordv1.ForwardedCall{{Call: &tkcoordv1.Call{Operation: 1}}}, maxBatchCalls-1),
			&tkcoordv1.ForwardedCall{Call: &tkcoordv1.Call{Request: make([]byte, maxForwardedBytes)}}),
		Callers: slices.Repeat([]*tkcoordv1.Caller{caller}, maxBatchCalls), Canceled: make([]uint64, maxBatchesInFlight*maxBatchCalls),
	}
	for method, requests := range map[string][]proto.Message{
		tkcoordv1.Edge_Exchange_FullMethodName:   {exchange},
		tkcoordv1.Region_Exchange_FullMethodName: {&tkcoordv1.RegionExchangeRequest{Exchange: exchange}},
		tkcoordv1.Relay_Run_FullMethodName:       {batch},
		tkcoordv1.Admin_ApplyPolicies_FullMethodName: {
			apply(&tkcoordv1.Policy{Name: key[:150], Rate: &tkcoordv1.Rate{}, Leasing: &tkcoordv1.Leasing{}}, policy.MaxPolicies),
			apply(&tkcoordv1.Policy{Patterns: patterns}, 100),
			apply(&tkcoordv1.Policy{Rules: slices.Repeat([]*tkcoordv1.Rule{{Entries: "a=1", Policy: "p"}}, 1000)}, 100),
		},
	} {
		for i, req := range requests {
			data, err := proto.Marshal(req)
			if err != nil || len(data) > MaxMessage {
				t.Fatalf("%s, request %d: %d bytes, %v", method, i, len(data), err)
			}
			if err := rpclimit.Unmarshal(data, req.ProtoReflect().New().Interface(), decodeLimit(method, false)(len(data))); err != nil {
				t.Errorf("%s, request %d: %v", method, i, err)
			}
		}
	}
}
