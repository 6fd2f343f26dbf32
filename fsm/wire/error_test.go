package wire

import (
	"errors"
	"fmt"
	"slices"
	"strings"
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

// Advice is part of the message, and can be separated from it after the error was wrapped and forwarded.
func TestAdviceSurvivesForwarding(t *testing.T) {
	row := MachineErrors[0]
	for _, advice := range [][]string{nil, {"restart it"}, {"check the disk; then the network", "run a command"}} {
		sent := fmt.Errorf("policy p: %w", &AdviceError{Err: row.Err, Advice: advice})
		atLeader := MachineErrors.Status(sent, "")
		atFollower := MachineErrors.Status(MachineErrors.FromStatus(atLeader), "")
		wantProblem := "policy p: " + row.Err.Error()
		for _, s := range []error{atLeader, atFollower} {
			if got, want := status.Convert(s).Message(), strings.Join(append([]string{wantProblem}, advice...), "; "); got != want {
				t.Errorf("the message is %q, want %q", got, want)
			}
			if problem, got := SplitAdvice(s); problem != wantProblem || !slices.Equal(got, advice) {
				t.Errorf("SplitAdvice(%v) = %q, %q; want %q, %q", s, problem, got, wantProblem, advice)
			}
		}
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
