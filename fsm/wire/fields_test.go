package wire

import (
	"os"
	"reflect"
	"regexp"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestDecisionDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *strategy.Decision { return new(strategy.Decision) }, DecisionToProto, map[string]string{
		"Overflow": "it is only counted in a metric",
	})
}

// The description of a record has exactly the fields of its message, so that an update mask can select each of them.
func TestRecordPartsMatchTheMessage(t *testing.T) {
	fields.Advise(t, "both the message KeyRecord in api/proto/tkcoord/v1/keys.proto and recordParts in fsm/keys_record.go")
	var inMessage, inParts []string
	descriptors := new(tkcoordv1.KeyRecord).ProtoReflect().Descriptor().Fields()
	for i := range descriptors.Len() {
		inMessage = append(inMessage, string(descriptors.Get(i).Name()))
	}
	for _, part := range fsm.RecordParts() {
		inParts = append(inParts, part.Paths()...)
	}
	slices.Sort(inMessage)
	slices.Sort(inParts)
	if !slices.Equal(inMessage, inParts) {
		t.Errorf("the message has the fields\n%q, and the parts have\n%q", inMessage, inParts)
	}
}

// The documents of the APIs list the names that an IgnoredChange can have.
func TestIgnoredPartsAreDocumented(t *testing.T) {
	for _, file := range []string{"api/proto/tkcoord/v1/keys.proto", "server/httpapi/jsonv1/keys.go", "edge/keys_types.go"} {
		text, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Fatal(err)
		}
		list := regexp.MustCompile(`"?plan"?, "?exception[^.]*\.NAME`).Find(text)
		for _, name := range (^fsm.KeyFields(0)).PartNames() {
			if !regexp.MustCompile(`\b` + name + `\b`).Match(list) {
				t.Errorf("add %s to the list of parts in the description of IgnoredChange in %s", name, file)
			}
		}
	}
}

func TestKeyRecordDropsNoField(t *testing.T) {
	fields.Advise(t, "KeyRecordFromProto and keyRecordToProto in fsm/wire/keys_change.go")
	fields.ChangeEach(t, func() *tkcoordv1.KeyRecord { return new(tkcoordv1.KeyRecord) }, func(path string, _, w *tkcoordv1.KeyRecord) {
		w.Blocked = w.Blocked || w.BlockedUntilMs != 0 // An end implies a block.
		r, err := KeyRecordFromProto(w)
		if got := keyRecordToProto(&r); err != nil || !proto.Equal(got, w) {
			t.Errorf("the field %s: {%v} returns as {%v}, %v", path, w, got, err)
		}
	})
}

func TestAuditTextDropsNoField(t *testing.T) {
	fields.Advise(t, "recordParts in fsm/keys_record.go, or else to DescribeKeyChange in fsm/wire/keys_text.go")
	newChange := func() *fsm.KeyChange { return &fsm.KeyChange{Fields: fsm.AllKeyFields} }
	const inTarget, neverSet = "the audit record has it as its target", "a record never has it"
	fields.CheckConversion(t, newChange, DescribeKeyChange, map[string]string{
		"Policy": inTarget, "Key": inTarget, "Record.Size.ZeroLimit": neverSet, "Record.Windows.Size.ZeroLimit": neverSet,
		"AllowsEnded": "it does not affect the result of a change that is accepted",
	})
}

func TestKeyStatusDropsNoField(t *testing.T) {
	newStatus := func() *fsm.KeyStatus { return &fsm.KeyStatus{Home: fsm.KeyHome{Region: "eu"}} }
	const ownField = "the status has a field of its own for this"
	fields.CheckConversion(t, newStatus, func(s *fsm.KeyStatus) any { return KeyStatusToProto("api", s, 10) }, map[string]string{
		"Home.WaitUntil":                      "only the node that waits for the home needs it",
		"Record.Windows.Size.ZeroLimit":       "a record never has it",
		"Record.Windows.Size.Weight":          "a window is never a fair share",
		"SharedRecord.Windows.Size.ZeroLimit": "a shared record has no windows",
		"SharedRecord.Windows.Size.Weight":    "a shared record has no windows",
		"KeyUsage.Adjustments.Rebases":        "only a late settlement needs it",
		"Rank.Used":                           "it is a part of the page token",
		"Rank.Of":                             "it is a part of the page token",
		"HasOverdraft":                        "it only changes the wording of some explanations",
		"Decision.Overflow":                   "it is only counted in a metric",
		"Decision.Delay":                      "a status does not take a turn in a leaky bucket",
		"Decision.Unenforced":                 ownField,
		"Decision.ChargedAt":                  "a status charges nothing",
		"Decision.FromBalance":                "a status charges nothing",
		"Decision.Fallback":                   "only charges use a fallback",
		"Decision.RemainingIsEstimate":        "a status has the leased credits instead",
		"Decision.Window":                     "each window has a status of its own",
		"Decision.Limit":                      ownField,
		"Decision.Remaining":                  ownField,
		"Decision.ResetAt":                    ownField,
		"Decision.Contract.Remaining":         "a status has only the true values",
		"Decision.Contract.RetryAfter":        "a status has only the true values",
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
		{Mode: fsm.ModeEach, Operation: policy.Check},
		{Mode: fsm.ModeTest, Operation: policy.Peek},
		{Operation: policy.Debit, Reservation: &fsm.ReservationTerms{TTL: 7}},
	} {
		c.Parts = []fsm.Part{{Policy: "p"}}
		if got, err := ChargeFromProto(ChargeToProto(&c)); err != nil || !reflect.DeepEqual(got, c) {
			t.Errorf("got %+v, %v, want %+v", got, err, c)
		}
	}
}
