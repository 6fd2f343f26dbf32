package wire

import (
	"fmt"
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
		"Between %s and %s, keys beyond maxKeys or the state budget were admitted. The list lacks that usage, and may lack those keys.",
	},
	fsm.GapForgotten: {
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_FORGOTTEN, "A change of the policy has forgotten usage from between %s and %s.",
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
}

// periodDoubts lists the reasons for which the usage in one ended period may be too low, each with a sentence.
var periodDoubts = []struct {
	reason  tkcoordv1.IncompleteReason
	applies func(*tkcoordv1.PreviousPeriod) bool
	message string
}{
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_ASSUMED, func(p *tkcoordv1.PreviousPeriod) bool { return p.Assumed > 0 },
		"Some keys may have used more than is known, by at most their assumed units. Nobody is left to report those.",
	},
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_UNREPORTED,
		func(p *tkcoordv1.PreviousPeriod) bool { return p.Unreported > 0 || p.AwaitsHome },
		"Edges or regions have not reported the final usage of some keys yet. Read the list again later.",
	},
	{
		tkcoordv1.IncompleteReason_INCOMPLETE_REASON_RESERVED, func(p *tkcoordv1.PreviousPeriod) bool { return p.Reserved > 0 },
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
	if req.Selection != tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS {
		return
	}
	for _, doubt := range periodDoubts {
		x := &tkcoordv1.Incomplete{Reason: doubt.reason, Message: doubt.message}
		for _, s := range res.Keys {
			if hasPeriod(s, doubt.applies) {
				x.Keys++
			}
		}
		if x.Keys > 0 {
			res.Incomplete = append(res.Incomplete, x)
		}
	}
}

// hasPeriod reports whether a key has an ended period, in any window of its policy, for which matches is true.
func hasPeriod(s *tkcoordv1.KeyStatus, matches func(*tkcoordv1.PreviousPeriod) bool) bool {
	for _, w := range append([]*tkcoordv1.KeyStatus{s}, s.Windows...) {
		for _, p := range [...]*tkcoordv1.PreviousPeriod{w.Previous, w.BeforePrevious} {
			if p != nil && matches(p) {
				return true
			}
		}
	}
	return false
}

// ReleaseAssumedResponse converts the result of an fsm.ReleaseAssumed, or of its plan.
func ReleaseAssumedResponse(r fsm.Released) *tkcoordv1.ReleaseAssumedResponse {
	var risks []string
	if r.Keys > 0 {
		risks = append(risks, fmt.Sprintf("The assumed units may have been admitted, so the keys may exceed their limits once, "+
			"together by at most %d.", r.Units))
	}
	if r.Sketch {
		risks = append(risks, "Each key beyond maxKeys, which only a sketch has counted, may use its whole limit again.")
	}
	return &tkcoordv1.ReleaseAssumedResponse{Keys: r.Keys, Units: int64(r.Units), Sketch: r.Sketch, Risk: strings.Join(risks, " ")}
}
