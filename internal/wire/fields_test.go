package wire

import (
	"reflect"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
)

func TestDecisionDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *strategy.Decision { return new(strategy.Decision) }, DecisionToProto, map[string]string{
		"Overflow": "it is only counted in a metric",
	})
}

func TestKeyStatusDropsNoField(t *testing.T) {
	newStatus := func() *fsm.KeyStatus { return &fsm.KeyStatus{Home: fsm.KeyHome{Region: "eu"}} }
	const ownField = "the status has a field of its own for this"
	fields.CheckConversion(t, newStatus, func(s *fsm.KeyStatus) any { return KeyStatusToProto("api", s, 10) }, map[string]string{
		"Home.WaitUntil":                "only the node that waits for the home needs it",
		"Record.Windows.Size.ZeroLimit": "a record never has it",
		"Record.Windows.Size.Weight":    "a window is never a fair share",
		"KeyUsage.Adjustments.Rebases":  "only a late settlement needs it",
		"Rank.Used":                     "it is a part of the page token",
		"Rank.Of":                       "it is a part of the page token",
		"HasOverdraft":                  "it only changes the wording of some explanations",
		"Decision.Overflow":             "it is only counted in a metric",
		"Decision.Delay":                "a status does not take a turn in a leaky bucket",
		"Decision.Unenforced":           ownField,
		"Decision.Fallback":             "only charges use a fallback",
		"Decision.RemainingIsEstimate":  "a status has the leased credits instead",
		"Decision.Window":               "each window has a status of its own",
		"Decision.Limit":                ownField,
		"Decision.Remaining":            ownField,
		"Decision.ResetAt":              ownField,
		"Decision.Contract.Remaining":   "a status has only the true values",
		"Decision.Contract.RetryAfter":  "a status has only the true values",
	})
}

// A charge reaches another node unchanged, with the fields that travel beside its request.
func TestChargeSurvivesForwarding(t *testing.T) {
	newPart := func() *fsm.Part { return new(fsm.Part) }
	fields.CheckConversion(t, newPart, func(p *fsm.Part) any {
		p.Requested.IsMatched = p.Requested.IsMatched || p.Requested.Pattern != "" // A valid part has a pattern only then.
		p.WholeKey = ""
		c := fsm.Charge{Parts: []fsm.Part{{Policy: p.Policy, Requested: policy.Requested{Plan: "other"}}, *p, *p}}
		got, err := ChargeFromProto(ChargeToProto(&c))
		SetLimits(got.Parts, LimitsToProto(c.Parts))
		if err != nil || !slices.Equal(got.Parts, c.Parts) {
			t.Errorf("got %+v, %v, want %+v", got.Parts, err, c.Parts)
		}
		return got.Parts
	}, map[string]string{"WholeKey": "the node that has received the request replaces it by Requested.Pattern"})
	for _, c := range []fsm.Charge{
		{Mode: fsm.ModeEach, Operation: policy.Check, MaxDelay: 5},
		{Mode: fsm.ModeTest, Operation: policy.Peek},
		{Operation: policy.Debit, Reservation: &fsm.ReservationTerms{TTL: 7}},
	} {
		c.Parts = []fsm.Part{{Policy: "p"}}
		if got, err := ChargeFromProto(ChargeToProto(&c)); err != nil || !reflect.DeepEqual(got, c) {
			t.Errorf("got %+v, %v, want %+v", got, err, c)
		}
	}
}
