package recovery

// A Rule names a safety rule of recovery that can be disabled. The model checker must find a
// violation without the rule, and none in the same world with it.
type Rule string

const (
	Intact Rule = ""
	// NoHold opens all budgets immediately after a recovery.
	NoHold Rule = "no-hold"
	// KnownKeys holds only the budgets that the recovered state contains.
	KnownKeys Rule = "known-keys"
	// WindowOnly opens a budget with its next window, even if earlier leases have not expired.
	WindowOnly Rule = "window-only"
	// AnyGeneration lets an edge follow any other generation, and not only a higher one.
	AnyGeneration Rule = "any-generation"
	// UsageDropped makes a reopened budget forget the usage in the recovered state.
	UsageDropped Rule = "usage-dropped"
)

// A Refutation pairs a rule with a small world in which disabling the rule causes a violation.
type Refutation struct {
	Rule   Rule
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

// Refutations lists the rules.
func Refutations() []Refutation {
	short, jumping, reopening := Small(), Jumping(), Reopening()
	short.Ticks, jumping.Ticks, reopening.Ticks = 2, 2, 1
	return []Refutation{
		{NoHold, short, 6, "Apart"},
		{KnownKeys, short, 6, "Apart"},
		{WindowOnly, jumping, 7, "Apart"},
		{AnyGeneration, short, 14, "Apart"},
		{UsageDropped, reopening, 10, "G1"},
	}
}

// Rules lists the rules that can be broken.
func Rules() (all []Rule) {
	for _, r := range Refutations() {
		all = append(all, r.Rule)
	}
	return all
}
