package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/jsonv1"
)

// holdEffect says what the hold does to requests, and until when.
func holdEffect(h jsonv1.RecoveryHold) string {
	until := fmt.Sprintf("until %s (%s)", formatSeconds(h.UntilMs+999), formatHoldLength(h.RemainingMs))
	if h.Refills {
		return "its keys refill from empty " + until
	}
	return "it denies requests " + until
}

// describeHold describes the hold and how to end it.
func describeHold(h jsonv1.RecoveryHold) string {
	if h.Inherited {
		return fmt.Sprintf("policy %s is on hold after a recovery of the root: %s; "+
			"to end the hold, run at the root: tkcoord policy reopen %[1]s", h.Policy, holdEffect(h))
	}
	return fmt.Sprintf("policy %s is on hold after a recovery: %s; to end the hold, run: tkcoord policy reopen %[1]s",
		h.Policy, holdEffect(h))
}

// holdComments describes recovery holds in comments of a policy file.
func holdComments(holds []jsonv1.RecoveryHold) string {
	var b strings.Builder
	for _, h := range holds[:min(len(holds), maxHoldRows)] {
		for _, line := range strings.Split(strings.TrimSpace(wrapText("  ", oneLine(describeHold(h)))), "\n") {
			b.WriteString("# " + strings.TrimSpace(line) + "\n")
		}
	}
	if more := len(holds) - maxHoldRows; more > 0 {
		fmt.Fprintf(&b, "# %d more are on hold (-o json lists all)\n", more)
	}
	return b.String()
}

// plannedHoldsText warns that a plan puts policies on hold. It returns "" if there are none.
func plannedHoldsText(holds []jsonv1.RecoveryHold) (text string) {
	for _, h := range holds[:min(len(holds), maxHoldRows)] {
		text += wrapText("", fmt.Sprintf("! policy %s will be on hold, because the cluster was recovered: %s. "+
			"To open it at once, run afterwards: tkcoord policy reopen %[1]s", oneLine(h.Policy), holdEffect(h)))
	}
	if more := len(holds) - maxHoldRows; more > 0 {
		text += fmt.Sprintf("! %d more will be on hold (-o json lists all)\n", more)
	}
	return text
}

// formatHoldLength formats a duration in its two largest units, such as 5d8h or 2m30s.
func formatHoldLength(ms int64) string {
	const hour = int64(time.Hour / time.Second)
	switch s := max(1, (ms+500)/1000); {
	case s >= 24*hour:
		return fmt.Sprintf("%dd%dh", s/hour/24, s/hour%24)
	case s >= hour:
		return fmt.Sprintf("%dh%dm", s/hour, s%hour/60)
	default:
		return formatDuration(s * 1000)
	}
}
