package fsm

import (
	"cmp"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file counts the keys that a previewed change of policies would downgrade or deny; see View.PreviewPolicies.

// keepsKeys reports whether the policy has keys both before and after the change.
func (c *previewedChange) keepsKeys() bool {
	existsThroughout := !c.before.deleted && c.after != nil
	return existsThroughout && c.after.CountsKeys()
}

// removesPlan reports whether the change removes a plan from a policy that it keeps.
func (c *previewedChange) removesPlan() bool {
	for name := range c.before.Plans { // any order: only the existence of a removed plan matters
		if !c.after.Plans.Has(name) {
			return true
		}
	}
	return false
}

// A planMove is a change of a policy that may give keys other plans or periods. from and to are the policies that store the plans before
// and after the change. to is nil if the change adds that policy.
type planMove struct {
	*previewedChange
	from, to *policyState
}

// countPlanRecords sets planRecords in each change. It visits the key records once, and only if a change removes a plan or makes another
// policy store the plans.
func (e *keyEngine) countPlanRecords(changes []previewedChange) {
	byRecordsID := make(map[uint32][]planMove)
	for i := range changes {
		c := &changes[i]
		if !c.keepsKeys() || c.before.WindowOf != "" {
			continue
		}
		if !c.removesPlan() && !changesPlanSource(&c.before.Policy, c.after) {
			continue
		}
		x := planMove{c, e.m.lookUpPolicy([]byte(c.before.PlanSource())), e.m.lookUpPolicy([]byte(c.after.PlanSource()))}
		for _, store := range slices.Compact([]*policyState{x.from, x.to}) {
			if store != nil && store.keyRecords > 0 {
				byRecordsID[store.recordsID] = append(byRecordsID[store.recordsID], x)
			}
		}
	}
	if len(byRecordsID) == 0 {
		return
	}
	for tableKey, r := range cow.All(e.records) { // any order: the counts do not depend on it
		for _, x := range byRecordsID[r.policy] {
			key := []byte(tableKey[policyIDLen:])
			isFirstRecord := r == cmp.Or(e.stored(x.from, key), e.stored(x.to, key)) // A key may have both records, and counts once.
			if isFirstRecord && e.isMoved(x, key) {
				x.planRecords++
			}
		}
	}
}

// isMoved reports whether x gives a key another plan or period.
func (e *keyEngine) isMoved(x planMove, key []byte) bool {
	termsUnder := func(p *policy.Policy, store *policyState) (terms KeyRecord) {
		r := e.recordOf(store, key, e.m.now)
		if p.Plans.Has(r.Plan) {
			terms.Plan, terms.PlanExpiresAt = r.Plan, r.PlanExpiresAt
		}
		if p.HasBillingPeriods() && x.from != x.to {
			terms.PeriodStart, terms.PeriodEnd = r.PeriodStart, r.PeriodEnd
		}
		return terms
	}
	return !termsUnder(&x.before.Policy, x.from).Equal(termsUnder(x.after, x.to))
}

// A previewedLimit is the limit of a policy or of one of its windows after a change.
type previewedLimit struct {
	// policy is a copy of the policy's state with the new definition. It is only good for reading keys.
	policy *policyState
	// keepsUsage is false if all keys start without usage, although policy may still refer to their counts.
	keepsUsage bool
}

// previewLimits sets limitsBefore and limitsAfter in each change of a policy that may enforce a lower limit. The changes of
// windows get neither, so that a key is counted once.
func (m *Machine) previewLimits(changes []previewedChange) {
	byName := make(map[string]*previewedChange, len(changes))
	for i := range changes {
		byName[changes[i].before.Name] = &changes[i]
	}
	for i := range changes {
		c := &changes[i]
		if !c.keepsKeys() || c.before.WindowOf != "" {
			continue
		}
		if c.after.Shadow { // Neither the policy nor its windows will deny a key.
			continue
		}
		var after []previewedLimit
		mayDeny := false
		for _, q := range append(c.after.WindowPolicies(), *c.after) {
			if q.Strategy != "" && !q.Shadow {
				l, mayBeLower := m.planLimit(byName[q.Name], q)
				after, mayDeny = append(after, l), mayDeny || mayBeLower
			}
		}
		if mayDeny {
			before := append(slices.Clone(c.before.windowsOf(m.lookUpPolicy)), c.before)
			c.limitsBefore, c.limitsAfter = slices.DeleteFunc(before, func(p *policyState) bool { return !p.hasCounter() }), after
		}
	}
}

// planLimit returns the limit of q, a policy or a window, after the change c, which is nil if q is new. mayBeLower is false
// if every key has at least as much room under the limit as before.
func (m *Machine) planLimit(c *previewedChange, q policy.Policy) (l previewedLimit, mayBeLower bool) {
	l.policy, mayBeLower = &policyState{}, true
	if c != nil && !c.before.deleted {
		p := c.before
		*l.policy = *p
		// A rate that keeps its strategy keeps its state. The usage may only stop counting sooner.
		usageSurvives := !c.forgetsUsage || p.rate != nil
		switch {
		case c.joins != nil && p.hasLedgers:
			l.policy.id, l.keepsUsage = c.joins.id, true
		case p.Strategy == q.Strategy && usageSurvives:
			keepsSizes := maps.Equal(p.Plans, q.Plans) && maps.Equal(p.Patterns, q.Patterns) && !changesPlanSource(&p.Policy, &q)
			keepsOwnLimit := q.Limit >= p.Limit && q.Rate == p.Rate
			keepsBalance := p.Then == "" || q.Then == p.Then
			keepsRoom := keepsOwnLimit && keepsSizes && keepsBalance
			l.keepsUsage, mayBeLower = true, p.Shadow || !keepsRoom // In shadow mode, all keys had room.
		}
	}
	l.policy.Policy, l.policy.plans, l.policy.patterns = q, q.Plans.Table(), q.Patterns.Table()
	if l.keepsUsage && m.rates.preparePolicy(l.policy) != nil { // The cluster will refuse the change.
		return previewedLimit{policy: l.policy}, false
	}
	return l, mayBeLower
}

// countDeniedKeys returns UsageEffect.DeniedKeys for a change whose keys are listed.
func (m *Machine) countDeniedKeys(c *previewedChange) (denied int) {
	var key []byte
	hasUsage := func(p *policyState) bool {
		u := m.keyCounterOf(p).usageOf(p, m.plainKey(p, key), m.now)
		return u.Used+u.draws.drawn > 0
	}
	denies := func(p *policyState) bool { return !p.Shadow && !m.peekLimit(p, key, policy.Requested{}, m.now).Allowed }
	willDeny := func(l previewedLimit) bool {
		if l.keepsUsage {
			return denies(l.policy)
		}
		limit := m.plainKey(l.policy, key).limit
		return limit.blockedUntil != 0 || l.policy.UnitsAtOnce(limit.Size) == 0
	}
	counts := c.counts()
	for _, name := range c.keys {
		key = []byte(name)
		isNewlyDenied := slices.ContainsFunc(c.limitsAfter, willDeny) && !slices.ContainsFunc(c.limitsBefore, denies)
		if isNewlyDenied && slices.ContainsFunc(counts, hasUsage) {
			denied++
		}
	}
	return denied
}
