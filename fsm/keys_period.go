package fsm

import (
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A PreviousPeriod describes a key in a calendar window that has ended. It is zero if the key was not used in that window.
type PreviousPeriod struct {
	PeriodUsage
	// Reserved is what the open reservations of the window hold. Used does not include it.
	Reserved escrow.Credits
	// Drawn is like KeyStatus.Drawn, and returnable is how much of it refunds can give back.
	Drawn, returnable escrow.Credits
	// AwaitsHome is true if the key's home has not reported since the window ended, so that Used may still rise.
	AwaitsHome bool
}

// describe returns the status of x, whose open estimates have the sum reserved.
func (x *endedPeriod) describe(reserved escrow.Credits) PreviousPeriod {
	d := x.draws()
	inBalance, inLimit := d.splitReserved(reserved)
	inLimit = min(inLimit, x.Used)
	s := PreviousPeriod{PeriodUsage: x.PeriodUsage, Reserved: inLimit + inBalance}
	s.Used, s.Forgiven = x.Used-inLimit, x.Forgiven+d.refunded
	s.Drawn, s.returnable = d.drawn-inBalance, d.returnable-inBalance
	return s
}

// endedPeriodsOf returns the previous period of a key at now and the period before that, under a policy or one of its windows.
func (ops Keys) endedPeriodsOf(p *policyState, k *resolvedKey, now clock.Millis) (all [keptPeriods]PreviousPeriod) {
	var h keyPeriods
	if k.held != nil {
		h = k.limitAt(p, now).periods.at(now)
	} else {
		h = ops.m.ledgers.periodsOf(p, k.key, now)
	}
	for i, x := range h.ended {
		if x != nil {
			shown := *x
			shown.PeriodUsage = ops.m.ledgers.usageInPeriod(x)
			all[i] = shown.describe(ops.m.reservations.reservedIn(p, k.key, x))
		}
	}
	if !p.keepsPeriods() || !ops.m.delegations.isDelegated(p, k.key) {
		return all
	}
	for i, w := range ops.m.ledgers.endedWindowsOf(p, k.key, &h, now) { // The root may know nothing of the key's usage.
		if ops.m.delegations.awaitsReport(p, k.key, w.End) {
			all[i].Window, all[i].AwaitsHome = w, true
		}
	}
	return all
}

// keysWithPrevious yields, in any order, each key that matches and has an ended period under a policy or one of its windows.
func (ops Keys) keysWithPrevious(p *policyState, matches func(key string) bool) iter.Seq[string] {
	limits, candidates := p.limitsOf(ops.m.lookUpPolicy), []iter.Seq[string]{ops.m.delegations.keysOf(p)}
	for _, q := range limits {
		candidates = append(candidates, ops.m.periods.keysOf(q), ops.m.ledgers.keysInUse(q))
	}
	hasPrevious := func(key string) bool {
		return slices.ContainsFunc(limits, func(q *policyState) bool {
			return ops.endedPeriodsOf(q, ops.m.plainKey(q, []byte(key)), ops.m.now) != [keptPeriods]PreviousPeriod{}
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
