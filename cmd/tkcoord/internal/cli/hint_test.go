package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

func TestHints(t *testing.T) {
	cause := errors.New("it failed")
	for _, tt := range []struct {
		name string
		err  error
		want string
	}{
		{"no hint", addHints(cause), "it failed"},
		{"two hints", hint(hint(cause, "wait"), "retry"), "it failed (wait; retry)"},
		{"the same hint twice", hint(hint(cause, "wait"), "wait"), "it failed (wait)"},
		{"a wrapped hint", hint(fmt.Errorf("a: %w; b", hint(cause, "wait")), "retry"), "a: it failed; b (wait; retry)"},
		{"a default hint", addDefaultHint(cause, "retry"), "it failed (retry)"},
		{"a default hint after another", addDefaultHint(fmt.Errorf("a: %w", hint(cause, "wait")), "retry"), "a: it failed (wait)"},
	} {
		if tt.err.Error() != tt.want || !errors.Is(tt.err, cause) {
			t.Errorf("%s: got %q, want %q, which wraps the cause", tt.name, tt.err, tt.want)
		}
	}
}

// If several nodes refuse a request, the error has each piece of their advice once, at its end.
func TestHintsOfSeveralNodes(t *testing.T) {
	t.Parallel()
	refusal := func(problem string, advice ...string) error {
		err := &wire.AdviceError{Err: errors.New(problem), Advice: advice}
		return wire.Error(codes.Unavailable, err.Error(), reason.NotLeader, wire.MetadataOf(err))
	}
	const several = "no node can serve the request now: "
	for _, tt := range []struct {
		name     string
		refusals [2]error
		want     string // A and B stand for the addresses.
	}{
		{"no advice", [2]error{refusal("election"), refusal("election")}, several + "A, B: election (tkcoord status shows more)"},
		{"one node has advice", [2]error{refusal("election"), refusal("cut off", "wait")}, several + "A: election; B: cut off (B: wait)"},
		{
			"the same advice", [2]error{refusal("cut off for 6s", "wait"), refusal("cut off for 7s", "wait")},
			several + "A: cut off for 6s; B: cut off for 7s (wait)",
		},
		{
			"partly the same advice", [2]error{refusal("cut off", "wait"), refusal("cut off", "check the disk", "wait")},
			several + "A, B: cut off (wait; B: check the disk)",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			addrs := startCluster(t, 2).addrs()
			attempts := 0
			_, err := tryEachNode(t.Context(), newTestClient(t, testTimeout, addrs...), testTimeout, retrySafe, false,
				func(context.Context, grpc.ClientConnInterface) (int, error) {
					attempts++
					return 0, tt.refusals[attempts-1]
				})
			if want := strings.NewReplacer("A", addrs[0], "B", addrs[1]).Replace(tt.want); err == nil || err.Error() != want {
				t.Errorf("got %v, want %s", err, want)
			}
		})
	}
}

// The advice about one mistyped address does not replace the advice about the nodes that have responded.
func TestHintOfOneAddress(t *testing.T) {
	for _, maybeApplied := range []bool{false, true} {
		failed := unavailableError{nodeResponded: true, maybeApplied: maybeApplied}
		failed.add("A", errors.New("election"))
		failed.add("B", hint(errors.New("no gRPC"), "check the port"))
		const want = "no node can serve the request now: A: election; B: no gRPC (tkcoord status shows more; B: check the port)"
		if got := strings.TrimPrefix(failed.withHints().Error(), errUnknownOutcome.Error()+": "); got != want {
			t.Errorf("maybeApplied %t: got %s, want %s", maybeApplied, got, want)
		}
	}
}

// An edge wraps several answers of the cluster in ErrUnavailable. None of them is reported as a timeout.
func TestExplainEdgeError(t *testing.T) {
	unavailable := func(cause error) error { return fmt.Errorf("%w: %w", edge.ErrUnavailable, cause) }
	const noAnswer = "no answer in 3s (" + leaderHint + ")"
	for _, tt := range []struct {
		err  error
		want string
	}{
		{context.DeadlineExceeded, noAnswer},
		{unavailable(errors.New("connection refused")), noAnswer},
		{unavailable(edge.ErrOtherCluster), "the cluster is unreachable: a different cluster responded"},
		{unavailable(edge.ErrOverloaded), "the cluster is overloaded (" + overloadHint + ")"},
		{
			unavailable(edge.ErrParentUnreachable),
			"the region is cut off from its parent (tkcoord region status shows the link to the parent)",
		},
		{
			unavailable(wire.Error(codes.Unavailable, "no space", reason.NoSpace, nil)),
			"the cluster is short of disk space (tkcoord status names the nodes that need more disk space)",
		},
		{edge.ErrBlocked, "the key is blocked"},
	} {
		if got := explainEdgeError(tt.err, 3*time.Second).Error(); got != tt.want {
			t.Errorf("explainEdgeError(%q) = %q, want %q", tt.err, got, tt.want)
		}
	}
}
