package fsm

import (
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A PreviousPeriod describes a key in its previous calendar window. It is zero if the key was not used in that window.
type PreviousPeriod struct {
	PeriodUsage
	// AwaitsHome is true if the key's home has not reported since the window ended, so that Used may still rise.
	AwaitsHome bool
}

// previousOf returns the previous period of a key at now, under a policy or one of its windows.
func (ops Keys) previousOf(p *policyState, k *resolvedKey, now clock.Millis) PreviousPeriod {
	if k.held != nil {
		return PreviousPeriod{PeriodUsage: k.limitAt(p, now).previous.at(now).PeriodUsage}
	}
	past, home := ops.m.ledgers.previousPeriod(p, k.key, now), ops.m.delegations.homeOf(p, k.key)
	known := PreviousPeriod{PeriodUsage: past.PeriodUsage}
	if home.Region == "" || !p.keepsPeriods() {
		return known
	}
	awaited := PreviousPeriod{past.PeriodUsage, true}
	if past.isEmpty() { // The root may know nothing of the key's usage.
		current := p.calendarWindow(now)
		awaited.Window = p.calendarWindow(max(0, current.Start-1))
	}
	if ops.m.delegations.awaitsReport(p, k.key, awaited.End) {
		return awaited
	}
	return known
}

// keysWithPrevious yields, in any order, each key that matches and has a previous period under a policy or one of its windows.
func (ops Keys) keysWithPrevious(p *policyState, matches func(key string) bool) iter.Seq[string] {
	limits, candidates := p.limitsOf(ops.m.lookUpPolicy), []iter.Seq[string]{ops.m.delegations.keysOf(p)}
	for _, q := range limits {
		candidates = append(candidates, ops.m.periods.keysOf(q), ops.m.ledgers.keysInUse(q))
	}
	hasPrevious := func(key string) bool {
		return slices.ContainsFunc(limits, func(q *policyState) bool {
			return ops.previousOf(q, ops.m.plainKey(q, []byte(key)), ops.m.now) != PreviousPeriod{}
		})
	}
	isListed := func(key string) bool { return matches(key) && hasPrevious(key) }
	return func(yield func(string) bool) {
		seen := make(map[string]bool)
		for _, keys := range candidates {
			for key := range keys {
				if seen[key] || !isListed(key) {
					continue
				}
				seen[key] = true
				if !yield(key) {
					return
				}
			}
		}
	}
}

// checkKeepsPeriods returns a FieldError unless the keys of a policy may have previous periods. An empty list would tell a billing
// job that nothing was used.
func (ops Keys) checkKeepsPeriods(p *policyState) error {
	for _, q := range p.limitsOf(ops.m.lookUpPolicy) {
		if q.keepsPeriods() {
			return nil
		}
		for range ops.m.periods.keysOf(q) { // The policy had a calendar period before it was changed.
			return nil
		}
	}
	return fieldError("policy", p.Name, "one with a calendar period, such as period: month, because no other keeps past usage")
}
