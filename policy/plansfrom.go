package policy

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strconv"

	"github.com/tkcoord/tkcoord/escrow"
)

// This file has the rules of the setting plansFrom. A policy that names another one there is dependent on that policy, its source. Each
// key of a dependent policy gets its plan and its billing period from its record under the source, and is blocked while that record
// blocks it.

// MaxDependents bounds the number of policies that depend on one source, because a change of a key visits all of them.
const MaxDependents = 100

// IsDependent reports whether another policy stores the plans and the billing periods of the policy's keys.
func (p *Policy) IsDependent() bool { return p.PlansFrom != "" && p.PlansFrom != p.Name }

// PlanSource returns the name of the policy that stores the plans and the billing periods of the policy's keys, which may be its own.
func (p *Policy) PlanSource() string { return cmp.Or(p.PlansFrom, p.Name) }

// checkPlansFrom reports a PlansFrom that is invalid, or that the policy cannot have. CheckPlanSource checks the policy that it names.
func (p *Policy) checkPlansFrom(c *checker) {
	if p.PlansFrom != "" {
		c.refuseFor("plansFrom", checkName(p.PlansFrom))
		c.refuseIf(!p.CountsKeys(), "plansFrom", "needs a policy that counts each key separately: write `perKey: true`, or remove it")
	}
}

// CheckPlanSource returns an error if the dependent policy p cannot take its plans from source, which is nil if there is no such policy.
func (p *Policy) CheckPlanSource(source *Policy) error {
	switch {
	case source == nil:
		return fmt.Errorf("there would be no policy %q: add or keep it, or name another one", p.PlansFrom)
	case !source.CountsKeys():
		return fmt.Errorf("%q does not count each key separately, so it stores no plans", source.Name)
	case source.IsDependent():
		return fmt.Errorf("%q stores no plans itself: write `plansFrom: %s`", source.Name, formatText(source.PlansFrom))
	case p.HasBillingPeriods() && !source.HasBillingPeriods():
		return fmt.Errorf("%q stores no billing periods: give both policies `billingPeriods: true`, or let %q take its plans from %q",
			source.Name, source.Name, p.Name)
	case source.HasBillingPeriods() && !p.HasBillingPeriods() && p.hasMonthlyLimit():
		return fmt.Errorf("the month of %q would not follow the billing periods of %q: add `billingPeriods: true`", p.Name, source.Name)
	}
	return p.checkHasPlansOf(source)
}

// hasMonthlyLimit reports whether the policy or one of its windows has the period month.
func (p *Policy) hasMonthlyLimit() bool {
	isMonthly := func(q Policy) bool { return q.Cadence.Kind == escrow.CalendarMonth }
	return isMonthly(*p) || slices.ContainsFunc(p.Windows, isMonthly)
}

// checkHasPlansOf returns an error unless p has exactly the plans of source, or none. A missing plan would silently give its customers
// the policy's own limit.
func (p *Policy) checkHasPlansOf(source *Policy) error {
	if len(p.Plans) == 0 {
		return nil
	}
	for plan := range source.Plans.All() {
		if !p.Plans.Has(plan) {
			return fmt.Errorf("%q has the plan %q, which %q lacks: add it with its limit, or write `%s: {}` for the policy's own limit",
				source.Name, plan, p.Name, formatKey(plan))
		}
	}
	for plan := range p.Plans.All() {
		if !source.Plans.Has(plan) {
			return fmt.Errorf("%q lacks the plan %q, so no key could have it: add `%s: {}` there, or remove the plan from %q",
				source.Name, plan, formatKey(plan), p.Name)
		}
	}
	return nil
}

// A ReusedPlan is a plan of a policy without plansFrom, whose name another policy stores too. The keys that have the plan under the other
// policy would silently lack it under this one.
type ReusedPlan struct {
	Policy, Plan string
	// Other is the name of the other policy, or "" if the reader of the error must not learn it.
	Other string
}

// Error names both remedies.
func (r ReusedPlan) Error() string {
	other, source := "another policy", "ITS_NAME"
	if r.Other != "" {
		other, source = strconv.Quote(r.Other), formatText(r.Other)
	}
	const format = "%s has the plan %q too, and a plan that is stored there would not apply under %q: " +
		"write `plansFrom: %s` in %[3]q if both policies have the same customers, or `plansFrom: %[5]s` if it has other customers"
	return fmt.Sprintf(format, other, r.Plan, r.Policy, source, formatText(r.Policy))
}

// ReusedPlans yields one ReusedPlan for each policy that gains such a plan in a change.
//
// after has all policies after a change. Of several that gain the same name, the first one may keep it. before returns the definition of
// a policy before the change, or nil.
//
// A policy that names itself in plansFrom may reuse any name. If it gains the name in the same change, it does not count against the
// other policies either, so that a new cluster accepts any set of policies that a cluster has reached in several changes.
func ReusedPlans(after []*Policy, before func(name string) *Policy) iter.Seq[ReusedPlan] {
	had := func(p *Policy, plan string) bool {
		old := before(p.Name)
		return old != nil && old.Plans.Has(plan)
	}
	// keeps reports whether p has had the plan before the change, and needs no further setting for it.
	keeps := func(p *Policy, plan string) bool {
		if !had(p, plan) {
			return false
		}
		neverHadSource := p.PlansFrom == "" && before(p.Name).PlansFrom == ""
		return p.PlansFrom == p.Name || neverHadSource
	}
	return func(yield func(ReusedPlan) bool) {
		firstStore := make(map[string]*Policy) // by the name of the plan
		for _, p := range after {
			for plan := range p.Plans { // any order: each plan has its own entry
				if keeps(p, plan) {
					firstStore[plan] = cmp.Or(firstStore[plan], p)
				}
			}
		}
		for _, p := range after {
			var reused ReusedPlan
			for plan := range p.Plans.All() {
				switch other := firstStore[plan]; {
				case p.PlansFrom != "" || keeps(p, plan):
				case other == nil:
					firstStore[plan] = p
				default:
					reused = cmp.Or(reused, ReusedPlan{p.Name, plan, other.Name})
				}
			}
			if reused != (ReusedPlan{}) && !yield(reused) {
				return
			}
		}
	}
}

// effectsOnPlanSource returns the notes for a change of the policy's source from o to n. o is the zero Policy if n is new.
func effectsOnPlanSource(o, n *Policy) []string {
	switch {
	case n.IsDependent() && o.PlansFrom != n.PlansFrom:
		notes := []string{fmt.Sprintf("the plans, billing periods and blocks that are stored under %q apply immediately", n.PlansFrom)}
		if o.Name != "" && n.HasBillingPeriods() {
			notes = append(notes, "a window that a key has used keeps its end, and the key's next window follows its billing period")
		}
		return notes
	case o.IsDependent() && !n.IsDependent():
		return []string{fmt.Sprintf("the plans, billing periods and blocks that are stored under %q no longer apply, "+
			"and any plans and periods that were stored under this policy before apply again", o.PlansFrom)}
	}
	return nil
}
