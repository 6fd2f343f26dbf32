package fsm

import "github.com/tkcoord/tkcoord/fsm/internal/cow"

// After each entry, the sweep stops once it has visited sweepRecords records or sweepShards shards.
// Both bounds grow by two for each new key in the entry. As a result, a small state is swept
// completely within 64 entries, and the cost per entry does not grow with the state. Even if new
// keys arrive quickly, the records of ended windows are at most about as many as those of current
// windows.
const (
	sweepRecords = 512
	sweepShards  = 64
	// The sweep may read all holders of the records that it visits. It therefore divides sweepRecords
	// by about 1 + (leases per record) / holdersPerRecord.
	holdersPerRecord = 16
)

// EntriesPerSweep is the number of entries after which the sweep has done as much work as in one
// entry with a Sweep command.
const EntriesPerSweep = budgetShards / sweepShards

// Sweep makes the sweep after its entry do the work of EntriesPerSweep entries, which covers a small
// state completely. The leader proposes it when there are too few entries to keep the sweep going.
type Sweep struct{}

// Validate always returns nil.
func (Sweep) Validate() error { return nil }

func (Sweep) kind() Kind             { return KindSweep }
func (Sweep) append(b []byte) []byte { return b }

var sweepCommand = newCommandSpec(KindSweep, func(*reader) Sweep { return Sweep{} }, asCommand, func(m *Machine, _ Sweep) Result {
	m.sweepEffort = EntriesPerSweep
	return Result{}
})

// sweep removes records that no longer have any effect: budgets and accounts whose window
// has ended, expired rate states, escrows and sketch pages, orphans (see policy_keys.go), idle sessions, and
// deleted policies (see canRemovePolicy). It also writes off the credits of ended sessions; see ledger_writeoff.go.
// It visits a few shards after each entry, the same ones on every replica.
// effort multiplies the bounds sweepRecords and sweepShards.
//
// The removal is safe, because credits of an ended window cannot be spent, later windows start
// after that window, and an edge whose session was removed gets ErrSession.
func (m *Machine) sweep(effort int) {
	m.ledgers.noticeEndedSessions()
	var list [len(tables)]anyTable
	nonEmpty, records := list[:0], 0
	for _, t := range tables { // most tables are usually empty
		if n := t.len(&m.state); n > 0 {
			nonEmpty, records = append(nonEmpty, t), records+n
		}
	}
	weight := 1 + m.bounds.bytesOfLedgers()/(holdersPerRecord*holderBytes*max(1, records))
	visited, maxVisits := 0, max(1, effort*sweepRecords/weight)+2*m.newKeys
	// left is the number of shards that the sweep may still pass. The outer loop repeats when the
	// cursor wraps around.
	for left := min(effort*sweepShards+2*m.newKeys, budgetShards); left > 0 && visited < maxVisits; {
		var due [len(list)]int // for each table in nonEmpty, its next shard with records
		i, end := int(m.sweepCursor), min(int(m.sweepCursor)+left, budgetShards)
		for i < end && visited < maxVisits {
			next := end
			for k, t := range nonEmpty {
				if due[k] <= i {
					n, at := t.sweepShard(m, i, end)
					visited, due[k] = visited+n, at
					m.ledgers.noticeEndedSessions()
				}
				next = min(next, due[k])
			}
			if i < policyShards {
				cow.DeleteIf(m.policies, i, m.canRemovePolicy, m.onPolicyRemoved)
				next = cow.NextShard(m.policies, i+1, next)
			}
			i++
			if visited < maxVisits {
				i = next
			}
		}
		left -= i - int(m.sweepCursor)
		m.sweepCursor = uint32(i % budgetShards)
	}
}

// canRemovePolicy reports whether p is deleted and no longer has any state that a new policy with
// the same name would have to respect.
func (m *Machine) canRemovePolicy(p *policyState) bool {
	if !p.deleted || p.guard != nil {
		return false
	}
	if len(p.gaps) > 0 && m.now < p.recordsKeptUntil { // If the deletion is rolled back, the lists must still show what it has forgotten.
		return false
	}
	hasUsage := p.Counters.keys != 0 || m.periods.count(p) != 0 || m.sketches.bytes(sketchID(p.id)) != 0
	return !hasUsage && p.keyRecords+p.references+p.pauses+m.penalties.count(p) == 0
}

func (m *Machine) onPolicyRemoved(_ string, p *policyState) {
	delete(m.names, p.id)
	delete(m.names, p.recordsID)
	m.policyRemovedAt = m.now
}
