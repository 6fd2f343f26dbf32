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
	// tombstoneTTL is how long after its GiveUp, on the cluster clock, a ticket cannot be created again.
	tombstoneTTL = MaxTicketTTL
	// maxTombstones bounds the tombstones of all policies. At the bound, a new one replaces the oldest.
	maxTombstones = 1 << 16
)

// A tombstone records that a ticket was given up. A caller that stops waiting cannot cancel an Acquire
// that is still on its way, and its GiveUp may reach the log first. Without the tombstone, the late
// Acquire would take permits that nobody uses or releases until they expire.
type tombstone struct {
	end   clock.Millis // when it is dropped
	place uint64       // the index of the GiveUp's entry and its position there, as in ticket.place
}

// tombstoneEngine keeps the tombstones, by TicketID.
var tombstoneEngine = records[tombstone]{
	name: "tombstone", record: recordTombstone, shards: edgeShards,
	table: func(s *state) **cow.Table[tombstone] { return &s.tombstones },
	append: func(b []byte, key string, t *tombstone) []byte {
		return binary.AppendUvarint(binary.AppendUvarint(append(b, key...), uint64(t.end)), t.place)
	},
	read: func(_ *loader, r *reader) ([]byte, *tombstone) {
		id := r.fixed(len(TicketID{}))
		return id, &tombstone{end: clock.Millis(r.count(uint64(clock.MaxInstant + tombstoneTTL))), place: r.uvarint()}
	},
	valid: (*Machine).checkTombstone,
	step:  func(t *tombstone, before, now clock.Millis) { t.end += now - before },
	image: func(*Image, int) imageOf[tombstone] { return nil }, // the explorer has no tickets
	hooks: hooks{
		unheld: true, begin: (*Machine).expireTombstones, remake: (*Machine).orderTombstones, check: (*Machine).checkTombstoneOrder,
	},
}

// addTombstone records that a ticket was given up, unless that is recorded already.
func (m *Machine) addTombstone(id TicketID) {
	if m.tombstones.Get(id[:]) != nil {
		return
	}
	if m.tombstones.Len() >= maxTombstones {
		m.dropOldestTombstone()
	}
	m.tombstones.Put(id[:], &tombstone{end: m.now + tombstoneTTL, place: m.index<<positionBits | uint64(m.position)})
	m.tombstoneOrder = append(m.tombstoneOrder, id)
}

func (m *Machine) dropOldestTombstone() {
	m.tombstones.Delete(m.tombstoneOrder[0][:])
	m.tombstoneOrder = m.tombstoneOrder[1:]
}

func (m *Machine) expireTombstones() {
	for len(m.tombstoneOrder) > 0 && m.tombstones.Get(m.tombstoneOrder[0][:]).end <= m.now {
		m.dropOldestTombstone()
	}
}

func (m *Machine) orderTombstones() { m.tombstoneOrder = m.tombstonesByAge() }

// tombstonesByAge returns the tickets that have a tombstone, in the order in which they were given up.
func (m *Machine) tombstonesByAge() []TicketID {
	var ids []TicketID
	for id := range m.tombstones.Sorted() {
		ids = append(ids, TicketID([]byte(id)))
	}
	slices.SortFunc(ids, func(a, b TicketID) int {
		x, y := m.tombstones.Get(a[:]), m.tombstones.Get(b[:])
		return cmp.Or(cmp.Compare(x.end, y.end), cmp.Compare(x.place, y.place))
	})
	return ids
}

func (m *Machine) checkTombstoneOrder() error {
	if !slices.Equal(m.tombstoneOrder, m.tombstonesByAge()) {
		return fmt.Errorf("the list of %d tombstones differs from the %d records, ordered by age", len(m.tombstoneOrder), m.tombstones.Len())
	}
	return nil
}

func (m *Machine) checkTombstone(id string, t *tombstone) error {
	switch {
	case t.end <= m.now || t.end > m.now+tombstoneTTL:
		return fmt.Errorf("the tombstone of ticket %x, kept until %d, has expired or is kept too long at %d", id, t.end, m.now)
	case t.place>>positionBits > m.index:
		return fmt.Errorf("the tombstone of ticket %x is from an entry after the last one, %d", id, m.index)
	}
	return nil
}
