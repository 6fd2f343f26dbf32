package wire

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
)

// TestMachineErrorsRoundTrip also fails if a row is hidden by an earlier row whose error it wraps.
func TestMachineErrorsRoundTrip(t *testing.T) {
	for _, row := range MachineErrors {
		sent := fmt.Errorf("policy p: %w", row.Err)
		s := MachineErrors.Status(sent, "")
		if status.Code(s) != row.Code || reason.Of(s) != row.Reason {
			t.Errorf("Status(%v) = %v with reason %q, want %v with %q", sent, s, reason.Of(s), row.Code, row.Reason)
		}
		if got := MachineErrors.FromStatus(s); !errors.Is(got, row.Err) || got.Error() != sent.Error() {
			t.Errorf("FromStatus(%v) = %v, want %v", s, got, sent)
		}
	}
	if s := MachineErrors.Status(errors.New("disk full"), ""); s != nil {
		t.Errorf("Status of an unlisted error = %v, want nil", s)
	}
}

// TestRetryDelaySurvivesForwarding converts an error as the leader does, and then as the follower
// that has forwarded the call does.
func TestRetryDelaySurvivesForwarding(t *testing.T) {
	row := MachineErrors[0]
	atLeader := MachineErrors.Status(fmt.Errorf("policy p: %w", &RetryError{Err: row.Err, Delay: 250 * time.Millisecond}), "")
	atFollower := MachineErrors.Status(MachineErrors.FromStatus(atLeader), "")
	for _, s := range []error{atLeader, atFollower} {
		if reason.Of(s) != row.Reason || reason.RetryDelay(s) != 250*time.Millisecond {
			t.Errorf("%v has reason %q and delay %v, want %q and 250ms", s, reason.Of(s), reason.RetryDelay(s), row.Reason)
		}
	}
	if got := reason.RetryDelay(MachineErrors.Status(row.Err, "")); got != 0 {
		t.Errorf("RetryDelay of an error without a delay = %v, want 0", got)
	}
}
