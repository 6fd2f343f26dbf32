package rpc_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server"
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
