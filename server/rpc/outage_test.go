package rpc

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// TestCallerCannotTriggerFailOpen: on a healthy cluster, a node that fails open never admits a check without a decision, however
// short the deadline is.
func TestCallerCannotTriggerFailOpen(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 3, contractPolicies, nil)
	for _, n := range []*testNode{c.leader(), c.follower()} {
		// This service runs no probes, which could time out on a slow machine.
		r := n.newLimiter(n.limiter.dispatcher, FailOpen, func(int) {})
		for timeout := time.Duration(0); timeout < 2*time.Millisecond; timeout += 100 * time.Microsecond {
			for _, also := range [][]*throttlekitv1.Part{nil, {{Policy: "window"}}} {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				one, _ := r.Check(ctx, &throttlekitv1.CheckRequest{Policy: "spaced", Also: also})
				many, _ := r.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "spaced", Keys: []string{"a"}})
				cancel()
				for _, d := range append(many.GetDecisions(), one.GetDecision()) {
					if d.GetAllowed() && d.ResetAt == 0 {
						t.Fatalf("a check with a deadline of %v was admitted without a decision", timeout)
					}
				}
			}
		}
		within(t, "a probe reaches the leader", func() bool { return r.dispatcher.probeLeader(t.Context()) })
		within(t, "an expired Debit is not UNAVAILABLE", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 0)
			defer cancel()
			_, err := r.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens"})
			return status.Code(err) == codes.DeadlineExceeded
		})
	}
}

// TestFailOpenWithShortDeadlines: a node detects an outage by itself, although no caller waits for long.
func TestFailOpenWithShortDeadlines(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 3, contractPolicies, func(cfg *Config) { cfg.Fail = FailOpen })
	alone := c.follower()
	for _, n := range c.nodes {
		if n != alone {
			n.crash()
		}
	}
	within(t, "a check with a short deadline is admitted", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		res, err := alone.limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: "spaced"})
		return err == nil && res.Decision.Allowed && res.Decision.ResetAt == 0
	})
}

func TestIsOutage(t *testing.T) {
	r := &chargeRoute{dispatcher: &dispatcher{gate: admission.NewGate(admission.Config{})}}
	begin := time.Now()
	timedOut := fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.DeadlineExceeded)
	for _, tt := range []struct {
		name     string
		deadline time.Duration
		err      error
		want     bool
	}{
		{"short deadline", time.Second, timedOut, false},
		{"long deadline", shortDeadline, timedOut, true},
		{"shed by the leader", shortDeadline, keepOutcomeUnknown(transport.ErrOverloaded), false},
		{"election", time.Second, errLeaderless, false},
		{"the parent is unreachable", time.Millisecond, region.ErrParentUnreachable, true},
		{"the parent is too far", time.Minute, decide.ErrDeadlineTooShort, false},
		{"no time to ask the parent", time.Millisecond, fmt.Errorf("%w: %w", region.ErrParentUnreachable, context.DeadlineExceeded), false},
	} {
		ctx, cancel := context.WithDeadline(t.Context(), begin.Add(tt.deadline))
		if got := r.isOutage(ctx, begin, tt.err); got != tt.want {
			t.Errorf("%s: isOutage = %v, want %v", tt.name, got, tt.want)
		}
		cancel()
	}
}
