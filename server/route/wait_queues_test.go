package route

import (
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

func TestEdgesThatShareALeasedKeyArePostponedOnceInEachWindow(t *testing.T) {
	var table waitQueueTable
	for i, step := range []struct {
		edge      string
		windowEnd int64
		want      strategy.Reason
	}{
		{"a", 1000, strategy.ReasonLimit}, // An edge that waits alone keeps leasing.
		{"b", 1000, strategy.ReasonReserved},
		{"b", 1000, strategy.ReasonLimit},
		{"a", 1000, strategy.ReasonReserved},
		{"b", 2000, strategy.ReasonReserved},
	} {
		c := &ChargeCall{charge: fsm.NewCheck("api", 1, "k"), waitQueue: &tkcoordv1.WaitQueue{}}
		c.batch = &tkcoordv1.BatchHeader{SequenceId: []byte(step.edge)}
		d := strategy.Decision{Reason: strategy.ReasonLimit, Limit: 500, ResetAt: step.windowEnd, RetryAfter: step.windowEnd}
		table.recordDecision(c, &d, true)
		if d.Reason != step.want {
			t.Errorf("step %d: got %v, want %v", i, d.Reason, step.want)
		}
	}
}
