package cli

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A rejectingNode is a node that rejects every caller.
type rejectingNode struct {
	tkcoordv1.UnimplementedAdminServer
}

func (rejectingNode) Status(context.Context, *tkcoordv1.StatusRequest) (*tkcoordv1.StatusResponse, error) {
	return nil, status.Error(codes.PermissionDenied, "Status needs the role reader")
}

// A rejected caller sees the rejection, and not the hint to check whether a node is running.
func TestStatusNotAllowed(t *testing.T) {
	at := serveAdmin(t, rejectingNode{})
	tkcoord(t, "status", "--addr", refusing(t)+","+at).wants(t, exitFailed,
		`tkcoord: status: `+at+`: not allowed: Status needs the role reader\n`)
}

// Each refused call is printed in lines of at most 80 columns.
func TestShowRefused(t *testing.T) {
	var out output
	a := &cli{stdout: &out, opts: defaultOptions()}
	r := refusedReport{Refused: []refusedCall{
		{
			Name: "board", Role: "reader", Address: "10.0.0.1:52148", Reason: "ApplyPolicies needs the role operator",
			Calls: 2, LastMs: 1000, Node: "a",
		},
		{Address: "10.0.0.1:52148", Reason: "show a token", Calls: 1, LastMs: 1000, Node: "a", Passed: true},
	}}
	r.add(&tkcoordv1.RefusedResponse{NodeId: "a", Handshakes: []*tkcoordv1.FailedHandshake{
		{Listener: "grpc", Name: "eu1.eu.tkcoord", Address: "192.0.2.7:52148", Reason: "unknown authority", Count: 3, LastMs: 1000},
	}})
	if err := a.showRefused(&r); err != nil {
		t.Fatal(err)
	}
	want := `1970-01-01T00:00:01Z  board (reader) from 10.0.0.1:52148 at a, 2 calls
    ApplyPolicies needs the role operator
1970-01-01T00:00:01Z  anonymous (no role) from 10.0.0.1:52148 at a, 1 call, let
    through
    show a token
1970-01-01T00:00:01Z  eu1.eu.tkcoord from 192.0.2.7:52148 at a, 3 failed
    handshakes on --grpc
    unknown authority
`
	if out.String() != want {
		t.Errorf("got\n%swant\n%s", &out, want)
	}
}
