package wire

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"google.golang.org/grpc/status"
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
