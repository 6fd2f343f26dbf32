package shares

import "github.com/tkcoord/tkcoord/jepsen/model"

// A Refutation pairs a rule with a small world in which disabling the rule causes a violation.
type Refutation struct {
	Rule           Rule
	Broken, Intact model.Runner
	Steps          int    // of the counterexample
	Breaks         string // what it breaks
}

// Small returns a world with one edge and slots.
func Small() World { return World{Edges: 1, Ticks: 1, Limit: 1, TTL: 1, Slots: true} }

// Refutations lists the rules.
func Refutations() []Refutation {
	var all []Refutation
	add := func(r Rule, steps int, breaks string, change func(*World)) {
		intact := Small()
		change(&intact)
		broken := intact
		broken.Rule = r
		all = append(all, Refutation{r, model.Bind(&broken), model.Bind(&intact), steps, breaks})
	}
	still := func(w *World) { w.Ticks, w.Overtakes = 0, true } // no time passes
	late := func(w *World) { w.Overtakes = true }
	long := func(w *World) { w.Ticks, w.TTL = 2, 2 }

	add(PushExtends, 6, "InFlight", late)
	add(Torn, 12, "InFlight", still)
	add(AnyOrder, 12, "InFlight", still)
	add(QuietBirth, 9, "InFlight", late)
	add(AnyAcknowledged, 10, "InFlight", still)
	add(SlotsApart, 2, "InFlight", still)
	add(ShareOnly, 8, "InFlight", still)
	add(ShareAndUse, 8, "InFlight", still)
	add(LookFirst, 12, "InFlight", still)
	add(ReadLate, 11, "InFlight", func(w *World) { w.Ticks, w.Steps = 2, true })
	add(FromResponse, 6, "InFlight", func(*World) {})
	add(GoesOn, 6, "InFlight", func(*World) {})
	add(CancelLate, 7, "InFlight", func(w *World) { w.Ticks, w.TTL, w.Abort = 2, 2, 1 })
	add(FenceTakes, 7, "Agree", func(*World) {})
	add(EndShortened, 8, "InFlight", func(w *World) { w.TTL, w.Shortens = 2, 1 })
	add(OldShare, 11, "InFlight", func(w *World) { long(w); w.Sessions = 1 })
	add(AnyName, 11, "InFlight", func(w *World) { long(w); w.Sessions = 1 })
	add(OldDeadline, 11, "InFlight", func(w *World) { w.TTL, w.Sessions, w.Shortens = 2, 1, 1 })
	add(OpensAtOnce, 6, "InFlight", func(w *World) { w.Restores = 1 })
	add(SameNumbers, 9, "Agree", func(w *World) { w.Restores = 1 })
	add(Forgotten, 6, "InFlight", func(w *World) { w.Remakes = 1 })
	add(ResponseAfterLeave, 10, "InFlight", func(w *World) { w.Leave = true })
	add(LowerIfAsked, 7, "InFlight", func(w *World) { w.Slots, w.Limit, w.Lowers = false, 2, 1 })
	add(NoStretch, 6, "InFlight", func(w *World) { w.Jumps = 1 })

	region := func(r Rule, steps int, intact Regions) {
		broken := intact
		broken.Rule = r
		all = append(all, Refutation{r, model.Bind(&broken), model.Bind(&intact), steps, "InFlight"})
	}
	nested := Regions{Limit: 1, TTL: 1, Below: 1, Edge: true}
	region(ReportsUses, 14, nested)
	region(ReportsShares, 14, nested)
	region(BeforeLog, 14, nested)
	region(LongerTTL, 9, Regions{Limit: 1, TTL: 1, Below: 2, Ticks: 1, Edge: true, NoDecrease: true})
	region(LongerSlot, 6, Regions{Limit: 1, TTL: 1, Below: 2, Ticks: 1, Slots: true})
	return all
}

// Rules lists the rules that can be broken in a World.
func Rules() []Rule {
	return []Rule{
		PushExtends, Torn, AnyOrder, QuietBirth, AnyAcknowledged, SlotsApart, ShareOnly, ShareAndUse, LookFirst,
		ReadLate, FromResponse, GoesOn, CancelLate,
		FenceTakes, EndShortened, OldShare, AnyName, OldDeadline, OpensAtOnce, SameNumbers, Forgotten, ResponseAfterLeave,
		LowerIfAsked, NoStretch,
	}
}

// RegionRules lists the rules that can be broken in Regions.
func RegionRules() []Rule {
	return []Rule{ReportsUses, ReportsShares, BeforeLog, LongerTTL, LongerSlot}
}
