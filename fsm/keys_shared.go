package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A key's plan and billing period are stored once, in its record under the source of its policy; see policy.Policy.PlansFrom. The plan,
// the period and the block of that record are the key's shared record. Nothing is copied to the dependent policies: each decision reads
// both records, and combines them into the key's effective record. A new dependent policy therefore needs no visit of any key.
//
// A key's own record may still have a plan and a period from before its policy became dependent. They have no effect and are not shown.

// sharedFields are the parts of a record that a dependent policy takes from its source, instead of from its own record.
const sharedFields = FieldPlan | FieldPlanExpiry | FieldPeriod

// takeShared replaces the plan and the period of r with those of shared, and the block of r if that of shared lasts longer.
func (r *KeyRecord) takeShared(shared *KeyRecord) {
	r.Plan, r.PlanExpiresAt, r.PeriodStart, r.PeriodEnd = shared.Plan, shared.PlanExpiresAt, shared.PeriodStart, shared.PeriodEnd
	if shared.BlockedUntil > r.BlockedUntil {
		r.BlockedUntil, r.BlockNote = shared.BlockedUntil, shared.BlockNote
	}
}

// withShared is like takeShared, and returns the result.
func (r KeyRecord) withShared(shared KeyRecord) KeyRecord {
	r.takeShared(&shared)
	return r
}

// storedShared returns the stored record of a key under the source of the policy or window p, or nil. It may run concurrently with itself.
func (e *keyEngine) storedShared(p *policyState, key []byte) *storedKeyRecord {
	return e.stored(e.m.planSourceOf(p), key)
}

// effectiveRecord returns the record that decides the requests of a key under the policy or window p, including the parts that have
// ended. It may run concurrently with itself.
func (e *keyEngine) effectiveRecord(p *policyState, key []byte) KeyRecord {
	r := e.stored(e.m.recordOwnerOf(p), key).unpack()
	if p.IsDependent() {
		r.takeShared(new(e.storedShared(p, key).unpack()))
	}
	return r
}

// shownRecords returns the parts of a key's own record and of its shared record that apply under the policy p at now. Both are zero if p
// is a window. It may run concurrently with itself.
func (e *keyEngine) shownRecords(p *policyState, key []byte, now clock.Millis) (own, shared KeyRecord) {
	own = e.recordOf(p, key, now)
	if !p.IsDependent() || p.WindowOf != "" {
		return own, KeyRecord{}
	}
	return own.withShared(KeyRecord{}), KeyRecord{}.withShared(e.storedShared(p, key).unpack().At(now))
}

// showsRecord reports whether a result of shownRecords is not zero.
func (e *keyEngine) showsRecord(p *policyState, key []byte, now clock.Millis) bool {
	if !p.IsDependent() {
		return e.hasRecord(p, key, now)
	}
	own, shared := e.shownRecords(p, key, now)
	return !own.IsZero() || !shared.IsZero()
}

// storedKeysUnder yields each key once, in any order, for which the table may have a record that applies under the policy p.
func (e *keyEngine) storedKeysUnder(p *policyState) iter.Seq[string] {
	return func(yield func(string) bool) {
		source := e.m.planSourceOf(p)
		for tableKey, r := range cow.All(e.records) { // any order: the caller sorts
			key := tableKey[policyIDLen:]
			isOwn := r.policy == p.recordsID && r.version >= p.recordsFrom
			isOnlyShared := source != nil && r.policy == source.recordsID && e.stored(p, []byte(key)) == nil
			if (isOwn || isOnlyShared) && !yield(key) {
				return
			}
		}
	}
}

// Dependents returns the sorted names of the policies that take their plans from the named one. The caller must not modify them.
func (ops Keys) Dependents(policyName string) []string {
	if p := ops.m.lookUpPolicy([]byte(policyName)); p != nil {
		return p.dependents
	}
	return nil
}

// ExplainUnchanged returns a sentence if a change under a dependent policy has removed the key's plan or block, and the key's shared record
// still has one. Otherwise it returns "".
func (ops Keys) ExplainUnchanged(policyName string, c *KeyChange) string {
	p := ops.m.lookUpPolicy([]byte(policyName))
	switch shared := ops.m.keys.storedShared(p, []byte(c.Key)).unpack().At(ops.m.now); {
	case c.Fields&FieldUnblock != 0 && shared.BlockedUntil != 0:
		const text = "the key %q stays blocked under %q, because it is blocked under %q: unblock it there"
		return fmt.Sprintf(text, c.Key, p.Name, p.PlansFrom)
	case c.IsUnset() && shared.Plan != "":
		return fmt.Sprintf("the key %q keeps the plan %s, because %q stores it: remove it there", c.Key, shared.Plan, p.PlansFrom)
	}
	return ""
}

// checkIsStoredHere returns a FieldError if the change concerns a plan or a period that the policy p does not store. A change that removes
// the plan together with all exceptions is allowed, because an unset and an import do that under any policy.
func (c *KeyChange) checkIsStoredHere(p *policyState) error {
	setsPlan := c.Fields&FieldPlan != 0 && c.Record.Plan != ""
	onlyClears := c.Fields&PlanAndExceptions == PlanAndExceptions && !setsPlan && !c.setsPeriod()
	switch {
	case p.IsDependent() && c.Fields&sharedFields != 0 && !onlyClears:
		return fieldError("policy", p.Name, "the policy %q, which stores the plans and billing periods for this one", p.PlansFrom)
	case c.setsPeriod() && !p.HasBillingPeriods():
		const want = "no period, unless policy %q has period: month and billingPeriods: true"
		return fieldError("period_start_ms", c.Record.PeriodStart, want, p.Name)
	}
	return nil
}
