package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A review is the position of the scan that visits the delegations of a root, or the keys of a home, one shard after the
// other. It finds whatever no request triggers: reports, idle keys, and the consequences of a change of the policies or the
// regions. No limit depends on its speed.
type review struct {
	// shard is the shard to visit next.
	shard int
	// urgentShards is the number of shards that are visited without a pause, because something has changed for many keys.
	urgentShards int
	// pausedUntil is when the scan continues otherwise, on the cluster clock.
	pausedUntil clock.Millis
}

const (
	// reviewPause is the time in ms between two steps of the scan, and passPause is that time if one step visits all records.
	reviewPause, passPause clock.Millis = 100, 1000
	// maxSilence is after how many ms without a report the root recalls a key. A home reports each key after maxReportDelay, so
	// this finds the delegations whose replies were lost.
	maxSilence = 2 * maxReportDelay
	// sharedKeyMemory is for how many ms after a key's last use the root remembers that several sites use it.
	sharedKeyMemory clock.Millis = 600_000
)

// begin makes the next entries visit all records.
func (v *review) begin() { v.urgentShards = budgetShards }

// reviewDelegations does the next step of the scan. A cluster has records only as a root or only as a home.
func (m *Machine) reviewDelegations() {
	switch {
	case m.delegations.table.Len() > 0:
		delegator{m}.review()
	case m.HomeKeys() > 0:
		m.homes.review()
	default:
		m.review = review{}
	}
}

// findDue advances the scan of m by about Machine.workPerEntry records of t, unless it pauses. It returns the table keys of
// those for which isDue is true.
func findDue[V any](m *Machine, t *cow.Table[V], isDue func(*V) bool) (tableKeys []string) {
	v := &m.review
	if v.urgentShards == 0 && m.now < v.pausedUntil {
		return nil
	}
	shards := 0
	for records := 0; shards < budgetShards && records < m.workPerEntry(); {
		end := min(budgetShards, v.shard+budgetShards-shards)
		next := cow.NextShard(t, v.shard, end)
		if next < end {
			for key, record := range cow.SortedShard(t, next) {
				records++
				if isDue(record) {
					tableKeys = append(tableKeys, key)
				}
			}
			next++
		}
		shards, v.shard = shards+next-v.shard, next%budgetShards
	}
	v.urgentShards, v.pausedUntil = max(0, v.urgentShards-shards), m.after(reviewPause)
	if shards == budgetShards {
		v.pausedUntil = m.after(passPause)
	}
	return tableKeys
}

// after returns the instant that is the given number of ms after the cluster clock.
func (m *Machine) after(span clock.Millis) clock.Millis { return min(m.now+span, clock.MaxInstant) }

// review does the root's step of the scan. It forgets keys that are no longer shared, writes off those of destroyed regions, and
// recalls those that may not stay at their homes.
func (ops delegator) review() {
	m, e := ops.m, &ops.m.delegations
	for _, tableKey := range findDue(m, e.table, ops.isDue) {
		d := cow.Edit(e.table, []byte(tableKey))
		switch {
		case !d.isActive(): // The key has no home, so its record only remembers which sites use it.
			e.replace(tableKey, nil)
		case m.regionNamed(d.home) == nil: // The home was destroyed, and will never return the key.
			ops.writeOff(tableKey, d)
		default:
			e.markRecalled(tableKey, d)
		}
	}
}

// isDue reports whether delegator.review has anything to do for a record.
func (ops delegator) isDue(d *delegation) bool {
	m, p := ops.m, ops.m.lookUpPolicy([]byte(d.policy))
	// After maxKeys was lowered, the homes return their keys, and get as many of them back as fit.
	exceedsMaxKeys := p != nil && m.bounds.delegationsOf(d.policy) > p.KeyBound()
	if !d.isActive() {
		memory := sharedKeyMemory
		if m.isCrowded(p) {
			memory = crowdedIdleAfter
		}
		isStillDelegable := p.mayDelegate() && !m.regions.hasParent()
		return m.now >= d.lastUseAt+memory || exceedsMaxKeys || !isStillDelegable
	}
	home := m.regionNamed(d.home)
	switch {
	case home == nil: // The key must be written off.
		return true
	case d.recalledAt != 0: // The root already waits for the key.
		return false
	case exceedsMaxKeys, !home.mayBeHome(), !m.isCurrentDelegation(p, d.version, len(d.halves)):
		return true
	case ops.lacksRelease(d):
		return true
	}
	// A home does not decide the keys of its earlier sessions, and does not report a key whose delegation it has not received.
	session, _ := m.sessions.lookUp(RegionEdgeID(d.home))
	return session.holder != d.session || m.now >= d.reportedAt+maxSilence
}

// lacksRelease reports whether the halves of a delegation still count assumed units that an operator has released.
func (ops delegator) lacksRelease(d *delegation) bool {
	return slices.ContainsFunc(d.halves, func(h rootHalf) bool {
		if h.assumed == 0 {
			return false
		}
		p := ops.m.lookUpPolicy([]byte(h.policy))
		return p != nil && d.version < p.releasedBefore
	})
}

// appendReview appends v as an optional field.
func appendReview(b []byte, tag fieldTag, v *review) []byte {
	if *v == (review{}) {
		return b
	}
	return appendNumbers(appendNumbers(appendFlagField(b, tag, true), v.shard, v.urgentShards), v.pausedUntil)
}

func (r *reader) review(tag fieldTag) review {
	if !r.hasField(tag) {
		return review{}
	}
	return review{int(r.count(budgetShards - 1)), int(r.count(budgetShards)), r.millis()}
}

// A new limit, plan or pattern leaves the keys of a policy at their homes, which apply it when they have copied it. Any
// change of how the keys are counted, or of the source of their plans, makes their delegations outdated. A home stops using
// such a delegation as soon as it learns of the change, and the root recalls it. The root keeps to its half until the return,
// because a home that is cut off goes on under the old definition.

// policyDelegation is the part of a policy's state that concerns delegated keys.
type policyDelegation struct {
	// countsFrom is the lowest version of the delegations whose usage still counts. currentFrom is that of the delegations whose windows
	// follow the policy's calendar, and whose records come from its source of plans. Both change only while the policy has delegations.
	countsFrom, currentFrom versionStamp
	// crowdedUntil is the time, on the cluster clock, until which the policy is crowded; see Machine.markCrowded.
	crowdedUntil clock.Millis
	// homesAwaitedAt is the latest time, on the cluster clock, at which this recovered root has found that homes may still
	// decide keys that the lost root had delegated, or 0. See delegation_recall.go.
	homesAwaitedAt clock.Millis
}

// mayDelegate reports whether keys of the policy p, which may be nil, can be at a home.
func (p *policyState) mayDelegate() bool {
	if p == nil || !p.isListed() {
		return false
	}
	isPooled := len(p.members) > 1
	return p.Delegates() && !isPooled
}

// markCrowded records that the named policy has had no room for a delegation. While a policy is crowded, homes return its idle keys
// early, regions ask only for keys that stay in use, and the root forgets returned keys early.
func (m *Machine) markCrowded(policyName string) {
	if p := m.editPolicy([]byte(policyName)); p != nil {
		p.crowdedUntil = m.after(crowdedIdleAfter)
	}
}

// isCrowded reports whether the policy p, which may be nil, is crowded.
func (m *Machine) isCrowded(p *policyState) bool { return p != nil && m.now < p.crowdedUntil }

// SuitsHomes reports whether keys can get homes under the limits that p, its plans and its patterns define. It ignores the records of
// single keys, and assumes that no other policy shares the counter of p.
func SuitsHomes(p *policy.Policy) bool {
	limits := []escrow.Credits{p.MostUnitsAtOnce()}
	for i := range p.Windows {
		if w := &p.Windows[i]; !w.Shadow || p.Shadow {
			limits = append(limits, w.MostUnitsAtOnce())
		}
	}
	return p.Delegates() && areWorthHalving(limits, 1)
}

// areWorthHalving reports whether the limits of a key are large enough for a home, if its requests have the given cost.
// limits must not be empty.
func areWorthHalving(limits []escrow.Credits, cost escrow.Credits) bool {
	return slices.Min(limits) >= minFreeRequests*cost && slices.Max(limits) >= MinDelegatedRequests*cost
}

// hasHalves reports whether a half can bound the requests of the policy or window. If a policy becomes one for which that is
// false, it forgets its usage and ignores its delegations.
func (p *policyState) hasHalves() bool {
	if p.deleted {
		return false
	}
	return p.hasLedgers || (p.rate != nil && p.Strategy != policy.LeakyBucket)
}

// limitsOf returns the policy followed by its further windows. lookUp is state.lookUpPolicy or state.editPolicy.
func (p *policyState) limitsOf(lookUp func(name []byte) *policyState) []*policyState {
	return append([]*policyState{p}, p.windowsOf(lookUp)...)
}

// outdateDelegations records a change of the policy p, if it has delegations.
func (m *Machine) outdateDelegations(p *policyState, before *policy.Policy) {
	if m.bounds.delegationsOf(cmp.Or(p.WindowOf, p.Name)) == 0 {
		return
	}
	if p.deleted || revokesWindows(before, &p.Policy) || before.Rate.Name != p.Rate.Name {
		p.countsFrom = m.nextVersion()
	}
	if before.Cadence != p.Cadence || changesPlanSource(before, &p.Policy) {
		p.currentFrom = m.nextVersion()
	}
	m.review.begin()
}

// isCurrentDelegation reports whether the policy p, which may be nil, still counts as it did at the given version, when it had
// the given number of limits. It may run concurrently with itself.
func (m *Machine) isCurrentDelegation(p *policyState, version versionStamp, limits int) bool {
	isOutdated := func(q *policyState) bool { return version < max(q.countsFrom, q.currentFrom) }
	if !p.mayDelegate() || isOutdated(p) {
		return false
	}
	windows := p.windowsOf(m.lookUpPolicy)
	return limits == 1+len(windows) && !slices.ContainsFunc(windows, isOutdated)
}

// countForgottenKeys sets previewedChange.delegatedKeys. It visits the table at most once, however many changes there are.
func (e *delegationEngine) countForgottenKeys(changes []previewedChange) {
	byPolicy := make(map[string][]*previewedChange)
	for i := range changes {
		if c := &changes[i]; c.forgetsUsage && c.before.hasHalves() {
			name := c.before.delegatedName()
			byPolicy[name] = append(byPolicy[name], c)
		}
	}
	if len(byPolicy) == 0 {
		return
	}
	for _, d := range cow.All(e.table) { // any order: the results are counts
		for _, c := range byPolicy[d.policy] {
			if d.isActive() && d.version >= c.before.countsFrom {
				c.delegatedKeys++
			}
		}
	}
}

// appendPolicyDelegation appends d as an optional field.
func appendPolicyDelegation(b []byte, tag fieldTag, d *policyDelegation) []byte {
	if *d == (policyDelegation{}) {
		return b
	}
	return appendNumbers(appendNumbers(appendFlagField(b, tag, true), d.countsFrom, d.currentFrom), d.crowdedUntil, d.homesAwaitedAt)
}

func (r *reader) policyDelegation(tag fieldTag) policyDelegation {
	if !r.hasField(tag) {
		return policyDelegation{}
	}
	return policyDelegation{r.versionStamp(), r.versionStamp(), r.millis(), r.millis()}
}
