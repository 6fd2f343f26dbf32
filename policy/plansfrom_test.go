package policy

import (
	"fmt"
	"strings"
	"testing"
)

func TestFileWithAReusedPlan(t *testing.T) {
	const remedies = "test:4: policy \"b\": plans: \"a\" has the plan \"pro\" too, and a plan that is stored there would not apply " +
		"under \"b\": write `plansFrom: a` in \"b\" if both policies have the same customers, or `plansFrom: b` if it has other customers"
	for _, c := range []struct{ first, second, problem, warning string }{
		{"", "", remedies, ""},
		{"", "plansFrom: a, ", "", ""},
		{"plansFrom: b, ", "", "", ""},
		{"", "plansFrom: b, ", "", ""},
		{"plansFrom: a, ", "", "", remedies},
		{"plansFrom: b, ", "plansFrom: a, ", "stores no plans itself", ""},
	} {
		const definition = "{%slimit: 1, period: 1s, plans: {pro: {}}}"
		const file = "version: 2\npolicies:\n  a: " + definition + "\n  b: " + definition
		f, err := Parse("test", fmt.Appendf(nil, file, c.first, c.second))
		if (err == nil) != (c.problem == "") || !strings.Contains(fmt.Sprint(err), c.problem) {
			t.Errorf("%+v: got %v", c, err)
		}
		if warnings := f.Warnings.List; (len(warnings) == 0) != (c.warning == "") || !strings.Contains(fmt.Sprint(warnings), c.warning) {
			t.Errorf("%+v: got the warnings %v", c, warnings)
		}
	}
}
