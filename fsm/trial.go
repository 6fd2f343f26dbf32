package fsm

import "github.com/tkcoord/tkcoord/internal/mutant"

// A next format for tests of the change from one format to the next. It has a new
// command, a new field in the state and a changed rule. It is always one above
// newest, and only builds with the tag nextformat have it.
const nextFormat = currentFormat + 1

// UpgradeProbe is the new command. It only counts how often it was executed.
type UpgradeProbe struct{}

func (UpgradeProbe) kind() Kind             { return KindUpgradeProbe }
func (UpgradeProbe) append(b []byte) []byte { return b }

var upgradeProbeCommand = func() commandSpec {
	c := newCommandSpec(KindUpgradeProbe, func(*reader) UpgradeProbe { return UpgradeProbe{} }, asCommand, func(m *Machine, _ UpgradeProbe) Result {
		m.upgradeProbes++
		return Result{}
	})
	c.since = nextFormat
	return c
}()

// Validate finds nothing.
func (UpgradeProbe) Validate() error { return nil }

// RuleEverywhere is a deliberate bug for tests of the trial format: it also applies the changed rule to
// entries of older formats.
const RuleEverywhere mutant.Name = "rule-everywhere"

// shrinksGrants is the changed rule: a grant is one credit smaller than the wish, if that
// meets the need. Replicas that do not begin with it at the same entry have different
// states.
func (f Format) shrinksGrants() bool {
	return HasNextFormat && (f >= nextFormat || mutant.Active(RuleEverywhere))
}
