package policyproto

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// policyFields has the fields of a policy.Policy, but its maps hold pointers, because fields.CheckConversion cannot change
// a struct that is stored in a map.
type policyFields struct {
	Name, Description, Counter, Then, PlansFrom, WindowOf, FallbackOf                          string
	Overdraft, Shadow, NoDenialCache, NeverFailsOpen, FleetLeases, ApplicationRefunds, Journal bool

	Kind            policy.Kind
	Strategy        policy.Strategy
	Limit           escrow.Credits
	Cadence         escrow.Cadence
	Rate            strategy.Params
	Concurrency     concurrency.Config
	Rules           []policy.Rule
	Plans, Patterns map[string]*policy.Size
	Windows         []policyFields
	Fallback        *policyFields
	BlockFor        escrow.Millis
	MaxKeys         int
	OnMaxKeys       policy.Overflow
	Leasing         policy.Leasing
	ThrottleKit     policy.Origin
}

// toPolicy returns the policy that f describes. It fails the test if policy.Policy has a field that policyFields lacks.
func (f policyFields) toPolicy(t *testing.T) (p policy.Policy) {
	t.Helper()
	to := reflect.ValueOf(&p).Elem()
	for i := range to.NumField() {
		name := to.Type().Field(i).Name
		from := reflect.ValueOf(f).FieldByName(name)
		if !from.IsValid() {
			t.Fatalf("policyFields lacks the field %s", name)
		}
		if from.Type() == to.Field(i).Type() {
			to.Field(i).Set(from)
		}
	}
	for name, size := range f.Plans {
		p.Plans.Set(name, *size)
	}
	for name, size := range f.Patterns {
		p.Patterns.Set(name, *size)
	}
	for _, window := range f.Windows {
		p.Windows = append(p.Windows, window.toPolicy(t))
	}
	if f.Fallback != nil {
		p.Fallback = new(f.Fallback.toPolicy(t))
	}
	return p
}

func TestToProtoDropsNoField(t *testing.T) {
	const followsStrategy = "it follows from the policy's strategy"
	const isDerived = "only derived policies have it, and they are derived again from the message of their policy"
	// The message has a cadence and a rate only if they are not zero.
	newPolicy := func() *policyFields {
		p := new(policyFields)
		p.Cadence.Period, p.Rate.Limit = 1, 1
		return p
	}
	fields.CheckConversion(t, newPolicy, func(f *policyFields) any { return ToProto(f.toPolicy(t)) }, map[string]string{
		"Rate.Name":    followsStrategy,
		"Rate.Cadence": "it is zero in a valid policy",
		"WindowOf":     isDerived,
		"FallbackOf":   isDerived,
	})
}

func TestFromProtoDropsNoField(t *testing.T) {
	newMessage := func() *tkcoordv1.Policy {
		return &tkcoordv1.Policy{Cadence: &tkcoordv1.Cadence{
			Kind: "day", Timezone: "UTC", CompiledTimezone: []byte(escrow.NewZone("UTC", 0, nil)),
		}}
	}
	compile := func(name string) (escrow.Zone, error) { return escrow.NewZone(name, 60, nil), nil }
	fields.CheckConversion(t, newMessage, func(m *tkcoordv1.Policy) any {
		p, err := FromProto(m, compile)
		return []any{p, fmt.Sprint(err)}
	}, nil)
}
