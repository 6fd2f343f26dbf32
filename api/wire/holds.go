package wire

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// HoldsToProto converts recovery holds that last beyond now, on the cluster clock.
func HoldsToProto(holds []fsm.HeldPolicy, now clock.Millis) (all []*tkcoordv1.RecoveryHold) {
	for _, h := range holds {
		all = append(all, &tkcoordv1.RecoveryHold{
			Policy: h.Policy, UntilMs: int64(h.Until), RemainingMs: int64(h.Until - now), Refills: h.Refills, Inherited: h.Inherited,
		})
	}
	return all
}

// HoldsFromProto converts the recovery holds that a parent reports to its region.
func HoldsFromProto(holds []*tkcoordv1.RecoveryHold) (all []fsm.HeldPolicy) {
	for _, h := range holds {
		all = append(all, fsm.HeldPolicy{Policy: h.Policy, Hold: fsm.Hold{Until: clock.Millis(h.UntilMs), Refills: h.Refills}})
	}
	return all
}
