package fsm

import (
	"cmp"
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

// Under a limit with billing periods, the period in a key's record places the key's windows; see escrow.BillingPeriod. A change of
// the period either ends the key's open window now, or moves its end. It never changes the start of a ledger, by which reservations
// and top-ups know their window. Such a limit has no leases and no homes, so nobody else relies on the end.

const (
	dayMillis clock.Millis = 24 * 3600 * 1000
	// periodTolerance is by how many ms the start of a key's window may move forward without beginning a new one. Some providers end a
	// period a second before the next one begins.
	periodTolerance clock.Millis = 60_000
	// maxPeriodLead is how many ms the start of a period may be ahead of the cluster clock, because the provider has another clock.
	maxPeriodLead clock.Millis = 5 * 60_000
	// maxPeriodLength bounds a period, so that an end in microseconds is refused.
	maxPeriodLength = 100 * 366 * dayMillis
)

// isPaid reports whether customers pay for the windows of the limit p, so that a correction must reach the right window or fail.
func (p *policyState) isPaid() bool { return p.Then != "" || p.Cadence.BillingPeriods }

// period returns the billing period of the record, which may be zero.
func (r *KeyRecord) period() escrow.BillingPeriod {
	return escrow.BillingPeriod{Start: r.PeriodStart, End: r.PeriodEnd}
}

// setsPeriod reports whether the change gives the key a period, rather than removing one.
func (c *KeyChange) setsPeriod() bool {
	return c.Fields&FieldPeriod != 0 && c.Record.period() != escrow.BillingPeriod{}
}

// checkPeriod returns an error if the change sets a period that is incomplete, or implausible on the clock of m.
func (c *KeyChange) checkPeriod(m *Machine) error {
	switch start, end, now := c.Record.PeriodStart, c.Record.PeriodEnd, m.now; {
	case !c.setsPeriod():
	case start == 0:
		return fieldError("period_start_ms", start, "the start of the period, together with its end")
	case end == 0:
		return fieldError("period_end_ms", end, "the end of the period, together with its start")
	case IsInSeconds(start, now):
		return fieldError("period_start_ms", start, "a Unix time in milliseconds, not seconds")
	case start > now+maxPeriodLead:
		return fieldError("period_start_ms", start, "the start of the current period, at most 5 minutes after now, %s; "+
			"set a later period when it has begun", m.describeNow())
	case end <= start || end-start > maxPeriodLength:
		return fieldError("period_end_ms", end, "a Unix time in milliseconds after period_start_ms, %d, and within 100 years of it", start)
	}
	return nil
}

// hasEarlierPeriodThan orders the periods of events with the same time. A subscription moves only to later periods, so their order
// of arrival need not matter.
func (r *KeyRecord) hasEarlierPeriodThan(o *KeyRecord) bool {
	return cmp.Or(cmp.Compare(r.PeriodStart, o.PeriodStart), cmp.Compare(r.PeriodEnd, o.PeriodEnd)) < 0
}

// limitsWithNewPeriod returns those of the policy and its windows under which u changes the key's period.
func (u *recordEffect) limitsWithNewPeriod(lookUp func([]byte) *policyState) []*policyState {
	if u.after.period() == u.before.period() {
		return nil
	}
	return slices.DeleteFunc(u.policy.limitsOf(lookUp), func(p *policyState) bool { return !p.Cadence.BillingPeriods })
}

// beginsWindow reports whether u begins a new window under the limit p at now. It compares the schedules of the two records, because
// the start of a ledger may be as late as the key's first request.
func (u *recordEffect) beginsWindow(p *policyState, now clock.Millis) bool {
	return p.windowAt(u.after.period(), now).Start > p.windowAt(u.before.period(), now).Start+periodTolerance
}

// movedEnd returns the end that u gives to the key's open window under the limit p. ok is false if the key has no such window.
func (ops Keys) movedEnd(p *policyState, u *recordEffect) (end clock.Millis, ok bool) {
	now, b := ops.m.now, ops.m.ledgers.liveBudget(p, []byte(u.key))
	if b == nil || b.isRevoked() {
		return 0, false
	}
	// A window cannot be empty, so one that was opened in this millisecond ends with the next. A further change must not reopen it.
	open := b.Window()
	wasEndedJustNow := open == escrow.Window{Start: now, End: now + 1}
	if u.beginsWindow(p, now) || wasEndedJustNow {
		return max(now, open.Start+1), true
	}
	return p.windowAt(u.after.period(), now).End, true
}

// moveEnds ends or moves the key's open windows if u changes its period. The key must still have its earlier record, whose period says
// when its ended windows began. moveEnds returns the ended periods that the key had under each of the limits with a new period.
func (ops Keys) moveEnds(u *recordEffect) (former []keyPeriods) {
	e, key := &ops.m.ledgers, []byte(u.key)
	for _, p := range u.limitsWithNewPeriod(ops.m.editPolicy) {
		former = append(former, e.periodsOf(p, key, ops.m.now))
		if end, ok := ops.movedEnd(p, u); ok {
			e.moveEnd(p, key, end)
		}
		ops.m.periods.store(p, key, e.periodsOf(p, key, ops.m.now))
	}
	return former
}

// followPeriod completes moveEnds once u is stored. The key's ended periods are kept for as long as its new windows require, and a new
// window gets no usage from the sketch that the policy may once have had, if the key has a record of its own there. former is the result
// of moveEnds.
func (ops Keys) followPeriod(u *recordEffect, former []keyPeriods) {
	e, key := &ops.m.ledgers, []byte(u.key)
	for i, p := range u.limitsWithNewPeriod(ops.m.editPolicy) {
		e.keepPreviousUntil(p, key, e.budgetOf(p, key), p.windowAt(u.after.period(), ops.m.now).End)
		ops.m.noteDisplacedPeriods(p, key, former[i])
		if u.beginsWindow(p, ops.m.now) {
			ops.m.keys.leaveSketch(u.policy, key)
		}
	}
}
