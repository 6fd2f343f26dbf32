package recovery

// A Rule names a safety rule of recovery that can be disabled. The model checker must find a
// violation without the rule, and none in the same world with it.
type Rule string

const (
	Intact Rule = ""
	// NoHold: budgets are open at once.
	NoHold Rule = "no-hold"
	// KnownKeys: only budgets that the older state knows are on hold.
	KnownKeys Rule = "known-keys"
	// WindowOnly: a budget opens with its next window, also while leases last.
	WindowOnly Rule = "window-only"
	// AnyGeneration: an edge follows any other generation, not only a higher one.
	AnyGeneration Rule = "any-generation"
	// UsageDropped: a reopened budget forgets the usage that the older state has.
	UsageDropped Rule = "usage-dropped"
)

// A Refutation pairs a rule with a small world in which disabling the rule causes a violation.
type Refutation struct {
	Rule   Rule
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
