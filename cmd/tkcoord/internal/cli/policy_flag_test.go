package cli

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/policy"
)

func TestPolicyFlagRefusesImpossibleNames(t *testing.T) {
	longest := strings.Repeat("x", policy.MaxNameLen)
	if _, err := policyset.ParseName(longest); err != nil {
		t.Errorf("the longest name of a policy: %v", err)
	}
	for _, names := range []string{" ", "a, ", "*s", "a**", "a\tb", longest + "x"} {
		tkcoord(t, "region", "add", "eu", "--policy", names).wants(t, exitUsage, `.*--policy: .*\n`)
		tkcoord(t, "cert", "edge", "shop", "--dir", t.TempDir(), "--policy", names).wants(t, exitUsage, `.*--policy: .*\n`)
	}
}
