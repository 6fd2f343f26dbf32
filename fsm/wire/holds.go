package wire

import (
	"cmp"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// HoldsToProto converts recovery holds that last beyond now, on the cluster clock.
func HoldsToProto(holds []fsm.HeldPolicy, now clock.Millis) (all []*tkcoordv1.RecoveryHold) {
	for _, h := range holds {
		w := &tkcoordv1.RecoveryHold{Policy: h.Policy, Refills: h.Refills, Inherited: h.Inherited}
		if h.Until < escrow.NoEnd {
			w.UntilMs, w.RemainingMs = int64(h.Until), int64(h.Until-now)
		}
		all = append(all, w)
	}
	return all
}

// HoldsFromProto converts the recovery holds that a parent reports to its region.
func HoldsFromProto(holds []*tkcoordv1.RecoveryHold) (all []fsm.HeldPolicy) {
	for _, h := range holds {
		all = append(all, fsm.HeldPolicy{Policy: h.Policy, Hold: fsm.Hold{Until: HoldEnd(h.UntilMs), Refills: h.Refills}})
	}
	return all
}

// HoldEnd converts the field until_ms of a recovery hold. The result is escrow.NoEnd if only an operator ends the hold.
func HoldEnd(untilMs int64) clock.Millis { return cmp.Or(clock.Millis(untilMs), escrow.NoEnd) }
