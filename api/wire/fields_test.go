package wire

import (
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testenv/fields"
	"github.com/tkcoord/tkcoord/strategy"
)

func TestDecisionDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *strategy.Decision { return new(strategy.Decision) }, DecisionToProto, map[string]string{
		"Overflow": "it is only counted in a metric",
	})
}

func TestKeyStatusDropsNoField(t *testing.T) {
	newStatus := func() *fsm.KeyStatus { return new(fsm.KeyStatus) }
	const ownField = "the status has a field of its own for this"
	fields.CheckConversion(t, newStatus, func(s *fsm.KeyStatus) any { return KeyStatusToProto("api", s, 0) }, map[string]string{
		"Window":                       "only an element of Windows has it, where it becomes a part of the policy's name",
		"IsTokenBudget":                "it only changes the wording of some explanations",
		"Decision.Overflow":            "it is only counted in a metric",
		"Decision.Delay":               "a status does not take a turn in a leaky bucket",
		"Decision.Unenforced":          ownField,
		"Decision.Limit":               ownField,
		"Decision.Remaining":           ownField,
		"Decision.ResetAt":             ownField,
		"Decision.Contract.Remaining":  "a status has only the true values",
		"Decision.Contract.RetryAfter": "a status has only the true values",
	})
}
