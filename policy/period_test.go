package policy

import (
	"fmt"
	"strings"
	"testing"
)

func TestDurationsNeedUnits(t *testing.T) {
	const window = "strategy: fixedWindow, limit: 5, "
	tests := []struct {
		version          int
		policy           string
		problem, warning string
	}{
		{2, window + "period: 60", "period: got 60: needs a unit: did you mean 60s?", ""},
		{2, window + `period: "60"`, "did you mean 60s?", ""},
		{2, window + "period: 60000", "write 1m if you mean ms", ""},
		{2, "strategy: gcra, limit: 5, period: 0.5", "did you mean 0.5s?", ""},
		{2, window + "period: 1m, blockFor: 900", "blockFor: got 900: needs a unit", ""},
		{2, window + "period: 1m, windows: {w: {" + window + "period: 1}}", "did you mean 1s?", ""},
		{2, window + "period: 60ms", "", ""},
		{2, window + "windowMs: 60", "", ""},
		{1, window + "period: 60", "", "read as 60 ms: did you mean 60s?"},
		{1, window + "period: 86400", "", "did you mean 86400s?"},
		{1, window + "period: 60000", "", ""},
		{1, window + "period: 2500", "", ""},
	}
	for _, tt := range tests {
		f, err := Parse("test", fmt.Appendf(nil, "version: %d\nlimiters:\n  p: {%s}\n", tt.version, tt.policy))
		if (err != nil) != (tt.problem != "") || !strings.Contains(fmt.Sprint(err), tt.problem) {
			t.Errorf("version %d, %s: got the error %v, want %q", tt.version, tt.policy, err, tt.problem)
		}
		if got := f.Warnings.Error(); (got != "") != (tt.warning != "") || !strings.Contains(got, tt.warning) {
			t.Errorf("version %d, %s: got the warning %q, want %q", tt.version, tt.policy, got, tt.warning)
		}
	}
}
