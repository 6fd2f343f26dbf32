package reason_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestOf(t *testing.T) {
	// The strings are spelled out because they are part of the wire format.
	notLeader := func(domain string) error {
		info := &errdetails.ErrorInfo{Reason: "NOT_LEADER", Domain: domain, Metadata: map[string]string{"leader": "n2:7700"}}
		s, err := status.New(codes.Unavailable, "not the leader").WithDetails(info)
		if err != nil {
			t.Fatal(err)
		}
		return s.Err()
	}
	for _, tt := range []struct {
		name           string
		err            error
		reason, leader string
	}{
		{"nil", nil, "", ""},
		{"not a status", errors.New("broken pipe"), "", ""},
		{"status without details", status.Error(codes.Unavailable, "no healthy upstream"), "", ""},
		{"another domain", notLeader("mesh.example"), "", ""},
		{"from a node", notLeader("tkcoord"), reason.NotLeader, "n2:7700"},
		{"wrapped", fmt.Errorf("check: %w", notLeader("tkcoord")), reason.NotLeader, "n2:7700"},
	} {
		if got, leader := reason.Of(tt.err), reason.Leader(tt.err); got != tt.reason || leader != tt.leader {
			t.Errorf("%s: reason %q and leader %q, want %q and %q", tt.name, got, leader, tt.reason, tt.leader)
		}
	}
}
