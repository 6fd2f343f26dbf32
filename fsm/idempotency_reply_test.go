package fsm

import (
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A repeated request must get every field of its first decision.
func TestStoredDecisionDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *strategy.Decision { return new(strategy.Decision) }, func(d *strategy.Decision) strategy.Decision {
		r := reader{buf: appendDecision(nil, d)}
		return r.decision()
	}, nil)
}
