package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// waitersGrace is for how many ms a returned key stays at the root, so that the requests that waited for it can be decided.
const waitersGrace clock.Millis = 500

// delegationOf returns the root's record of k for writing, or nil if k is not the present delegation of its key to the region.
func (ops delegator) delegationOf(x *homeExchange, k *DelegatedKey) (tableKey string, d *delegation) {
	tableKey = string(delegationKey(nil, k.Policy, k.Key))
	d = cow.Edit(ops.m.delegations.table, []byte(tableKey))
	if d == nil || d.home != x.region.Name || d.index != k.Index {
		return tableKey, nil
	}
	return tableKey, d
}

// isAhead reports whether the home has charged a key at a time that the root's clock has not reached. That is possible after the
// root has lost time in an election or an outage. The root must not merge such a state, because the key's time would go backwards.
func (ops delegator) isAhead(k *DelegatedKey) bool {
	return k.chargedAt > ops.m.now
}

// acceptReturn takes a key back from a region. It reports false if the region must repeat the return later.
func (ops delegator) acceptReturn(x *homeExchange, k *DelegatedKey) bool {
	switch tableKey, d := ops.delegationOf(x, k); {
	case d == nil:
		isLostKey := x.region.MayHoldLostKeys && k.generation != ops.m.recovery.Generation
		if isLostKey && x.region.Access.mayUse(ops.m.lookUpPolicy([]byte(k.Policy))) {
			// The holds must reach the home's last charge. A much later charge is from a wrong clock, which the recovery has set back.
			if ops.isAhead(k) && k.chargedAt <= ops.m.now+maxChargeLead {
				return false
			}
			ops.mergeLostKey(k)
		}
	case len(k.limits) == 0 && d.session != x.session:
		// The region does not have the key, but may have had it before it was recovered or replaced.
		ops.writeOff(tableKey, d)
	case ops.isAhead(k):
		return false
	default:
		ops.merge(d, k)
		if d.lastSite != d.home {
			d.noteOtherSite(k.chargedAt)
		} else if d.isAwaited && len(k.limits) > 0 {
			// The recall has told the home not to ask for a renewal, because the waiting requests need the key first.
			x.deferAsk(k.renewal(), waitersGrace)
		}
		ops.endDelegation(tableKey, d)
	}
	return true
}

// acceptReport brings the root's count of a key up to date. It reports false if the key is not delegated to the region.
func (ops delegator) acceptReport(x *homeExchange, k *DelegatedKey) bool {
	tableKey, d := ops.delegationOf(x, k)
	if d != nil && d.recalledAt == 0 && !ops.isAhead(k) { // The return of a recalled key will follow.
		if ops.isHalfLow(d, k) {
			ops.m.delegations.markRecalled(tableKey, d)
		}
		ops.merge(d, k)
		d.reportedAt = ops.m.now
	}
	return d != nil
}

// isHalfLow reports whether the home of a reported key may admit less than a third of what is free under a long window, and would
// gain from new halves. Such a half is not refilled during an outage, so the root renews it before it is spent.
func (ops delegator) isHalfLow(d *delegation, k *DelegatedKey) bool {
	now, owner := ops.m.now, ops.m.lookUpPolicy([]byte(d.policy))
	if !owner.mayDelegate() || !ops.suitsHome(owner, &k.keyState) {
		return false
	}
	return slices.ContainsFunc(ops.limitsThatCount(d), func(p *policyState) bool {
		l := k.limitUnder(p)
		if l == nil || !p.hasLongWindow() {
			return false
		}
		limit := k.resolveLimit(p, []byte(k.Key), k.requested, now)
		l.advance(p, now)
		units := min(l.ceiling, p.UnitsAtOnce(limit.Size))
		free := units + l.toppedUp - l.exact.inUse(p, &limit, now)
		freeAtHome := (units + l.toppedUp - l.doubled.inUse(p, &limit, now)) / 2
		return freeAtHome < free/3 && free >= minFreeRequests*escrow.Credits(max(1, k.cost))
	})
}

// limitsThatCount returns, for writing, those limits of a delegation's policy under which its usage still counts.
func (ops delegator) limitsThatCount(d *delegation) (limits []*policyState) {
	if p := ops.m.editPolicy([]byte(d.policy)); p != nil && p.isListed() {
		for _, q := range p.limitsOf(ops.m.editPolicy) {
			if q.hasHalves() && d.version >= q.countsFrom {
				limits = append(limits, q)
			}
		}
	}
	return limits
}

// merge sets the root's counts of a key to the home's usage plus the root's own. The root keeps its top-ups and its record of
// the key. merge modifies k.
func (ops delegator) merge(d *delegation, k *DelegatedKey) {
	m, key := ops.m, []byte(k.Key)
	for _, p := range ops.limitsThatCount(d) {
		home, root := k.limitUnder(p), d.halfUnder(p)
		if home == nil {
			continue
		}
		atHome, atRoot := k.resolveLimit(p, key, k.requested, m.now), ops.resolveAtRoot(p, k.Key, k.requested)
		home.advance(p, m.now)
		root.advance(p, m.now)
		if p.rate != nil {
			m.rates.mergeUsage(p, atRoot, &atHome, home, root)
		} else {
			// The mean of the doubled counts is the sum of both sides, unless a change of the calendar has moved their windows apart.
			both := min((home.doubled.units+root.doubled.units+1)/2, home.exact.units+root.charged)
			both = max(both, home.exact.units)
			ops.mergePeriods(p, key, home, &root.costs)
			m.ledgers.adoptWindow(p, atRoot, home.window, both > 0)
			ops.raiseUsage(p, atRoot, both-home.assumed)
		}
		if p.BlockFor > 0 && !d.liftsPenalty {
			m.penalties.mergeBlock(p, key, k.penalty, root.charged > 0)
		}
	}
}

// resolveAtRoot returns a key with the limit that a request would have at the root, under a policy or one of its windows.
func (ops delegator) resolveAtRoot(p *policyState, key string, requested policy.Requested) *resolvedKey {
	if p.WindowOf != "" {
		return new(ops.m.resolveForWindow(p, &resolvedKey{key: []byte(key), requested: requested}, ops.m.now))
	}
	return new(ops.m.resolveKey(p, []byte(key), requested, ops.m.now))
}

// raiseUsage counts as many units as the key lacks to have the given number in use, apart from the assumed units of its ledger. It
// returns how many it has counted.
func (ops delegator) raiseUsage(p *policyState, k *resolvedKey, units escrow.Credits) escrow.Credits {
	m := ops.m
	if p.rate != nil && m.now < p.exhaustedAtFor(k.key) {
		m.rates.raiseRecovered(p, k, units)
		return 0
	}
	u := m.counterOf(p).usageOf(p.withoutHold(m.now), k, m.now)
	missing := min(max(0, units-(u.Used-u.Assumed)), escrow.MaxCredits)
	if missing > 0 {
		m.countIncurred(p, k, missing)
	}
	return missing
}

// assumeUsage is like raiseUsage, but counts the missing units as assumed.
func (ops delegator) assumeUsage(p *policyState, k *resolvedKey, units escrow.Credits) {
	usedTotal := p.Counters.usedTotal
	if n := ops.raiseUsage(p, k, units); p.rate != nil {
		ops.m.rates.assume(p, k, n, ops.m.now)
	} else {
		ops.m.ledgers.assumeCounted(p, k.key, n)
	}
	p.Counters.usedTotal = usedTotal
}

// writeOff ends a delegation whose home has lost the key. Unless the operator has chosen to go on from the home's latest report,
// the root assumes that the home has spent its whole half.
func (ops delegator) writeOff(tableKey string, d *delegation) {
	m := ops.m
	_, key := splitDelegationKey(tableKey)
	for _, p := range ops.limitsThatCount(d) {
		h, k := d.halfUnder(p), ops.resolveAtRoot(p, key, d.requested)
		m.noteGap(p, GapLostRegion, d.reportedAt)
		isUnlimited := h.ceiling == escrow.MaxCredits
		if isUnlimited || m.regions.trustsReports(d.home, d.index) {
			continue
		}
		h.advance(p, m.now)
		units := (h.ceiling+h.toppedUp+h.doubled.units)/2 - h.assumed
		if p.rate != nil {
			units = (h.ceiling + h.doubled.inUse(p, &k.limit, m.now) + 1) / 2
			if p.UnitsAtOnce(k.limit.Size) < h.ceiling { // A limit that was lowered would cap the usage.
				k.limit.Burst = int64(h.ceiling)
			}
		} else {
			m.ledgers.adoptWindow(p, k, h.window, true)
		}
		ops.assumeUsage(p, k, units)
		ops.assumeInEndedPeriods(p, k.key, d, h)
	}
	ops.endDelegation(tableKey, d)
}

// endDelegation removes the root's half of a key that has returned, and wakes the requests that wait for the key.
func (ops delegator) endDelegation(tableKey string, d *delegation) {
	m := ops.m
	if d.isAwaited {
		d.keepUntil(m.now + waitersGrace)
	}
	m.outcome.Wakeups = append(m.outcome.Wakeups, BudgetID(tableKey))
	name, key := splitDelegationKey(tableKey)
	if d.isChanged { // The home's nodes and edges may have cached denials since the first notice.
		m.outcome.ChangedKeys = append(m.outcome.ChangedKeys, ChangedKey{name, key})
	}
	var rest *delegation
	if !d.renews(m.now) {
		rest = &delegation{
			policy: d.policy, lastSite: d.lastSite, keptUntil: d.keptUntil, sharedUntil: d.sharedUntil, leasedUntil: d.leasedUntil,
		}
		rest.lastUseAt = max(d.lastUseAt, m.now-quietPeriod) // The review must not remove the record at once.
	}
	m.delegations.replace(tableKey, rest)
}

// A home keeps the ended periods of each of its keys, and reports the key soon after a calendar window has ended. The root adds
// what it has admitted itself in that window.

// periodReportGrace is for how many ms after the end of a window a report may still have been sent before that end. A home waits
// for twice as long before it reports the window.
const periodReportGrace clock.Millis = 10_000

// windowCosts has the root's real costs for a delegated key in the latest windows that had any, the latest one first.
type windowCosts [1 + keptPeriods]struct {
	end   clock.Millis
	units escrow.Credits
}

// add counts a cost in the window with the given end.
func (c *windowCosts) add(end clock.Millis, cost escrow.Credits) {
	if c[0].end != end {
		*c = windowCosts{{end: end}, c[0], c[1]}
	}
	c[0].units = min(c[0].units+cost, escrow.MaxCredits)
}

// in returns the costs in the window with the given end.
func (c *windowCosts) in(end clock.Millis) escrow.Credits {
	for _, w := range c {
		if w.end == end {
			return w.units
		}
	}
	return 0
}

func appendWindowCosts(b []byte, c *windowCosts) []byte {
	for _, w := range c {
		b = appendNumbers(appendNumbers(b, w.end), w.units)
	}
	return b
}

func (r *reader) windowCosts() (c windowCosts) {
	for i := range c {
		c[i].end, c[i].units = r.millis(), r.credits()
	}
	return c
}

// mergePeriods sets the root's usage of a key in its ended periods to the home's plus the root's own. home must have been advanced.
func (ops delegator) mergePeriods(p *policyState, key []byte, home *homeLimit, own *windowCosts) {
	h := home.periods.at(ops.m.now)
	if h.isEmpty() {
		return
	}
	for i, x := range h.ended {
		if x != nil {
			h.edit(i).Used = min(x.Used+own.in(x.End), escrow.MaxCredits)
		}
	}
	ops.m.ledgers.raisePeriods(p, key, h)
}

// owesPeriodReport reports whether a calendar window of a usable key has ended since the home's latest report.
func (m *Machine) owesPeriodReport(h *heldKey) bool {
	return slices.ContainsFunc(h.limits, func(l homeLimit) bool {
		p := m.lookUpPolicy([]byte(l.policy))
		if p == nil || !p.keepsPeriods() {
			return false
		}
		now := m.HomeTime(m.now) - 2*periodReportGrace
		l.half.advance(p, now)
		dueFor, sinceReport := now-l.window.Start, m.now-h.reportedAt // The instants are on different clocks, so compare durations.
		return dueFor >= 0 && dueFor < sinceReport
	})
}

// awaitsReport reports whether the home of a key may have admitted requests before end that it has not reported. It may run
// concurrently with itself.
func (e *delegationEngine) awaitsReport(p *policyState, key []byte, end clock.Millis) bool {
	d := e.find(p, key)
	return d.isActive() && d.awaitsReport(end)
}

func (d *delegation) awaitsReport(end clock.Millis) bool {
	return d.delegatedAt < end && d.reportedAt < end+periodReportGrace
}

// assumeInEndedPeriods assumes that the lost home of a key has spent its half of each ended period that it has not reported. h is the
// root's half in the key's delegation d.
func (ops delegator) assumeInEndedPeriods(p *policyState, key []byte, d *delegation, h *rootHalf) {
	if !p.keepsPeriods() {
		return
	}
	periods := ops.m.ledgers.periodsOf(p, key, ops.m.now)
	for i, w := range ops.m.ledgers.endedWindowsOf(p, key, &periods, ops.m.now) {
		free := h.ceiling
		if x := periods.ended[i]; x != nil { // The root's own costs were paid from the other half.
			free += x.ToppedUp - (x.Used - h.costs.in(w.End))
		}
		if d.awaitsReport(w.End) && free > 1 {
			ops.m.ledgers.assumeInPeriod(p, key, i, w, free/2)
		}
	}
}
