package rpc_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/guard"
)

// A reader may upload a request for a plan, but an upload does not let it change policies.
func TestUploadNeedsTheRoleOfItsMethod(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 1, failoverPolicies, func(*server.Config) {})
	reader := tkcoordv1.NewUploadClient(c.nodes[0].as(certs.of("ann", access.Reader)))
	for method, want := range map[string]codes.Code{
		tkcoordv1.Admin_PreviewPolicies_FullMethodName: codes.OK,
		tkcoordv1.Admin_ApplyPolicies_FullMethodName:   codes.PermissionDenied,
		tkcoordv1.Node_StageBootstrap_FullMethodName:   codes.PermissionDenied,
	} {
		stream, err := reader.CallInChunks(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.Send(&tkcoordv1.CallInChunksRequest{Method: method}) // CloseAndRecv reports a failure.
		if _, err := stream.CloseAndRecv(); status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", method, err, want)
		}
	}
}

// The uploads of a role take turns, and those that wait count against their caller's memory.
func TestWaitingUploadsAreBounded(t *testing.T) {
	t.Parallel()
	const uploads = 4
	certs := newCertificates(t)
	c := startSecure(t, certs, 1, failoverPolicies, func(cfg *server.Config) {
		cfg.Limits.RequestBytes = uploads * guard.StalledStreamBytes
	})
	gateway := tkcoordv1.NewUploadClient(c.nodes[0].as(certs.of("relay", access.Gateway, "relayed-*")))
	ended := make(chan error, uploads)
	for range uploads {
		stream, err := gateway.CallInChunks(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		// RecvMsg reports a failure.
		_ = stream.Send(&tkcoordv1.CallInChunksRequest{Method: tkcoordv1.Admin_ApplyPolicies_FullMethodName, Size: 1})
		go func() { ended <- stream.RecvMsg(new(tkcoordv1.CallInChunksResponse)) }()
	}
	c.expectReached(t, <-ended, "incomplete through relay", "request_bytes")
}
