package route

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

func TestIsOutage(t *testing.T) {
	r := &Router{gate: admission.NewGate(admission.Config{})}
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
		{"shed by the leader", shortDeadline, rpcerr.KeepOutcomeUnknown(transport.ErrOverloaded), false},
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
