package strategy

// A StackDecision is the answer to one request under several limits, its parts.
type StackDecision struct {
	// Parts has a decision for each. Allowed says whether that part had enough. Remaining is what it has left
	// afterwards, so of a part that was not charged it is what was left before.
	Parts []Decision
	// Binding is the index of the part that decided, as Multi.Check chooses it.
	Binding int
}

// Judge returns the decision on one or more parts.
func Judge(need Need, parts []Decision) StackDecision {
	v := StackDecision{Parts: parts}
	for i := range parts {
		if need.binds(&parts[i], &parts[v.Binding]) {
			v.Binding = i
		}
	}
	return v
}

// Decision returns the decision on the whole request: that of the binding part, with the longest Delay of all.
func (v StackDecision) Decision() Decision {
	d := v.Parts[v.Binding]
	for i := range v.Parts {
		d.Delay = max(d.Delay, v.Parts[i].Delay)
	}
	return d
}

// binds reports whether d decides rather than an earlier part: for All the worse one does, for Any the better one.
func (n Need) binds(d, earlier *Decision) bool {
	if n == Any {
		d, earlier = earlier, d
	}
	switch {
	case d.Allowed != earlier.Allowed:
		return !d.Allowed
	case d.Allowed:
		return d.Remaining < earlier.Remaining
	}
	return d.RetryAfter > earlier.RetryAfter
}
