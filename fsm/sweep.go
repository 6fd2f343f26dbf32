package fsm

// After each entry shards are swept until sweepRecords records were visited,
// and two more for each key in the entry, or until sweepShards shards were, and
// as many more. So a small state is visited as a whole within 64 entries, the
// cost of an entry does not grow with the state, and even if new keys come
// fast, there are about as many records of ended windows as of current ones at
// most.
const (
	sweepRecords = 512
	sweepShards  = 64
)

// sweep removes records that have no effect any more: budgets and meters whose
// window is over, expired cells, orphans, sessions that were silent for too
// long, and deleted policies without budgets. It visits a few shards after each
// entry, the same ones on every replica. Credits of an ended window can no
// longer be spent, later windows begin after it, and an edge whose session was
// removed is told so.
func (m *Machine) sweep() {
	var list [len(tables)]anyTable
	nonEmpty := list[:0]
	for _, t := range tables { // of most there are no records
		if t.len(&m.state) > 0 {
			nonEmpty = append(nonEmpty, t)
		}
	}
	visited, maxVisits := 0, sweepRecords+2*m.newKeys
	for left := min(sweepShards+2*m.newKeys, budgetShards); left > 0 && visited < maxVisits; {
		var due [len(list)]int // the next shard of each that has records
		i, end := int(m.sweepCursor), min(int(m.sweepCursor)+left, budgetShards)
		for i < end && visited < maxVisits {
			next := end
			for k, t := range nonEmpty {
				if due[k] <= i {
					n, at := t.sweepShard(m, i, end)
					visited, due[k] = visited+n, at
				}
				next = min(next, due[k])
			}
			if i < policyShards {
				m.policies.DeleteIf(i, m.canRemovePolicy, m.onPolicyRemoved)
				next = m.policies.NextShard(i+1, next)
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

func (m *Machine) canRemovePolicy(p *policyState) bool {
	return p.deleted && p.Counters.keys == 0 && p.guard == nil && m.now >= p.past.end && m.regions.minimumsEnded(p)
}

func (m *Machine) onPolicyRemoved(p *policyState) {
	delete(m.names, p.id)
	m.policyRemovedAt = m.now
}
