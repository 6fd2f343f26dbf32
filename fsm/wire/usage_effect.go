package wire

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// PreviewPoliciesResponse converts the results of fsm.View.PreviewPolicies.
func PreviewPoliciesResponse(version uint64, effects []fsm.UsageEffect) *tkcoordv1.PreviewPoliciesResponse {
	res := &tkcoordv1.PreviewPoliciesResponse{Version: version}
	for _, e := range effects {
		res.Effects = append(res.Effects, &tkcoordv1.UsageEffect{
			Policy: e.Policy, Window: e.Window, Keys: int64(e.Keys), Units: int64(e.Units), KeyRecords: int64(e.KeyRecords),
			EndedPeriods: int64(e.EndedPeriods), Sketch: e.Sketch,
			NeedsConsent: e.NeedsConsent, PlanRecords: int64(e.PlanRecords), DeniedKeys: int64(e.DeniedKeys),
			RecordsKeptUntilMs: int64(e.RecordsKeptUntil), RestoredKeyRecords: int64(e.RestoredKeyRecords),
			DelegatedKeys: int64(e.DelegatedKeys),
		})
	}
	return res
}
