package cli

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// holdEffect says what the hold does to requests, and until when.
func holdEffect(h jsonv1.RecoveryHold) string {
	return health.DescribeHoldEffect(&tkcoordv1.RecoveryHold{UntilMs: h.UntilMs, RemainingMs: h.RemainingMs, Refills: h.Refills})
}

// holdComments describes recovery holds in comments of a policy file.
func holdComments(holds []*tkcoordv1.RecoveryHold) string {
	var b strings.Builder
	for _, h := range holds[:min(len(holds), maxHoldRows)] {
		for _, line := range strings.Split(strings.TrimSpace(wrapText("  ", oneLine(health.Describe(health.OfHold(h))))), "\n") {
			b.WriteString("# " + strings.TrimSpace(line) + "\n")
		}
	}
	if more := len(holds) - maxHoldRows; more > 0 {
		fmt.Fprintf(&b, "# %d more are on hold (-o json lists all)\n", more)
	}
	return b.String()
}

// expectedHoldsText warns that a preview puts policies on hold. It returns "" if there are none.
func expectedHoldsText(holds []jsonv1.RecoveryHold) (text string) {
	for _, h := range holds[:min(len(holds), maxHoldRows)] {
		text += wrapText("", fmt.Sprintf("! policy %s will be on hold, because the cluster was recovered: %s. "+
			"To open it at once, run afterwards: tkcoord policy reopen %[1]s", oneLine(h.Policy), holdEffect(h)))
	}
	if more := len(holds) - maxHoldRows; more > 0 {
		text += fmt.Sprintf("! %d more will be on hold (-o json lists all)\n", more)
	}
	return text
}
