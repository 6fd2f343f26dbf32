package wire

import (
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// MaxReportedOutlooks bounds the policies whose outlooks a region reports to its parent.
const MaxReportedOutlooks = 500

// OutageReasonName returns the name of a reason in metrics, in JSON and in the guide, such as "no-home". It is "" for the zero reason.
func OutageReasonName(r tkcoordv1.OutageReason) string {
	if r == tkcoordv1.OutageReason_OUTAGE_REASON_UNSPECIFIED {
		return ""
	}
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(r.String(), "OUTAGE_REASON_")), "_", "-")
}

// UnservedByReason returns the positive counts of x.UnservedByReason, by OutageReasonName.
func UnservedByReason(x *tkcoordv1.PolicyOutlook) map[string]int64 {
	counts := make(map[string]int64)
	for reason, n := range x.UnservedByReason {
		if n > 0 {
			counts[OutageReasonName(tkcoordv1.OutageReason(reason))] = n
		}
	}
	return counts
}

// DescribeOutageReason returns a few words for an operator. They are "" for the zero reason and for an unknown one.
func DescribeOutageReason(r tkcoordv1.OutageReason) string { return outageReasonTexts[r] }

var outageReasonTexts = map[tkcoordv1.OutageReason]string{
	tkcoordv1.OutageReason_OUTAGE_REASON_NO_HOME:       "keys have no home here",
	tkcoordv1.OutageReason_OUTAGE_REASON_ESCROW:        "escrows would run out",
	tkcoordv1.OutageReason_OUTAGE_REASON_NEEDS_ROOT:    "only the root can decide",
	tkcoordv1.OutageReason_OUTAGE_REASON_OVER_HALF:     "keys exceed half their limit",
	tkcoordv1.OutageReason_OUTAGE_REASON_OVER_FALLBACK: "keys exceed the fallback",
	tkcoordv1.OutageReason_OUTAGE_REASON_STACK:         "another limit in the stack",
}

// LimitOutlooks returns r, or a copy that has only the first MaxReportedOutlooks of its policies. r may be nil.
func LimitOutlooks(r *tkcoordv1.RecentRequests) *tkcoordv1.RecentRequests {
	if len(r.GetPolicies()) <= MaxReportedOutlooks {
		return r
	}
	return &tkcoordv1.RecentRequests{Total: r.Total, Local: r.Local, Policies: slices.Clone(r.Policies[:MaxReportedOutlooks])}
}
