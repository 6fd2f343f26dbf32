package policy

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
