package real

// A Rule names a safety rule that can be disabled. The model checker must find a violation without
// the rule, and none in the same world with it. This shows both that the rule is needed and that
// the checks can fail. Rules are disabled in the model around the real code, which imitates a
// program that lacks the rule.
type Rule string

// These rules concern time. The rules of an engine are declared in its file.
const (
	Intact Rule = "" // no rule is broken

	// NoMargin lets a holder spend credits for the whole TTL on its own clock. SlotNoMargin does the same for a slot.
	NoMargin     Rule = "no-margin"
	SlotNoMargin Rule = "slot-no-margin"
	// EarlyStamp makes the leader read the timestamp of a batch before the batch is closed.
	EarlyStamp Rule = "early-stamp"
	// WallClock makes a new leader continue from its wall clock, which is ahead. SlotWallClock does the same for slots.
	WallClock     Rule = "wall-clock"
	SlotWallClock Rule = "slot-wall-clock"
	// NoBarrier lets a new leader derive the cluster time from its state before it has applied all entries.
	NoBarrier Rule = "no-barrier"
	// KeptStamp makes a node never issue a lower timestamp than before, even if other nodes have been the leader since.
	KeptStamp Rule = "kept-stamp"
)

// A Refutation pairs a rule with a small world in which disabling the rule causes a violation.
type Refutation struct {
	Rule Rule
	// Intact is the world in which every invariant holds. The method Broken returns the same world without the rule.
	Intact World
	Steps  int    // the length of the counterexample
	Breaks string // the invariant that the counterexample violates
}

// Broken returns the world without the rule.
func (r Refutation) Broken() World {
	w := r.Intact
	w.Rule = r.Rule
	return w
}

// Refutations lists the rules of all engines with worlds that are as small as
// possible.
func Refutations() (all []Refutation) {
	for _, e := range engines {
		if e.rules != nil {
			all = append(all, e.rules()...)
		}
	}
	return all
}

// Rules lists the rules that can be broken.
func Rules() (all []Rule) {
	for _, r := range Refutations() {
		all = append(all, r.Rule)
	}
	return all
}

// refuted returns the refutation of a rule of the public calls. Its world has one node, unless set changes that.
func refuted(traffic string, rule Rule, steps int, breaks string, set func(*World)) Refutation {
	w := SmallCalls()
	w.Traffic, w.Leaders = []string{traffic}, 1
	set(&w)
	return Refutation{rule, w, steps, breaks}
}
