package health

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// OfHold returns the condition of a policy that is on hold after a recovery.
func OfHold(h *tkcoordv1.RecoveryHold) *Condition {
	of, where := "", ""
	if h.Inherited {
		of, where = " of the root", " at the root"
	}
	return newCondition(RecoveryHold, "", fmt.Sprintf("policy %s is on hold after a recovery%s: %s", h.Policy, of, DescribeHoldEffect(h)),
		fmt.Sprintf("to end the hold, except that of a concurrency limit, run%s: tkcoord policy reopen %s", where, h.Policy))
}

// OfAwaitedRegion returns the condition of a recovered root whose region has not returned the keys that were delegated to it.
func OfAwaitedRegion(name string) *Condition {
	return newCondition(RegionAwaited, "", "region "+name+" may still decide keys that were delegated before the recovery; "+
		"until it has returned them, the holds of policies that delegate keys do not end, and no key gets a home",
		"let the region reach this cluster or, if it is lost, run: tkcoord region remove "+name+" --destroyed")
}

// DescribeHoldEffect says what a hold does to requests, and until when.
func DescribeHoldEffect(h *tkcoordv1.RecoveryHold) string {
	if h.UntilMs == 0 {
		return "it denies requests until " + FormatHoldEnd(0)
	}
	until := fmt.Sprintf("until %s (%s)", FormatHoldEnd(h.UntilMs), FormatHoldLength(h.RemainingMs))
	if h.Refills {
		return "its keys refill from empty " + until
	}
	return "it denies requests " + until
}

// FormatHoldEnd formats the field until_ms of a hold, so that it can follow the word "until".
func FormatHoldEnd(untilMs int64) string {
	if untilMs == 0 {
		return "it is reopened"
	}
	return formatTime(time.UnixMilli(untilMs + 999))
}

// FormatHoldLength formats the field remaining_ms of a hold in its two largest units, such as 5d8h or 2m30s.
func FormatHoldLength(ms int64) string {
	const hour = int64(time.Hour / time.Second)
	switch s := max(1, (ms+500)/1000); {
	case ms == 0:
		return "an unlimited time"
	case s >= 24*hour:
		return fmt.Sprintf("%dd%dh", s/hour/24, s/hour%24)
	case s >= hour:
		return fmt.Sprintf("%dh%dm", s/hour, s%hour/60)
	default:
		return (time.Duration(s) * time.Second).String()
	}
}
