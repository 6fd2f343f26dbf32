package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
)

// A restart, which is a KeyChange with FieldRestart, ends the key's window under each limit that has billing days, and opens one
// that lasts until the next billing day. Other limits have the same windows for all keys, and stay as they are.

// checkRestartable returns an error if a policy has a long window, and no limit with billing days. The key would get a second quota
// when that window ends.
func (p *policyState) checkRestartable() error {
	const longestIgnored clock.Millis = 24 * 3600 * 1000
	isLong := func(q policy.Policy) bool {
		isWeekOrLonger := q.Cadence.Kind.IsCalendar() && q.Cadence.Kind != escrow.CalendarDay
		return isWeekOrLonger || q.Cadence.Period > longestIgnored
	}
	hasLongWindow := isLong(p.Policy) || slices.ContainsFunc(p.Windows, isLong)
	if hasLongWindow && !p.acceptsBillingDays() {
		return restartError(p.Name)
	}
	return nil
}

func restartError(policyName string) error {
	return fieldError("restart", true, "none, unless policy %q has period: month and billingDays: true", policyName)
}

// checkRestarts returns an error if c restarts a key, but under no policy that has billing days. All policies of c must exist.
func (ops Keys) checkRestarts(c *SetKeys) error {
	hasPeriod := make(map[string]bool)
	for i := range c.Changes {
		if x := &c.Changes[i]; x.restarts() && ops.m.lookUpPolicy([]byte(c.PolicyOf(i))).acceptsBillingDays() {
			hasPeriod[x.Key] = true
		}
	}
	for i := range c.Changes {
		if x := &c.Changes[i]; x.restarts() && !hasPeriod[x.Key] {
			return c.ErrorAt(i, restartError(c.PolicyOf(i)))
		}
	}
	return nil
}

func (c *KeyChange) restarts() bool { return c.Fields&FieldRestart != 0 }

// repeatsRestart reports whether c has the reference or the event time of a restart that the key of u has had. It may run
// concurrently with itself.
func (ops Keys) repeatsRestart(u *recordUpdate, c *KeyChange) bool {
	if !c.restarts() {
		return false
	}
	if latest := u.events.find(FieldRestart, ""); latest != nil && latest.at == c.EventTime {
		return true
	}
	isInSameCommand := slices.Contains(u.references, c.Reference) // Those references are not stored yet.
	return isInSameCommand || ops.m.keys.findReference(u.policy, referenceID{restartReference, u.key, c.Reference}) != nil
}

// addRestart adds the restart of a resolved change to u. Unless the change or a later event has set the billing day, it makes
// the change set the day of now.
func (u *recordUpdate) addRestart(c *KeyChange, now clock.Millis) {
	cadence := u.policy.billingCadence()
	if cadence == nil {
		return
	}
	u.restarts = true
	hasNewerDay := u.after.BillingDay != 0 && u.events.find(FieldBillingDay, "").isLaterThan(c.EventTime)
	if !c.setsBillingDay() && !hasNewerDay {
		c.Fields, c.Record.BillingDay = c.Fields|FieldBillingDay, cadence.DayOfMonth(now)
	}
}

// restartedLimits returns, for writing, the limits under which u begins a new period.
func (ops Keys) restartedLimits(u *recordUpdate) []*policyState {
	if !u.restarts {
		return nil
	}
	return slices.DeleteFunc(u.policy.limitsOf(ops.m.editPolicy), func(p *policyState) bool { return !p.Cadence.BillingDays })
}

// recallForRestarts recalls all keys that the updates restart, from their homes and their holders at once, and returns one of the
// waits. If it returns neither a wait nor an error, each restart can be applied. noWait is SetKeys.NoWait.
func (ops Keys) recallForRestarts(updates []*recordUpdate, noWait bool) (first *Wait, _ error) {
	for _, u := range updates {
		for _, p := range ops.restartedLimits(u) {
			forHome, err := ops.m.delegations.recallForAdjustment(p, &AdjustKey{Key: u.key, Kind: Reset, NoWait: noWait})
			if err != nil {
				return nil, err
			}
			forHolders, err := ops.m.ledgers.recallForRestart(p, []byte(u.key), noWait)
			if err != nil {
				return nil, err
			}
			first = cmp.Or(first, forHome, forHolders)
		}
	}
	return first, nil
}

// applyRestart executes the restarts of u. The key must still have its earlier record, whose billing day says when the
// ended period began.
func (ops Keys) applyRestart(u *recordUpdate) {
	for _, p := range ops.restartedLimits(u) {
		k := ops.m.plainKey(p, []byte(u.key))
		k.limit = p.limitWithRecord(k.key, &u.after, policy.Requested{}, ops.m.now)
		ops.m.ledgers.restart(p, k)
	}
	for _, name := range u.references {
		ops.m.keys.rememberReference(u.policy, referenceID{restartReference, u.key, name}, referenceOutcome{}, 0)
	}
}
