package strategy

// AdmitInShadow turns the decision of a limit into the decision of the same limit in shadow mode, which
// neither denies nor delays a request. A denial keeps its Reason and RetryAfter, so that it can be reported
// and cached.
func (d *Decision) AdmitInShadow() { d.Allowed, d.Unenforced, d.Delay = true, true, 0 }

// Shadowed reports whether the request is allowed only because a limit is in shadow mode. That limit is not
// the one that d describes unless d.Unenforced is true.
func (d *Decision) Shadowed() bool {
	return d.Allowed && d.Reason != ReasonNone && (d.Unenforced || !d.Reason.Undecided())
}

// WouldDeny reports whether the limit that d describes has denied the request, or would have if it were
// enforced. The request has then not been charged to that limit.
func (d *Decision) WouldDeny() bool { return !d.Allowed || d.Unenforced && d.Reason != ReasonNone }

// shadowReason returns StackDecision.ShadowReason for the given parts.
func (n Need) shadowReason(parts []Decision) (reason Reason) {
	for i := range parts {
		switch d := &parts[i]; {
		case n == All && !d.Allowed, n == Any && d.Allowed && !d.Shadowed():
			return ReasonNone
		case reason == ReasonNone && d.Shadowed() && !d.Reason.Undecided():
			reason = d.Reason
		}
	}
	return reason
}
