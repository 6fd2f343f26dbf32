package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// Any number of records can expire at the same instant, but every replica must apply an entry in a short time.
// Each entry therefore expires only a bounded number of records of each kind, the earliest first. The others
// are overdue until a later entry reaches them, and the leader proposes entries until none is left; see
// Machine.HasBacklog. Two rules make that safe:
//
//   - An overdue record keeps the capacity or the units that it holds, so it causes no admission.
//   - A command that would renew, serve or settle an overdue record expires it first.

// defaultWorkPerEntry is used if Settings.WorkPerEntry is 0. Expiring that many records of
// the most expensive kind, reservations, takes a few milliseconds.
const defaultWorkPerEntry = 1024

// workPerEntry returns Settings.WorkPerEntry or its default.
func (s *state) workPerEntry() int {
	if s.settings.WorkPerEntry == 0 {
		return defaultWorkPerEntry
	}
	return s.settings.WorkPerEntry
}

// maxScan returns the size of the largest table that one entry may read completely, as a clock
// step after a recovery must. With a larger table, the command is postponed or refused.
func (s *state) maxScan() int { return 100 * s.workPerEntry() }

// expireRecords expires the records that have an exact expiry time, before the commands of an entry. commands is
// the number of those commands. The bound grows with it, so that the expiries keep up with new records.
// Each kind has its own bound, so that many reservations, for example, do not delay the handover of a lock.
// Machine.sweep removes other records.
//
// The capacity that a slot, ticket or share frees may be granted to a waiter at once, so the order of the calls
// affects the replicated state and must not change within a log format.
func (m *Machine) expireRecords(commands int) {
	maxRecords := m.workPerEntry() + commands
	m.concurrency.expireSlots(maxRecords)
	m.concurrency.expireTickets(maxRecords)
	m.concurrency.expireShares(maxRecords)
	m.concurrency.expireTombstones(maxRecords)
	m.reservations.expireReservations(maxRecords)
	m.idempotency.expireResponses(maxRecords)
}

// An expiryQueue orders the IDs of the records of one table by their deadlines on the cluster clock, and those
// with equal deadlines by ID. It is derived from the table. The order decides which records an entry expires, so
// each deadline must be a function of the replicated state.
type expiryQueue[ID comparable] struct {
	heap    deadline.Heap[clock.Millis, ID]
	handles map[ID]*deadline.Handle
	// spare holds unused handles, to avoid an allocation for each short-lived record.
	spare []*deadline.Handle
}

// maxSpareHandles bounds expiryQueue.spare.
const maxSpareHandles = MaxBatchCmds

func newExpiryQueue[ID comparable](compare func(a, b ID) int) expiryQueue[ID] {
	return expiryQueue[ID]{heap: deadline.Heap[clock.Millis, ID]{Compare: compare}, handles: make(map[ID]*deadline.Handle)}
}

// set adds a record, or changes its deadline.
func (q *expiryQueue[ID]) set(id ID, at clock.Millis) {
	h := q.handles[id]
	if h == nil {
		if last := len(q.spare) - 1; last >= 0 {
			h, q.spare = q.spare[last], q.spare[:last]
		} else {
			h = new(deadline.Handle)
		}
		q.handles[id] = h
	}
	q.heap.Set(h, at, id)
}

// remove removes a record, if it is in the queue.
func (q *expiryQueue[ID]) remove(id ID) {
	h := q.handles[id]
	if h == nil {
		return
	}
	q.heap.Remove(h)
	delete(q.handles, id)
	if len(q.spare) < maxSpareHandles {
		q.spare = append(q.spare, h)
	}
}

// next returns the earliest deadline, or clock.MaxInstant if the queue is empty.
func (q *expiryQueue[ID]) next() clock.Millis {
	if q.heap.Len() == 0 {
		return clock.MaxInstant
	}
	at, _ := q.heap.Peek()
	return min(at, clock.MaxInstant)
}

// isDue reports whether the earliest deadline is at or before now.
func (q *expiryQueue[ID]) isDue(now clock.Millis) bool { return q.heap.Due(now) }

// first returns the record with the earliest deadline, and leaves it in the queue. The queue must not be empty.
func (q *expiryQueue[ID]) first() ID {
	_, id := q.heap.Peek()
	return id
}

// shift postpones all deadlines by the length of a clock step.
func (q *expiryQueue[ID]) shift(step clock.Millis) { q.heap.Shift(step) }

// rebuild replaces the contents of the queue by the given deadlines.
func (q *expiryQueue[ID]) rebuild(deadlines iter.Seq2[ID, clock.Millis]) {
	q.heap.Clear()
	clear(q.handles)
	for id, at := range deadlines {
		q.set(id, at)
	}
}

// check returns an error unless the queue has exactly the given deadlines.
func (q *expiryQueue[ID]) check(deadlines iter.Seq2[ID, clock.Millis]) error {
	queued := make(map[ID]clock.Millis, q.heap.Len())
	for at, id := range q.heap.All() {
		queued[id] = at
	}
	n := 0
	for id, at := range deadlines {
		n++
		if have, ok := queued[id]; !ok || have != at {
			return fmt.Errorf("record %v expires at %d, and its queue says %d", id, at, have)
		}
	}
	if n != q.heap.Len() || n != len(q.handles) {
		return fmt.Errorf("%d records expire, and their queue has %d entries and %d handles", n, q.heap.Len(), len(q.handles))
	}
	return nil
}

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
// deleted policies (see canRemovePolicy). It also writes off the credits of ended sessions; see ledger_assumed.go.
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
	if !p.deleted || p.concurrency != nil {
		return false
	}
	if len(p.gaps) > 0 && m.now < p.recordsKeptUntil { // If the deletion is rolled back, the lists must still show what it has forgotten.
		return false
	}
	hasUsage := p.Counters.keys != 0 || m.periods.count(p) != 0 || m.sketches.bytes(sketchID(p.id)) != 0
	return !hasUsage && p.keyRecords+p.references+p.pauses+m.penalties.count(p) == 0
}

func (m *Machine) onPolicyRemoved(_ string, p *policyState) {
	m.bounds.forgetPolicy(p)
	delete(m.names, p.id)
	delete(m.names, p.recordsID)
	m.policyRemovedAt = m.now
}

// Only a log entry advances the machine's clock, so nothing expires while no entry is applied. The
// methods below tell a leader without commands when an entry would have an effect.
// Their results are lower bounds, which may differ between replicas: an entry with that stamp may
// find nothing to do, and then moves the bound forward.

// NextExpiry returns the earliest time on the cluster clock at which a slot, a ticket, a
// concurrency share, a reservation or a lease of pending units may expire, which frees capacity that
// a client may be waiting for. It returns clock.MaxInstant if there are none.
func (m *Machine) NextExpiry() clock.Millis {
	return min(m.concurrency.nextExpiry(), m.rates.nextLeaseExpiry(), m.reservations.nextExpiry())
}

// NextSweep returns the earliest time on the cluster clock at which a Sweep may remove a record
// that nobody waits for, such as the budget of an ended window, or write off credits. It returns
// clock.MaxInstant if there are none.
// It ignores tombstones, escrows and deleted policies. The cost grows with the number of
// shards, not with the number of records.
func (m *Machine) NextSweep() clock.Millis {
	next := m.idempotency.nextExpiry()
	for _, t := range m.tables {
		next = min(next, t.nextSweep(&m.state))
	}
	return next
}

// HasBacklog reports whether the last entry has left work to later entries, because it had reached its bound.
// Each further entry continues that work, even if it has no commands.
func (m *Machine) HasBacklog() bool {
	hasOverdueRecords := min(m.NextExpiry(), m.idempotency.nextExpiry()) <= min(m.now, clock.MaxInstant-1)
	isScanning := m.mayBeReopening || m.review.urgentShards > 0
	return hasOverdueRecords || isScanning || m.hasDeferredEdits
}

// applyClockStep moves the cluster clock forward to c.To. Records that a client may still rely on
// keep their remaining lifetime: slots, tickets, tombstones, concurrency shares and stored
// responses, and, up to the maximum lease TTL, windows with leased credits. The skipped time does
// not count as idle time of an edge, because all sessions would otherwise expire.
//
// Other records, such as rate states, and budgets without leases, treat the step as
// elapsed time, because no client relies on their deadlines. The records get the step when they are
// next used, so its cost does not depend on their number.
func (m *Machine) applyClockStep(c Step) Result {
	if c.To <= m.now {
		return Result{}
	}
	if err := m.rates.checkMayStep(); err != nil {
		return Result{Err: err}
	}
	m.ledgers.applyAllRevocations()
	before := m.now
	m.now = c.To
	for _, t := range tables {
		t.stepAll(m, before, m.now)
	}
	m.extendHolds(before, m.now)
	m.extendHoldsForHomes()
	m.regions.applyClockStep(before)
	m.outcome.Stepped = true
	return Result{}
}
