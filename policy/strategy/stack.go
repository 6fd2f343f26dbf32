package strategy

// MaxDimensions bounds the parts of one request.
const MaxDimensions = 64

// Need says how many parts of a request must admit it.
type Need uint8

const (
	// All requires every part to admit the request. If one denies it, none is charged.
	All Need = iota + 1
	// Any requires at least one part to admit the request. Only the parts that admit it are charged.
	Any
)

// A StackDecision is the outcome of one request that is subject to several limits, called its
// parts.
type StackDecision struct {
	// Parts holds one decision per part. Allowed says whether that part alone would admit the
	// request. Remaining is what the part has left after the request, so it is unchanged for a part
	// that was not charged.
	Parts []Decision
	// Binding is the index of the part that determines the overall decision. For an admitted
	// request, that is the admitting part with the fewest units left (All) or the most (Any). For a
	// denied request, it is the denying part with the longest wait (All) or the shortest (Any). Ties
	// go to the first part.
	Binding int
	// ShadowReason is the reason with which the request would have been denied, if it is allowed only
	// because of shadow mode. Otherwise it is ReasonNone, as it is if nobody has decided the parts in
	// shadow mode.
	ShadowReason Reason
}

// Combine builds a StackDecision from the decisions of one or more parts.
func Combine(need Need, parts []Decision) StackDecision {
	v := StackDecision{Parts: parts, ShadowReason: need.shadowReason(parts)}
	for i := range parts {
		if need.binds(&parts[i], &parts[v.Binding]) {
			v.Binding = i
		}
	}
	return v
}

// CombineMixed is like Combine for a request that needs all of its parts, except that it needs only one of those for
// whose index isAlternative is true.
func CombineMixed(parts []Decision, isAlternative func(i int) bool) StackDecision {
	alternatives := 0
	for i := range parts {
		if isAlternative(i) {
			alternatives++
		}
	}
	switch alternatives {
	case 0:
		return Combine(All, parts)
	case len(parts):
		return Combine(Any, parts)
	}
	var needed, choices []Decision
	var neededAt, choicesAt []int
	for i, d := range parts {
		if isAlternative(i) {
			choices, choicesAt = append(choices, d), append(choicesAt, i)
		} else {
			needed, neededAt = append(needed, d), append(neededAt, i)
		}
	}
	best := Combine(Any, choices)
	v := Combine(All, append(needed, best.Decision()))
	v.Parts, v.Binding = parts, append(neededAt, choicesAt[best.Binding])[v.Binding]
	return v
}

// Decision returns the decision for the whole request: that of the binding part, with the longest
// Delay of any part, the sum of their FromBalance, and with ShadowReason if it has no reason of its own.
func (v StackDecision) Decision() Decision {
	d := v.Parts[v.Binding]
	// The trial window of the binding alternative is no reason if another alternative has admitted the request.
	isUnneeded := len(v.Parts) > 1 && v.ShadowReason == ReasonNone && d.Shadowed() && !d.Unenforced
	if d.Reason == ReasonNone || isUnneeded {
		d.Reason = v.ShadowReason
	}
	d.FromBalance = 0
	for i := range v.Parts {
		d.Delay, d.FromBalance = max(d.Delay, v.Parts[i].Delay), d.FromBalance+v.Parts[i].FromBalance
	}
	return d
}

// binds reports whether d takes precedence over the decision of an earlier part. Under All the more
// restrictive decision does, and under Any the less restrictive one. Of two parts that allow the request,
// an enforced one always takes precedence, so that clients do not slow down for a limit in shadow mode.
func (n Need) binds(d, earlier *Decision) bool {
	if d.Allowed && earlier.Allowed && d.Unenforced != earlier.Unenforced {
		return earlier.Unenforced
	}
	if n == Any {
		d, earlier = earlier, d
	}
	switch {
	case d.Allowed != earlier.Allowed:
		return !d.Allowed
	case d.WouldDeny() != earlier.WouldDeny():
		return d.WouldDeny()
	case !d.WouldDeny():
		return d.Remaining < earlier.Remaining
	}
	return d.Wait() > earlier.Wait()
}
