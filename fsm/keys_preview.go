package fsm

import (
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

// countPlanRecords sets planRecords in each change. It visits the key records once, and only if a change removes a plan.
func (e *keyEngine) countPlanRecords(changes []previewedChange) {
	byRecordsID := make(map[uint32]*previewedChange)
	for i := range changes {
		c := &changes[i]
		if !c.keepsKeys() || c.before.keyRecords == 0 {
			continue
		}
		for name := range c.before.Plans { // any order: only the existence of a removed plan matters
			if !c.after.Plans.Has(name) {
				byRecordsID[c.before.recordsID] = c
			}
		}
	}
	if len(byRecordsID) == 0 {
		return
	}
	for _, r := range cow.All(e.records) { // any order: the counts do not depend on it
		c := byRecordsID[r.policy]
		if c == nil || e.policyOf(r) == nil {
			continue
		}
		if plan := r.unpack().At(e.m.now).Plan; c.before.Plans.Has(plan) && !c.after.Plans.Has(plan) {
			c.planRecords++
		}
	}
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
			keepsSizes := maps.Equal(p.Plans, q.Plans) && maps.Equal(p.Patterns, q.Patterns)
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
