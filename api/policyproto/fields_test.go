package policyproto

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
)

func TestToProtoDropsNoField(t *testing.T) {
	const followsStrategy = "it follows from the policy's strategy"
	// The message has a cadence and a rate only if they are not zero.
	newPolicy := func() *policy.Policy {
		p := new(policy.Policy)
		p.Cadence.Period, p.Rate.Limit = 1, 1
		return p
	}
	fields.CheckConversion(t, newPolicy, func(p *policy.Policy) any { return ToProto(*p) }, map[string]string{
		"Rate.Name":    followsStrategy,
		"Rate.Rolling": followsStrategy,
		"Rate.Cadence": "it is zero in a valid policy",
		"WindowOf":     "only derived policies have it, and they are derived again from the message of their policy",
		"Rules":        "a changed encoding is no list of rules; the fields of a rule are checked below",
	})
	fields.CheckConversion(t, func() *policy.Rule { return new(policy.Rule) }, func(r *policy.Rule) any {
		return ToProto(policy.Policy{Rules: policy.RulesOf([]policy.Rule{*r})})
	}, nil)
	fields.CheckConversion(t, func() *policy.Size { return new(policy.Size) }, func(s *policy.Size) any {
		return ToProto(policy.Policy{Plans: policy.SizesOf(map[string]policy.Size{"pro": *s})})
	}, nil)
}

func TestFromProtoDropsNoField(t *testing.T) {
	newMessage := func() *tkcoordv1.Policy {
		return &tkcoordv1.Policy{Cadence: &tkcoordv1.Cadence{
			Kind: "calendar-day", Timezone: "UTC", CompiledTimezone: []byte(escrow.NewZone("UTC", 0, nil)),
		}}
	}
	compile := func(name string) (escrow.Zone, error) { return escrow.NewZone(name, 60, nil), nil }
	fields.CheckConversion(t, newMessage, func(m *tkcoordv1.Policy) any {
		p, err := FromProto(m, compile)
		return []any{p, p.Windows.All(), fmt.Sprint(err)}
	}, nil)
}
