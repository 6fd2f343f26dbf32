package rpc_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

func callAsRegion(t *testing.T, conn *grpc.ClientConn, region string) error {
	_, err := tkcoordv1.NewRegionClient(conn).Exchange(t.Context(), &tkcoordv1.RegionExchangeRequest{
		Identity: &tkcoordv1.RegionIdentity{Region: region, ClusterId: region},
		Exchange: &tkcoordv1.ExchangeRequest{Incarnation: 1, Seq: 1},
	})
	return err
}

// joinAsRegion makes the first exchange of a region that was added, and waits until the replica of n
// knows that the region has joined. conn leads to n.
func (n *testNode) joinAsRegion(t *testing.T, conn *grpc.ClientConn, region string) {
	t.Helper()
	if _, err := whenAvailable(t, func() (any, error) { return nil, callAsRegion(t, conn, region) }); err != nil {
		t.Fatalf("the first exchange of region %s: %v", region, err)
	}
	applied := func(n *testNode) (index uint64) {
		n.node.Replica().Query(func(m *fsm.Machine) { index = m.Index() })
		return index
	}
	joined := applied(n.of.leader())
	within(t, n.cfg.ID+" has applied the exchange", func() bool { return applied(n) >= joined })
}

// forwardAsRegion sends one call on a Forward stream. It fails unless the node serves the region.
func forwardAsRegion(t *testing.T, conn *grpc.ClientConn, region string, c *tkcoordv1.Call) (*tkcoordv1.Reply, error) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stream, err := tkcoordv1.NewRegionClient(conn).Forward(ctx)
	if err != nil {
		return nil, err
	}
	_ = stream.Send(&tkcoordv1.ForwardRequest{ // Recv reports the error.
		Identity: &tkcoordv1.RegionIdentity{Region: region, ClusterId: region},
		Calls:    []*tkcoordv1.ForwardedCall{{Id: 1, Call: c, TimeoutMs: 30_000}},
	})
	res, err := stream.Recv()
	if err != nil {
		return nil, err
	}
	if r := res.Replies[0]; r.Refused {
		return nil, rpcerr.Status(errorIn(r.Reply), "", nil)
	}
	return res.Replies[0].Reply, nil
}

func expectCode(t *testing.T, what string, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Errorf("%s: %v, want %v", what, err, want)
	}
}

// expectRefusedAsRegion checks that every method of the Region service refuses a caller.
func expectRefusedAsRegion(t *testing.T, conn *grpc.ClientConn, region string) {
	t.Helper()
	client, who := tkcoordv1.NewRegionClient(conn), &tkcoordv1.RegionIdentity{Region: region, ClusterId: region}
	expectCode(t, "Exchange", callAsRegion(t, conn, region), codes.FailedPrecondition)
	_, err := client.Policies(t.Context(), &tkcoordv1.RegionPoliciesRequest{Identity: who})
	expectCode(t, "Policies", err, codes.FailedPrecondition)
	_, err = forwardAsRegion(t, conn, region, nil)
	expectCode(t, "Forward", err, codes.FailedPrecondition)
	stream, err := client.Watch(t.Context(), &tkcoordv1.RegionWatchRequest{Identity: who})
	if err == nil {
		_, err = stream.Recv()
	}
	expectCode(t, "Watch", err, codes.FailedPrecondition)
}

// A region may act only under its own name, even at a lenient node.
func TestWhoIsARegion(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	n := startSecure(t, certs, 1, contractPolicies, func(c *server.Config) {
		c.Lenient, c.FleetSecrets = true, func() []string { return []string{"secret"} }
	}).nodes[0]
	us, operator := n.as(certs.of("us", access.Region)), n.as(certs.of("us", access.Operator))
	change := func(req *tkcoordv1.RegionsChangeRequest) error {
		_, err := tkcoordv1.NewRegionsClient(operator).Change(t.Context(), req)
		return err
	}
	expectRefusedAsRegion(t, us, "us")
	expectCode(t, "adding it", change(&tkcoordv1.RegionsChangeRequest{Change: "add", Region: "us"}), codes.OK)
	expectCode(t, "for itself", callAsRegion(t, us, "us"), codes.OK)
	expectCode(t, "for another", callAsRegion(t, us, "eu"), codes.PermissionDenied)
	expectCode(t, "an operator with its name", callAsRegion(t, operator, "us"), codes.PermissionDenied)

	forward := func(req proto.Message) error {
		reply, err := forwardAsRegion(t, us, "us", encodeCall(nil, req))
		if err == nil {
			err = rpcerr.Status(errorIn(reply), "", n.cfg.Log)
		}
		return err
	}
	check := &throttlekitv1.CheckRequest{Policy: "window"}
	expectCode(t, "a check", forward(check), codes.OK)
	expectCode(t, "the exchange of an edge", forward(&tkcoordv1.ExchangeRequest{EdgeId: "node:n1", Incarnation: 1, Seq: 1}),
		codes.FailedPrecondition)
	expectCode(t, "that of another region", forward(&tkcoordv1.RegionExchangeRequest{Identity: &tkcoordv1.RegionIdentity{Region: "eu"}}),
		codes.FailedPrecondition)
	expectCode(t, "a Fleet lease without the secret", forward(&throttlekitv1.ReserveRequest{Policy: "global"}), codes.Unauthenticated)
	unconfirmed := &tkcoordv1.RegionsChangeRequest{Change: "destroy", Region: "us"}
	expectCode(t, "destroying it unconfirmed", change(unconfirmed), codes.InvalidArgument)
	expectCode(t, "removing it", change(&tkcoordv1.RegionsChangeRequest{Change: "remove", Region: "us"}), codes.OK)
	expectCode(t, "a check after that", forward(check), codes.FailedPrecondition)
}

// The certificate authority of a region cannot certify any other identity.
func TestAuthorityOfARegion(t *testing.T) {
	t.Parallel() // The test mostly waits.
	ours, theirs := newCertificates(t), newCertificates(t)
	n := startSecure(t, ours, 1, contractPolicies, nil).nodes[0]
	guest := func(how func(ca.Request) (pki.Files, error), r ca.Request) *grpc.ClientConn {
		return n.as(theirs.issue(func(r ca.Request) (pki.Files, error) {
			f, err := how(r)
			f.CA = filepath.Join(ours.dir, "ca.pem")
			return f, err
		}, r))
	}
	node := func(cluster string) *grpc.ClientConn {
		return guest(ca.IssueNode, ca.Request{Cluster: cluster, Name: cluster + "-1"})
	}
	trust := func(file string) error {
		text, err := os.ReadFile(filepath.Join(theirs.dir, file))
		if err == nil {
			_, err = tkcoordv1.NewRegionsClient(n.as(ours.of("ann", access.Operator))).Change(t.Context(),
				&tkcoordv1.RegionsChangeRequest{Change: "add", Region: "eu", Authority: string(text)})
		}
		return err
	}
	expectCode(t, "before it is trusted", callAsRegion(t, node("eu"), "eu"), codes.Unavailable)
	expectCode(t, "trusting a key", trust("ca-key.pem"), codes.InvalidArgument)
	expectCode(t, "trusting it", trust("ca.pem"), codes.OK)
	expectCode(t, "its region", callAsRegion(t, node("eu"), "eu"), codes.OK)
	expectCode(t, "another region", callAsRegion(t, node("us"), "us"), codes.Unavailable)
	for name, conn := range map[string]*grpc.ClientConn{
		"a node of the parent": node("test"), "an operator": guest(ca.IssueClient, ca.Request{Name: "eu", Role: access.Operator}),
	} {
		_, err := tkcoordv1.NewAdminClient(conn).Status(t.Context(), &tkcoordv1.StatusRequest{})
		expectCode(t, name, err, codes.Unavailable)
	}

	// A destroyed region must still complete the handshake, or neither side would learn that it has returned.
	commit := func(c fsm.Command) {
		applied, err := n.node.Propose(t.Context(), c)
		if err != nil || applied.Err != nil {
			t.Fatal(err, applied.Err)
		}
	}
	commit(fsm.Step{To: n.node.ClusterTime() + 11_000})
	commit(fsm.ChangeRegion{Action: fsm.DestroyRegion, Name: "eu"})
	if err := wire.RegionExchangeError(callAsRegion(t, node("eu"), "eu")); !errors.Is(err, fsm.ErrDestroyed) {
		t.Errorf("a destroyed region that returns: %v, want %v", err, fsm.ErrDestroyed)
	}
	expectRefusedAsRegion(t, node("eu"), "eu")
	commit(fsm.ChangeRegion{Action: fsm.AddRegion, Name: "eu"})
	expectCode(t, "after it was taken back", callAsRegion(t, node("eu"), "eu"), codes.OK)
}
