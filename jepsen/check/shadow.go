package check

import (
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// shadowMode checks that a policy in shadow mode neither denies a stack nor admits one that its enforced part has
// not allowed. That the admitted stacks keep the enforced limit is checked by centralLimiter. The nodes of a run fail
// closed.
func shadowMode(x *Case, p *problems) {
	total, undecided := 0, 0
	for _, c := range x.History {
		for _, s := range c.Stacks {
			at := Problem{At: s.Sent, Client: c.Client, Budget: history.Budget{Policy: s.Policy, Key: s.Key}.String()}
			total++
			isUndecided := s.Decision.Reason.Undecided()
			if isUndecided {
				undecided++
			}
			switch {
			case s.AllInShadow && !s.Decision.Allowed:
				p.add(at, "a stack whose parts are all in shadow mode is denied: %+v", s.Decision)
			case s.AllInShadow:
			case isUndecided && s.Decision.Allowed:
				p.add(at, "a stack with an enforced part is admitted although nobody has decided it: %+v", s.Decision)
			case isUndecided:
			case len(s.Parts) != 2 || !s.Parts[0].Allowed:
				p.add(at, "the part in shadow mode is not reported as allowed: %+v", s.Parts)
			case s.Parts[1].Unenforced || s.Decision.Allowed != (s.Parts[1].Reason == strategy.ReasonNone):
				p.add(at, "a stack is answered %+v, and its enforced part %+v", s.Decision, s.Parts[1])
			}
		}
	}
	p.noteEvidence(total)
	p.stat("stacks", "%d, of which %d were not decided and %d were allowed only by shadow mode", total, undecided, x.shadowedStacks())
}

// shadowedStacks returns the number of stacks with an enforced part that only shadow mode has allowed.
func (x *Case) shadowedStacks() (n int) {
	for _, c := range x.History {
		for _, s := range c.Stacks {
			if !s.AllInShadow && s.Decision.Shadowed() {
				n++
			}
		}
	}
	return n
}
