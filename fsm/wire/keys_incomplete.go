package wire

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// gapReasons has the reason of each kind of gap, and a sentence that needs its start and its end.
var gapReasons = map[fsm.GapReason]struct {
	reason tkcoordv1.IncompleteReason
	format string
}{
	fsm.GapTooManyKeys: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_TOO_MANY_KEYS,
		"Between %s and %s, keys beyond maxKeys or the maximum state size were admitted. " +
			"The list lacks that usage, and may lack those keys.",
	},
	fsm.GapForgotten: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_FORGOTTEN,
		"A change of the policy, or of a key's billing period, has forgotten usage from between %s and %s.",
	},
	fsm.GapRecovery: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_RECOVERY,
		"The cluster was recovered or restored, and lacks what was admitted or corrected between %s and %s.",
	},
	fsm.GapLostRegion: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_LOST_REGION,
		"A home region was lost before it had reported what it admitted between %s and %s.",
	},
	fsm.GapFallback: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_FALLBACK,
		"A region was cut off between %s and %s. What the policy's fallback admitted there is not counted.",
	},
	fsm.GapShadow: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_SHADOW,
		"Shadow mode applied between %s and %s. What it admitted beyond the limit is not counted.",
	},
}

// A doubt is a reason for which the usage of one key may be too low.
type doubt struct {
	reason tkcoordv1.IncompleteReason
	// applies is called with the key's status under its policy, and under each further window.
	applies func(*tkcoordv1.KeyStatus) bool
	message string
}

// currentDoubts concern the current windows.
var currentDoubts = []doubt{{
	tkcoordv1.IncompleteReason_INCOMPLETE_REASON_ASSUMED, func(s *tkcoordv1.KeyStatus) bool { return s.Assumed > 0 || s.Released > 0 },
	"Some keys may have used more than is known, by at most their assumed and released units.",
}}

// periodDoubts concern the ended periods.
var periodDoubts = []doubt{
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_ASSUMED, inAnyPeriod(func(p *tkcoordv1.PreviousPeriod) bool { return p.Assumed > 0 }),
		"Some keys may have used more than is known, by at most their assumed units. Nobody is left to report those.",
	},
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_UNREPORTED,
		inAnyPeriod(func(p *tkcoordv1.PreviousPeriod) bool { return p.Unreported > 0 || p.AwaitsHome }),
		"Edges or regions have not reported the final usage of some keys yet. Read the list again later.",
	},
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_RESERVED,
		inAnyPeriod(func(p *tkcoordv1.PreviousPeriod) bool { return p.Reserved > 0 }),
		"Some keys have reservations that are not settled yet. Read the list again later.",
	},
}

// AddIncomplete says in res, the response to req, why its usage may be incomplete. gaps is the result of View.ListGaps.
func AddIncomplete(res *tkcoordv1.ListKeysResponse, req *tkcoordv1.ListKeysRequest, gaps []fsm.Gap) {
	if req.OmitUsage {
		return
	}
	format := func(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }
	for _, g := range gaps {
		x := &tkcoordv1.Incomplete{Reason: gapReasons[g.Reason].reason, StartMs: int64(g.Start), EndMs: int64(g.End)}
		x.Message = fmt.Sprintf(gapReasons[g.Reason].format, format(x.StartMs), format(x.EndMs))
		res.Incomplete = append(res.Incomplete, x)
	}
	doubts := currentDoubts
	if req.Selection == tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS {
		doubts = periodDoubts
	}
	for _, d := range doubts {
		x := &tkcoordv1.Incomplete{Reason: d.reason, Message: d.message}
		for _, s := range res.Keys {
			if d.applies(s) || slices.ContainsFunc(s.Windows, d.applies) {
				x.Keys++
			}
		}
		if x.Keys > 0 {
			res.Incomplete = append(res.Incomplete, x)
		}
	}
}

// inAnyPeriod returns a function that reports whether a status has an ended period for which matches is true.
func inAnyPeriod(matches func(*tkcoordv1.PreviousPeriod) bool) func(*tkcoordv1.KeyStatus) bool {
	return func(s *tkcoordv1.KeyStatus) bool {
		for _, p := range [...]*tkcoordv1.PreviousPeriod{s.Previous, s.BeforePrevious} {
			if p != nil && matches(p) {
				return true
			}
		}
		return false
	}
}

// ReleaseAssumedResponse converts the result of an fsm.ReleaseAssumed, or of its plan.
func ReleaseAssumedResponse(r fsm.Released) *tkcoordv1.ReleaseAssumedResponse {
	var risks []string
	if r.Keys > 0 {
		risks = append(risks, fmt.Sprintf("The assumed units may have been admitted, so the keys may exceed their limits once, "+
			"together by at most %d.", r.Units))
	}
	if r.Sketch {
		risks = append(risks, "Each key that only a sketch has counted may use its whole limit again.")
	}
	return &tkcoordv1.ReleaseAssumedResponse{Keys: r.Keys, Units: int64(r.Units), Sketch: r.Sketch, Risk: strings.Join(risks, " ")}
}
