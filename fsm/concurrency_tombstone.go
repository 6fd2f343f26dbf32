package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

const (
	// tombstoneTTL is for how many ms after its first release, on the cluster clock, a ticket
	// cannot be created again, unless its tombstone is evicted earlier because of maxTombstones.
	tombstoneTTL = MaxTicketTTL
	// maxTombstones bounds the total number of tombstones of all policies. At the bound, a new one
	// replaces the oldest.
	maxTombstones = 1 << 16
)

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
}

// tombstoneTable describes the table of tombstones, whose keys are ticket ids.
var tombstoneTable = tableSpec[tombstone]{
	name: "tombstone", record: recordTombstone, shards: edgeShards,
	table: func(s *state) **cow.Table[tombstone] { return &s.concurrency.tombstones },
	append: func(b []byte, key string, t *tombstone) []byte {
		return binary.AppendUvarint(binary.AppendUvarint(append(b, key...), uint64(t.expiresAt)), t.order)
	},
	read: func(_ *loader, r *reader) ([]byte, *tombstone) {
		id := r.fixed(len(TicketID{}))
		return id, &tombstone{expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + tombstoneTTL))), order: r.uvarint()}
	},
	validate:    func(m *Machine, id string, t *tombstone) error { return m.concurrency.checkTombstone(id, t) },
	onClockStep: func(t *tombstone, before, now clock.Millis) { t.expiresAt += now - before },
	hooks: hooks{
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.concurrency.rebuildTombstoneOrder() },
		check:         func(m *Machine) error { return m.concurrency.checkTombstoneOrder() },
	},
}

// addTombstone records that a ticket was released, unless the ticket has a tombstone already.
func (e *concurrencyEngine) addTombstone(id TicketID) {
	if e.tombstones.Get(id[:]) != nil {
		return
	}
	if e.tombstones.Len() >= maxTombstones {
		e.dropOldestTombstone()
	}
	e.tombstones.Put(id[:], &tombstone{expiresAt: e.m.now + tombstoneTTL, order: e.m.index<<positionBits | uint64(e.m.position)})
	e.tombstoneOrder = append(e.tombstoneOrder, id)
}

func (e *concurrencyEngine) dropOldestTombstone() {
	e.tombstones.Delete(e.tombstoneOrder[0][:])
	e.tombstoneOrder = e.tombstoneOrder[1:]
}

func (e *concurrencyEngine) expireTombstones() {
	for len(e.tombstoneOrder) > 0 && e.tombstones.Get(e.tombstoneOrder[0][:]).expiresAt <= e.m.now {
		e.dropOldestTombstone()
	}
}

func (e *concurrencyEngine) rebuildTombstoneOrder() { e.tombstoneOrder = e.tombstonesByAge() }

// tombstonesByAge returns the ids of the tickets that have a tombstone, in the order in which they
// were released.
func (e *concurrencyEngine) tombstonesByAge() []TicketID {
	var ids []TicketID
	for id := range e.tombstones.Sorted() {
		ids = append(ids, TicketID([]byte(id)))
	}
	slices.SortFunc(ids, func(a, b TicketID) int {
		x, y := e.tombstones.Get(a[:]), e.tombstones.Get(b[:])
		return cmp.Or(cmp.Compare(x.expiresAt, y.expiresAt), cmp.Compare(x.order, y.order))
	})
	return ids
}

func (e *concurrencyEngine) checkTombstoneOrder() error {
	if !slices.Equal(e.tombstoneOrder, e.tombstonesByAge()) {
		return fmt.Errorf("the list of %d tombstones differs from the %d records, ordered by age",
			len(e.tombstoneOrder), e.tombstones.Len())
	}
	return nil
}

func (e *concurrencyEngine) checkTombstone(id string, t *tombstone) error {
	switch {
	case t.expiresAt <= e.m.now || t.expiresAt > e.m.now+tombstoneTTL:
		return fmt.Errorf("the tombstone of ticket %x, kept until %d, has expired or is kept too long at %d", id, t.expiresAt, e.m.now)
	case t.order>>positionBits > e.m.index:
		return fmt.Errorf("the tombstone of ticket %x is from an entry after the last one, %d", id, e.m.index)
	}
	return nil
}
