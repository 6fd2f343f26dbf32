package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// tombstoneTTL is for how many ms after its first release, on the cluster clock, a ticket cannot be
// created again, unless its caller's later tombstones evict it earlier.
const tombstoneTTL = MaxTicketTTL

// A tombstone records that a ticket was released. A client that stops waiting cannot cancel an
// Acquire that is still in flight, and its ReleaseTicket may reach the log first. Without the
// tombstone, the delayed Acquire would take permits that no client uses or releases until they
// expire.
type tombstone struct {
	// expiresAt is when the tombstone is dropped, on the cluster clock.
	expiresAt clock.Millis
	// order sorts tombstones that expire at the same time. It consists of the log index and the
	// position within that entry of the ReleaseTicket command.
	order uint64
	// caller is the caller that released the ticket.
	caller bound.Owner
}

// tombstoneTable describes the table of tombstones, whose keys are ticket ids.
var tombstoneTable = tableSpec[tombstone]{
	name: "tombstone", record: recordTombstone, shards: edgeShards,
	table: func(s *state) **cow.Table[tombstone] { return &s.concurrency.tombstones },
	append: func(b []byte, key string, t *tombstone) []byte {
		return appendCaller(binary.AppendUvarint(binary.AppendUvarint(append(b, key...), uint64(t.expiresAt)), t.order), t.caller)
	},
	read: func(_ *loader, r *reader) ([]byte, *tombstone) {
		id := r.fixed(len(TicketID{}))
		return id, &tombstone{
			expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + tombstoneTTL))),
			order:     r.uvarint(),
			caller:    r.caller(),
		}
	},
	validate:    func(m *Machine, id string, t *tombstone) error { return m.concurrency.checkTombstone(id, t) },
	size:        (*tombstone).size,
	attribution: func(t *tombstone) attribution { return attribution{part: partEnded, caller: t.caller} },
	onClockStep: func(t *tombstone, before, now clock.Millis) { t.expiresAt += now - before },
	hooks: hooks{
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.concurrency.rebuildTombstoneOrder() },
		shift:         func(m *Machine, step clock.Millis) { m.concurrency.tombstoneOrder.expiries.shift(step) },
		check:         func(m *Machine) error { return m.concurrency.checkTombstoneOrder() },
	},
}

// tombstoneQueues orders the tombstones of each caller by age. It is derived from the table.
type tombstoneQueues struct {
	// byCaller lists the IDs of each caller's tombstones, oldest first. No list is empty.
	byCaller map[bound.Owner][]TicketID
	// expiries has the expiry time of the oldest tombstone of each caller.
	expiries expiryQueue[bound.Owner]
}

func newTombstoneQueues() tombstoneQueues {
	return tombstoneQueues{byCaller: make(map[bound.Owner][]TicketID), expiries: newExpiryQueue(cmp.Compare[bound.Owner])}
}

func (q *tombstoneQueues) push(id TicketID, t *tombstone) {
	if _, ok := q.byCaller[t.caller]; !ok {
		q.expiries.set(t.caller, t.expiresAt)
	}
	q.byCaller[t.caller] = append(q.byCaller[t.caller], id)
}

// addTombstone records that a ticket was released, unless the ticket has a tombstone already. If the
// caller has reached its part of the maximum state size, the tombstone replaces that caller's oldest one. A caller
// that has neither room nor a tombstone gets none.
func (e *concurrencyEngine) addTombstone(id TicketID) {
	if cow.Get(e.tombstones, id[:]) != nil {
		return
	}
	if caller := e.m.bounds.currentCaller(); e.m.bounds.roomForEnded(caller, recordTombstone) < tombstoneBytes {
		if len(e.tombstoneOrder.byCaller[caller]) == 0 {
			return
		}
		e.dropOldestTombstone(caller)
	}
	e.tombstoneOrder.push(id, cow.Put(e.tombstones, id[:], &tombstone{
		expiresAt: e.m.now + tombstoneTTL, order: e.m.index<<positionBits | uint64(e.m.position),
		caller: e.m.bounds.currentCaller(),
	}))
}

// dropOldestTombstone removes the oldest tombstone of a caller.
func (e *concurrencyEngine) dropOldestTombstone(caller bound.Owner) {
	q := &e.tombstoneOrder
	ids := q.byCaller[caller]
	cow.Delete(e.tombstones, ids[0][:])
	if len(ids) == 1 {
		delete(q.byCaller, caller)
		q.expiries.remove(caller)
		return
	}
	q.byCaller[caller] = ids[1:]
	q.expiries.set(caller, cow.Get(e.tombstones, ids[1][:]).expiresAt)
}

// expireTombstones removes up to maxRecords tombstones that have expired.
func (e *concurrencyEngine) expireTombstones(maxRecords int) {
	for q := &e.tombstoneOrder.expiries; maxRecords > 0 && q.isDue(e.m.now); maxRecords-- {
		e.dropOldestTombstone(q.first())
	}
}

func (e *concurrencyEngine) rebuildTombstoneOrder() { e.tombstoneOrder = e.tombstonesByAge() }

// tombstonesByAge derives the queues of tombstones from the table.
func (e *concurrencyEngine) tombstonesByAge() tombstoneQueues {
	q := newTombstoneQueues()
	var ids []TicketID
	for id := range cow.Sorted(e.tombstones) {
		ids = append(ids, TicketID([]byte(id)))
	}
	slices.SortFunc(ids, func(a, b TicketID) int {
		x, y := cow.Get(e.tombstones, a[:]), cow.Get(e.tombstones, b[:])
		return cmp.Or(cmp.Compare(x.expiresAt, y.expiresAt), cmp.Compare(x.order, y.order))
	})
	for _, id := range ids {
		q.push(id, cow.Get(e.tombstones, id[:]))
	}
	return q
}

func (e *concurrencyEngine) checkTombstoneOrder() error {
	have, want := &e.tombstoneOrder, e.tombstonesByAge()
	if !maps.EqualFunc(have.byCaller, want.byCaller, slices.Equal) {
		return fmt.Errorf("the queues of %d callers differ from the %d tombstones, ordered by age", len(have.byCaller), e.tombstones.Len())
	}
	return have.expiries.check(func(yield func(bound.Owner, clock.Millis) bool) {
		for at, caller := range want.expiries.heap.All() {
			if !yield(caller, at) {
				return
			}
		}
	})
}

func (e *concurrencyEngine) checkTombstone(id string, t *tombstone) error {
	switch {
	case t.expiresAt > e.m.now+tombstoneTTL:
		return fmt.Errorf("the tombstone of ticket %x, kept until %d, is kept too long at %d", id, t.expiresAt, e.m.now)
	case t.order>>positionBits > e.m.index:
		return fmt.Errorf("the tombstone of ticket %x is from an entry after the last one, %d", id, e.m.index)
	}
	return nil
}
