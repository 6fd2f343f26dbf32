package fsm

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// No change may leave an Envoy rule with a plan that its policy lacks.
func TestRulesNeedTheirPlans(t *testing.T) {
	const (
		rules       = "domains: {d: {user: {policy: api, plan: pro}}}\n"
		withPlan    = "policies: {api: {limit: 1, period: 1s, plans: {pro: {limit: 2}}}}"
		withoutPlan = "policies: {api: {limit: 1, period: 1s}}"
	)
	j := &journal{t: t, m: New()}
	j.apply(Bootstrap{ClusterID: "c", Settings: DefaultSettings(), At: 5})
	for _, step := range []struct {
		file    string
		refused bool
	}{{rules + withoutPlan, true}, {rules, false}, {withoutPlan, true}, {withPlan, false}, {withoutPlan, true}} {
		f, err := policy.Parse("f", []byte(step.file))
		if err != nil {
			t.Fatal(err)
		}
		err = j.apply(Policies{Put: f.Policies}).Results[0].Err
		if (err != nil) != step.refused || err != nil && !strings.Contains(err.Error(), `the rule "user" of "d/"`) {
			t.Errorf("%s: got %v", step.file, err)
		}
	}
}
