package fsm

import (
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file counts the keys that a planned change of policies would downgrade or deny; see View.PlanPolicies.

// keepsKeys reports whether the policy has keys both before and after the change.
func (c *plannedChange) keepsKeys() bool {
	return !c.before.deleted && c.after != nil && c.after.CountsKeys()
}

// countPlanRecords sets planRecords in each change. It visits the key records once, and only if a change removes a plan.
func (e *keyEngine) countPlanRecords(changes []plannedChange, pacer *keyPacer) {
	byRecordsID := make(map[uint32]*plannedChange)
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
	for _, r := range e.records.All() { // any order: the counts do not depend on it
		pacer.countKey()
		c := byRecordsID[r.policy]
		if c == nil || e.policyOf(r) == nil {
			continue
		}
		if plan := r.At(e.m.now).Plan; c.before.Plans.Has(plan) && !c.after.Plans.Has(plan) {
			c.planRecords++
		}
	}
}

// A plannedLimit is the limit of a policy or of one of its windows, before or after a change.
type plannedLimit struct {
	// sizes gives the keys their limits.
	sizes *policyState
	// usage has the counts that are compared with those limits. It is nil if all keys start without usage.
	usage *policyState
	// usedByAll is the usage of all keys together, which decides under a fair share.
	usedByAll escrow.Credits
}

// planLimits sets limitsBefore and limitsAfter in each change of a policy that may enforce a lower limit. The changes of
// windows get neither, so that a key is counted once.
func (m *Machine) planLimits(changes []plannedChange) {
	byName := make(map[string]*plannedChange, len(changes))
	for i := range changes {
		byName[changes[i].before.Name] = &changes[i]
	}
	for i := range changes {
		c := &changes[i]
		if !c.keepsKeys() || c.before.WindowOf != "" || c.after.Shadow {
			continue
		}
		var after []plannedLimit
		mayDeny := false
		for _, q := range append(c.after.WindowPolicies(), *c.after) {
			if l, mayBeLower := planLimit(byName[q.Name], q); q.Strategy != "" && !q.Shadow {
				after, mayDeny = append(after, l), mayDeny || mayBeLower
			}
		}
		if !mayDeny {
			continue
		}
		c.limitsAfter = after
		for _, p := range append(slices.Clone(c.before.windowsOf(m.policies.Get)), c.before) {
			if p.hasCounter() {
				c.limitsBefore = append(c.limitsBefore, plannedLimit{sizes: p, usage: p})
			}
		}
	}
}

// planLimit returns the limit of q, a policy or a window, after the change c, which is nil if q is new. mayBeLower is false
// if every key has at least as much room under the limit as before.
func planLimit(c *plannedChange, q policy.Policy) (l plannedLimit, mayBeLower bool) {
	l.sizes, mayBeLower = &policyState{}, true
	if c != nil && !c.before.deleted {
		p := c.before
		*l.sizes = *p
		switch {
		case c.joins != nil:
			l.usage = c.joins
		case p.Strategy == q.Strategy && (!c.forgetsUsage || p.rate != nil):
			l.usage = p
			keepsSizes := maps.Equal(p.Plans, q.Plans) && maps.Equal(p.Patterns, q.Patterns)
			mayBeLower = p.Shadow || q.Limit < p.Limit || q.Rate != p.Rate || !keepsSizes
		}
	}
	l.sizes.Policy, l.sizes.plans, l.sizes.patterns = q, q.Plans.Table(), q.Patterns.Table()
	return l, mayBeLower
}

// usageUnder returns the usage of a key that l counts.
func (m *Machine) usageUnder(l *plannedLimit, key string) KeyUsage {
	if l.usage == nil {
		return KeyUsage{}
	}
	return m.keyCounterOf(l.usage).usageOf(l.usage, m.plainKey(l.usage, []byte(key)), m.now)
}

// countDeniedKeys returns UsageEffect.DeniedKeys for a change whose keys are listed.
func (m *Machine) countDeniedKeys(c *plannedChange, pacer *keyPacer) (denied int) {
	all := slices.Concat(c.limitsBefore, c.limitsAfter)
	for i := range all {
		for j := 0; all[i].sizes.Kind == policy.FairShare && j < len(c.keys); j++ {
			pacer.countKey()
			all[i].usedByAll = min(all[i].usedByAll+m.usageUnder(&all[i], c.keys[j]).Used, escrow.MaxCredits)
		}
	}
	for _, key := range c.keys {
		pacer.countKey()
		isInUse, isDeniedBefore, isDeniedAfter := false, false, false
		for i := range all {
			l := &all[i]
			u, limit := m.usageUnder(l, key), m.plainKey(l.sizes, []byte(key)).limit
			isInUse = isInUse || u.Used > 0
			isFull := u.Used >= l.sizes.UnitsAtOnce(limit.Size)+u.ToppedUp
			if l.sizes.Kind == policy.FairShare { // A tenant can borrow beyond its share, and all tenants draw on one budget.
				isFull = l.usedByAll >= l.sizes.Limit
			}
			if i < len(c.limitsBefore) {
				isDeniedBefore = isDeniedBefore || !l.sizes.Shadow && (isFull || limit.blockedUntil != 0)
			} else {
				isDeniedAfter = isDeniedAfter || isFull
			}
		}
		if isInUse && !isDeniedBefore && isDeniedAfter {
			denied++
		}
	}
	return denied
}
