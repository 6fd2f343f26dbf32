package decide

import (
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// mayUseCredits reports whether the node may pay for any part of q.
func (d *Decider) mayUseCredits(q *request) bool {
	if !d.appliesCreditsTo(q) || q.Reservation != nil {
		return false
	}
	if q.Credits != EarnedCredits && q.some(q.isAlternative) { // See ConfiguredCredits.
		return false
	}
	return q.some(q.isLeasable) && d.view.IsServing()
}

// mayEarnCredits reports whether q may count towards the leases of its keys. A test does not,
// because it would spend no credits.
func (d *Decider) mayEarnCredits(q *request) bool {
	return q.Mode != fsm.ModeTest && d.mayUseCredits(q)
}

// isLeasable reports whether the node may lease credits for the part with the index i. q.isKnown
// must be true.
func (q *request) isLeasable(i int) bool {
	p := q.policies[i]
	isPlainCost := q.Parts[i].Cost > 0 && !q.isIncurred(i) && !q.namesLimit(i)
	if !isPlainCost || !p.GrantsLeases() {
		return false
	}
	isPlainPolicy := (p.Kind == policy.Limit || p.Kind == policy.FairShare) && !p.Overdraft
	mayEarnLease := q.Credits == EarnedCredits && isPlainPolicy
	return p.Leasing.ByNodes || mayEarnLease
}

// appliesCreditsTo reports whether the node's credits have any part in q. They have none in a request that may be a repetition,
// because only the log recognizes one, and because the response must stay as the log has stored it. Only the log can undo a
// request, too.
func (d *Decider) appliesCreditsTo(q *request) bool {
	isPermitted := d.credits != nil && q.Credits != NoCredits && !q.Undoable
	return isPermitted && q.isKnown && !q.Once.needsLog()
}

// leasedPart returns the part with the index i in the form that Credits takes.
func (q *request) leasedPart(i int) policy.Part {
	return policy.Part{Policy: q.policies[i].Policy, Key: q.Parts[i].Key, Cost: q.Parts[i].Cost}
}

// spendCredits admits q if the node's credits cover all of its parts. Otherwise it spends nothing,
// and returns nil.
func (d *Decider) spendCredits(q *request) (decisions []strategy.Decision) {
	needsOwner := q.Mode == fsm.ModeTest && !q.TestsLocally
	if needsOwner || !d.mayUseCredits(q) || !q.every(q.isLeasable) {
		return nil
	}
	parts := make([]policy.Part, len(q.Parts))
	for i := range parts {
		parts[i] = q.leasedPart(i)
	}
	if q.Mode != fsm.ModeTest {
		decisions = d.credits.Spend(parts)
	} else if preview, ok := d.credits.Preview(parts[0]); ok && len(parts) == 1 {
		decisions = []strategy.Decision{preview}
	}
	for i := range decisions {
		if q.isInShadow(i) {
			decisions[i].AdmitInShadow()
		}
	}
	return decisions
}

// spendCreditsOfEnforced pays for the enforced parts of q if the node's credits cover them, and
// returns the groups of parts in shadow mode that are still to be decided. It returns no groups if
// it has spent nothing and q must stay whole.
//
// A part in shadow mode that is over its limit has no credits, and would send every request that
// has it to the log. By itself, it is answered from the cache of denials instead. The charges are
// the same as in the log.
func (d *Decider) spendCreditsOfEnforced(q *request) (paid Result, groups []group) {
	// A shadow part that the node cannot lease could be invalid, which must be reported unless the
	// front end has added it.
	isSeparable := func(i int) bool { return !q.isAlternative(i) && (q.Parts[i].Shadow || q.isLeasable(i)) }
	hasShadowInStack := q.Mode == fsm.ModeAll && q.some(q.isInShadow)
	if !hasShadowInStack || !d.mayUseCredits(q) || !q.every(isSeparable) {
		return Result{}, nil
	}
	enforced, groups := q.groupByShadow()
	paid = q.notAsked()
	if len(enforced.parts) == 0 && len(groups) > 1 {
		if q.Once != (Once{}) { // No lease pays for the request, so the log must be able to recognize its retry as a whole.
			return Result{}, nil
		}
		return paid, groups
	}
	toPay := q.subset(enforced)
	toPay.Once = Once{} // A derived key would make the group need the log.
	decisions := d.spendCredits(toPay)
	if decisions == nil {
		return Result{}, nil
	}
	paid.merge(enforced, &Result{Decisions: decisions})
	q.Once = Once{} // A retry counts again in any case, so the groups need no keys.
	return paid, groups
}

// earnCredits counts an admission by the owner towards the leases of its keys. A lease is useless
// if an enforced part of the request needs the owner anyway.
func (d *Decider) earnCredits(q *request, res *Result) {
	// The owner never learns of a request that a fallback has admitted.
	isAdmittedByOwner := func(i int) bool { return !res.Decisions[i].WouldDeny() && !res.Decisions[i].Fallback }
	earns := func(i int) bool { return q.isLeasable(i) && isAdmittedByOwner(i) }
	earnsIfEnforced := func(i int) bool { return earns(i) || q.isInShadow(i) }
	if !d.mayEarnCredits(q) || !q.every(earnsIfEnforced) {
		return
	}
	indexes, _ := q.partition(earns)
	if len(indexes) == 0 {
		return
	}
	parts, decisions := make([]policy.Part, len(indexes)), make([]strategy.Decision, len(indexes))
	for n, i := range indexes {
		parts[n], decisions[n] = q.leasedPart(i), res.Decisions[i]
	}
	d.credits.RecordAdmission(parts, decisions)
}

// recordShortDeadline counts q towards the leases of its keys if err says that q could not wait for the root.
// The root admits no such request, so its keys would never earn a lease otherwise.
func (d *Decider) recordShortDeadline(q *request, err error) {
	if !errors.Is(err, ErrDeadlineTooShort) || !d.mayEarnCredits(q) {
		return
	}
	if !q.every(func(i int) bool { return q.isLeasable(i) || q.isInShadow(i) }) {
		return
	}
	for i := range q.Parts {
		if q.isLeasable(i) {
			d.credits.RecordShortDeadline(q.leasedPart(i))
		}
	}
}

// correctRemaining lets the node's credits correct the owner's numbers in res, so that all estimates that the node reports
// for a key agree.
func (d *Decider) correctRemaining(q *request, res *Result) {
	if !d.appliesCreditsTo(q) {
		return
	}
	age := time.Since(q.arrivedAt) + res.CacheAge
	for i := range q.Parts {
		x := &res.Decisions[i]
		describesOtherLimit := q.namesLimit(i) || x.Fallback // Credits count against the key's own limit.
		if describesOtherLimit || !q.policies[i].GrantsLeases() {
			continue
		}
		least := int64(0)
		if q.Mode == fsm.ModeTest && !x.WouldDeny() { // The numbers must not contradict the owner's answer.
			least = min(x.Remaining, q.Parts[i].Cost)
		}
		d.credits.CorrectRemaining(q.leasedPart(i), x, age)
		x.Remaining = max(x.Remaining, least)
	}
}
