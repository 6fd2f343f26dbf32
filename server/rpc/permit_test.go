package rpc

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/ca"
)

// The node of another cluster is only a region here, though one authority certified both.
func TestNodeOfAnotherCluster(t *testing.T) {
	t.Parallel() // it mostly waits
	certs := newCertificates(t)
	n := startNodes(t, 1, failoverPolicies, func(c *Config) { c.TLS = certs.of("n1", access.Node) }).nodes[0]
	conn := n.as(certs.issue(ca.IssueNode, ca.Request{Cluster: "other", Name: "n1"}))
	for method, roles := range permissions {
		if slices.Contains(roles, access.None) || strings.HasPrefix(method, "/tkcoord.v1.Region/") || strings.HasPrefix(method, "/envoy.") {
			continue
		}
		if err := callEmpty(t, conn, method); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", method, err)
		}
	}
}

// callEmpty calls any method with one empty message, and returns the error of its
// first answer.
func callEmpty(t *testing.T, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	_ = s.SendMsg(&emptypb.Empty{}) // if it fails, what is received says why
	_ = s.CloseSend()
	if header, err := s.Header(); err != nil || header != nil { // a stream that was let in may stay silent
		return err
	}
	return s.RecvMsg(&emptypb.Empty{})
}

// Without TLS anybody can pass calls on as a node does. Those of Fleet want its secret
// then, too, each its own.
func TestRelayWantsTheSecretOfFleet(t *testing.T) {
	t.Parallel() // it mostly waits
	n := startNodes(t, 1, contractPolicies, func(c *Config) { c.FleetSecrets = theSecret("f") }).nodes[0]
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	passed := func(req proto.Message, shown []byte) *tkcoordv1.Call {
		c, err := newCall(ctx, req)
		if err != nil {
			t.Fatal(err)
		}
		c.secretDigest = shown
		w, err := c.toWire(nil)
		if err != nil {
			t.Fatal(err)
		}
		return w
	}
	reservation := &throttlekitv1.ReserveRequest{Policy: "global"}
	// The secret of a stream says nothing about its calls.
	calls := []*tkcoordv1.Call{
		passed(&throttlekitv1.CheckRequest{Policy: "window"}, nil), passed(reservation, nil), passed(reservation, digestOf("g")),
		passed(reservation, digestOf("f")),
		passed(reservation, []byte("f")), passed(&throttlekitv1.CheckRequest{Policy: "spaced"}, nil),
	}
	replies := relayCalls(metadata.AppendToOutgoingContext(ctx, reason.FleetSecretHeader, "f"), t, n, calls...)
	var got []codes.Code
	var all []proto.Message
	for i, r := range replies {
		var c call
		c.decodeCall(calls[i])
		got, all = append(got, status.Code(c.decodeReply(r))), append(all, c.res)
	}
	no := codes.Unauthenticated
	if want := []codes.Code{codes.OK, no, no, codes.OK, no, codes.OK}; !slices.Equal(got, want) {
		t.Fatalf("%v, want %v", got, want)
	}
	if first, last := all[0].(*throttlekitv1.CheckResponse), all[5].(*throttlekitv1.CheckResponse); first.Decision.Limit != 5 ||
		last.Decision.Limit != 3 ||
		all[3].(*throttlekitv1.ReserveResponse).Lease.Capacity != 1 {
		t.Errorf("answers are in another order than their calls: %v", all)
	}
}

// Without TLS, tokens and a secret of Fleet, a reservation that is passed on has to come from
// this machine, as one that is not.
func TestRemoteFleetLease(t *testing.T) {
	s := &Server{fleetGate: secretGate{name: "fleet", header: reason.FleetSecretHeader, secrets: secretsOf(nil)}}
	for ip, want := range map[string]codes.Code{"127.0.0.1": codes.OK, "10.0.0.9": codes.Unauthenticated} {
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(ip)}})
		if err := s.authorizeRelayed(ctx, nil, &call{operation: operations[8]}); status.Code(err) != want {
			t.Errorf("from %s: %v, want %v", ip, err, want)
		}
	}
}

// While the secret of Fleet is given to one node after the other, some have it and
// some do not. Who shows it is served by all of them, whoever leads.
func TestFleetSecretOfSomeNodes(t *testing.T) {
	secrets := []string{"f", ""}
	c := startNodes(t, 2, contractPolicies, func(c *Config) { c.FleetSecrets, secrets = theSecret(secrets[0]), secrets[1:] })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i, lead := range c.nodes {
		asked := c.nodes[1-i]
		within(t, "the other node leads", func() bool {
			_ = asked.node.Transfer(ctx, lead.cfg.ID) // it fails if that is so, or is tried again
			l, _ := asked.node.Leader()
			return l.ID == lead.cfg.ID
		})
		within(t, asked.cfg.ID+" passes on a call to "+lead.cfg.ID, func() bool { // it may stop leading for a moment
			_, err := asked.fleetClient().Reserve(metadata.AppendToOutgoingContext(ctx, reason.FleetSecretHeader, "f"),
				&throttlekitv1.ReserveRequest{Policy: "global"})
			if err != nil && status.Code(err) != codes.Unavailable {
				t.Fatal(err)
			}
			return err == nil
		})
	}
}

// relayCalls passes calls on as a node does, in one batch.
func relayCalls(ctx context.Context, t *testing.T, to *testNode, calls ...*tkcoordv1.Call) []*tkcoordv1.Reply {
	t.Helper()
	s, err := tkcoordv1.NewRelayClient(to.conn).Run(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Send(&tkcoordv1.RunRequest{Id: 1, TimeoutMs: 20_000, Calls: calls}); err != nil {
		t.Fatal(err)
	}
	res, err := s.Recv()
	if err != nil || len(res.Replies) != len(calls) {
		t.Fatalf("%v, %v; want %d replies", res, err, len(calls))
	}
	return res.Replies
}
