package fsm

import (
	"maps"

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

// mayDenyKeys reports whether the change keeps the usage of the policy's keys, and may enforce a lower limit on it.
func (c *plannedChange) mayDenyKeys() bool {
	p, q := c.before, c.after
	if !c.keepsKeys() || !p.hasCounter() || p.Strategy != q.Strategy || q.Shadow || c.forgetsUsage && p.rate == nil {
		return false
	}
	return p.Shadow || q.Limit < p.Limit || q.Rate != p.Rate || !maps.Equal(p.Plans, q.Plans) || !maps.Equal(p.Patterns, q.Patterns)
}

// countDeniedKeys returns UsageEffect.DeniedKeys for a change for which mayDenyKeys is true.
func (m *Machine) countDeniedKeys(c *plannedChange, pacer *keyPacer) (denied int) {
	before, after := c.before, new(*c.before)
	after.Policy = *c.after
	after.plans, after.patterns = after.Plans.Table(), after.Patterns.Table()
	var admitted int
	var usedByAll escrow.Credits
	for _, key := range c.keys {
		pacer.countKey()
		k := m.plainKey(before, []byte(key))
		u := m.keyCounterOf(before).usageOf(before, k, m.now)
		usedByAll = min(usedByAll+u.Used, escrow.MaxCredits)
		hasRoom := u.Remaining > 0 || before.Kind == policy.FairShare // A tenant can borrow beyond its share.
		if u.Used == 0 || !before.Shadow && (!hasRoom || k.limit.blockedUntil != 0) {
			continue
		}
		admitted++
		if limit := m.plainKey(after, k.key).limit; u.Used >= after.UnitsAtOnce(limit.Size)+u.ToppedUp {
			denied++
		}
	}
	if after.Kind != policy.FairShare {
		return denied
	}
	if usedByAll < after.Limit || usedByAll >= before.Limit && !before.Shadow { // All tenants draw on one budget.
		return 0
	}
	return admitted
}
