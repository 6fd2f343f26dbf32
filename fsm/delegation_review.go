package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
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
	exceedsMaxKeys := p != nil && m.bounds.delegationsOf(d.policy) > p.MaxKeys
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
