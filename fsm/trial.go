package fsm

import "github.com/tkcoord/tkcoord/internal/mutant"

// A next format for tests of the change from one format to the next. It has a new
// command, a new field in the state and a changed rule. It is always one above
// newest, and only builds with the tag nextformat have it.
const trialFormat = newest + 1

// Trial is the new command. It only counts how often it was executed.
type Trial struct{}

func (Trial) kind() Kind             { return KindTrial }
func (Trial) append(b []byte) []byte { return b }

var trialCommand = func() command {
	c := commandOf(KindTrial, func(*reader) Trial { return Trial{} }, itself, func(m *Machine, _ Trial) Result {
		m.trials++
		return Result{}
	})
	c.since = trialFormat
	return c
}()

// Validate finds nothing.
func (Trial) Validate() error { return nil }

// RuleEverywhere is a deliberate bug for tests of the trial format: it also applies the changed rule to
// entries of older formats.
const RuleEverywhere mutant.Name = "rule-everywhere"

// sparing is the changed rule: a grant is one credit smaller than the wish, if that
// meets the need. Replicas that do not begin with it at the same entry have different
// states.
func (f Format) sparing() bool {
	return HasTrial && (f >= trialFormat || mutant.Active(RuleEverywhere))
}
