package policy

import (
	"errors"
	"fmt"
)

var errShadowDomain = errors.New("does not apply to a domain: set it in a rule, or in the policy that the rule names")

// readShadow reads the key shadow of a policy or a window into p.
func (m section) readShadow(p *Policy) {
	p.Shadow = m.boolean("shadow")
	if p.checkShadow() != nil {
		m.reject(m.line, m.at.to("shadow"), "%v", errShadowDomain)
	}
}

// checkShadow returns an error if p is in shadow mode although its kind has no limit.
func (p *Policy) checkShadow() error {
	if p.Shadow && p.Kind == Domain {
		return fmt.Errorf("shadow %w", errShadowDomain)
	}
	return nil
}

// shadow writes the key shadow.
func (w *writer) shadow(p *Policy) {
	if p.Shadow {
		w.word("shadow", "true", "")
	}
}

const (
	noteShadow = "not enforced (shadow mode): requests over the limit and blocked keys are admitted and reported"
	// noteEnforced is for a policy that leaves shadow mode.
	noteEnforced      = "enforcement starts immediately, with the counts and blocks from shadow mode: keys over the limit are denied"
	noteShadowStarts  = "enforcement stops immediately (shadow mode): requests over the limit and blocked keys are admitted and reported"
	noteShadowPermits = "locks and semaphores under this policy stay enforced, because shadow mode would break mutual exclusion"
)

// effectsOnShadow returns the notes that say whether n is enforced. o is the policy before the change, or
// nil if n is new.
func effectsOnShadow(o, n *Policy) (notes []string) {
	switch {
	case o == nil && n.Shadow:
		notes = append(notes, noteShadow)
	case o == nil || o.Shadow == n.Shadow:
		return nil
	case n.Shadow:
		notes = append(notes, noteShadowStarts)
	default:
		return []string{noteEnforced}
	}
	if n.Serves(Acquire) {
		notes = append(notes, noteShadowPermits)
	}
	return notes
}
