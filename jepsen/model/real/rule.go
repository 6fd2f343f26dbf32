package real

// A Rule names a safety rule that can be disabled. The model checker must find a violation without
// the rule, and none in the same world with it. This shows both that the rule is needed and that
// the checks can fail. Rules are disabled in the model around the real code, which imitates a
// program that lacks the rule.
type Rule string

// Rules of time. Those of an engine are where it is.
const (
	Intact Rule = "" // no rule is broken

	// NoMargin: a holder spends for the whole ttl on its own clock; with SlotNoMargin
	// it keeps its slot for so long.
	NoMargin     Rule = "no-margin"
	SlotNoMargin Rule = "slot-no-margin"
	// EarlyStamp: the leader reads the stamp before the batch is closed.
	EarlyStamp Rule = "early-stamp"
	// WallClock: a new leader continues from its wall clock, which is ahead, and with
	// SlotWallClock reclaims slots by that.
	WallClock     Rule = "wall-clock"
	SlotWallClock Rule = "slot-wall-clock"
	// NoBarrier: a new leader continues from the pair it has, though there are
	// entries that it has not applied.
	NoBarrier Rule = "no-barrier"
	// KeptStamp: a node never stamps less than it once stamped, also when it leads
	// again and others have led meanwhile.
	KeptStamp Rule = "kept-stamp"
)

// A Refutation pairs a rule with a small world in which disabling the rule causes a violation.
type Refutation struct {
	Rule Rule
	// Intact is the world in which everything holds, and Broken the same without
	// the rule.
	Intact World
	Steps  int    // of the counterexample
	Breaks string // what it breaks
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

// refuted returns a rule of the public calls, with one node unless set says more.
func refuted(traffic string, rule Rule, steps int, breaks string, set func(*World)) Refutation {
	w := SmallCalls()
	w.Traffic, w.Leaders = []string{traffic}, 1
	set(&w)
	return Refutation{rule, w, steps, breaks}
}
