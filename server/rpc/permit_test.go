package rpc_test

import (
	"context"
	"crypto/sha256"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// A node of another cluster has only the role of a region, even if the same authority issued both
// certificates.
func TestNodeOfAnotherCluster(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	n := startNodes(t, 1, failoverPolicies, func(c *server.Config) { c.GRPCTLS = certs.of("n1", access.Node) }).nodes[0]
	conn := n.as(certs.issue(ca.IssueNode, ca.Request{Cluster: "other", Name: "n1"}))
	for method := range methods.All() {
		if strings.HasPrefix(method, "/grpc.") || strings.HasPrefix(method, "/tkcoord.v1.Region/") || strings.HasPrefix(method, "/envoy.") {
			continue
		}
		if err := callEmpty(t, conn, method); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", method, err)
		}
	}
}

// callEmpty calls any method with one empty message, and returns the error of the first response.
func callEmpty(t *testing.T, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	_ = s.SendMsg(&emptypb.Empty{}) // If this fails, RecvMsg returns the reason.
	_ = s.CloseSend()
	if header, err := s.Header(); err != nil || header != nil { // An accepted stream may send no message.
		return err
	}
	return s.RecvMsg(&emptypb.Empty{})
}

// Without TLS, anyone can relay calls as if it were a node. Each relayed Fleet call must therefore
// carry the Fleet secret itself.
func TestRelayWantsTheSecretOfFleet(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) { c.FleetSecrets = theSecret("f") }).nodes[0]
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	encode := func(req proto.Message, shown []byte) *tkcoordv1.Call {
		w := encodeCall(nil, req)
		w.SecretHash = shown
		return w
	}
	digestOf := func(secret string) []byte {
		sum := sha256.Sum256([]byte(secret))
		return sum[:]
	}
	reserve := &throttlekitv1.ReserveRequest{Policy: "global"}
	// A secret in the stream's metadata does not authorize the calls on the stream.
	calls := []*tkcoordv1.Call{
		encode(&throttlekitv1.CheckRequest{Policy: "window"}, nil), encode(reserve, nil), encode(reserve, digestOf("g")),
		encode(reserve, digestOf("f")),
		encode(reserve, []byte("f")), encode(&throttlekitv1.CheckRequest{Policy: "spaced"}, nil),
	}
	replies := relayCalls(metadata.AppendToOutgoingContext(ctx, reason.FleetSecretHeader, "f"), t, n, calls...)
	var got []codes.Code
	for _, r := range replies {
		got = append(got, status.Code(errorIn(r)))
	}
	no := codes.Unauthenticated
	if want := []codes.Code{codes.OK, no, no, codes.OK, no, codes.OK}; !slices.Equal(got, want) {
		t.Fatalf("%v, want %v", got, want)
	}
	first, last := responseIn[tkcoordv1.ChargeResponse](replies[0]), responseIn[tkcoordv1.ChargeResponse](replies[5])
	lease := responseIn[throttlekitv1.ReserveResponse](replies[3]).Lease
	if first.Decision.Limit != 5 || last.Decision.Limit != 3 || lease.Capacity != 1 {
		t.Errorf("replies are in another order than their calls: %v", replies)
	}
}

// While the Fleet secret is being rolled out, only some nodes have it. A caller that presents the
// secret is served by every node, whichever one is the leader.
func TestFleetSecretOfSomeNodes(t *testing.T) {
	secrets := []string{"f", ""}
	c := startNodes(t, 2, contractPolicies, func(c *server.Config) { c.FleetSecrets, secrets = theSecret(secrets[0]), secrets[1:] })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i, lead := range c.nodes {
		asked := c.nodes[1-i]
		within(t, "the other node leads", func() bool {
			// This fails if lead is already the leader. Other failures are retried.
			_ = asked.node.Transfer(ctx, lead.cfg.ID)
			l, _ := asked.node.Leader()
			return l.ID == lead.cfg.ID
		})
		withSecret := metadata.AppendToOutgoingContext(ctx, reason.FleetSecretHeader, "f")
		_, err := whenAvailable(t, func() (any, error) { // The leader may briefly lose leadership.
			return asked.fleetClient().Reserve(withSecret, &throttlekitv1.ReserveRequest{Policy: "global"})
		})
		expectCode(t, "a call that "+asked.cfg.ID+" forwards to "+lead.cfg.ID, err, codes.OK)
	}
}
