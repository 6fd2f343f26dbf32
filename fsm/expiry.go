package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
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
