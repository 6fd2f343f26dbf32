package fsm

import (
	"cmp"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// A Packed is the state of a small machine as one comparable value, for the explorer of regions. Unlike
// a snapshot it is read into a machine that exists, which takes microseconds. It has budgets and
// escrows, and no records of other engines.
type Packed struct {
	Parent  region.ParentState
	Escrows string // their records; "" is none
	rest    string
}

// Pack returns the state. It first resets what has no effect on grants: the index, the place of the sweep,
// totals, and when holders were seen.
func (m *Machine) Pack() Packed {
	m.index, m.sweepCursor = 0, 0
	m.sessions.resetForPack()
	for _, p := range m.policies.Sorted() {
		c := &p.Counters
		c.granted, c.returned, c.usedTotal, c.refused = 0, 0, 0, 0
	}
	m.ledgers.resetForPack()
	m.regions.resetForPack()
	var text strings.Builder
	w := &recordWriter{w: &text}
	w.record(recordHead, m.appendHead(nil))
	for _, t := range [...]anyTable{&policyTable, &sessionTable, &budgetTable} {
		t.writeAll(&m.state, w)
	}
	n := text.Len() + len(w.pending)
	escrowTable.writeAll(&m.state, w)
	_ = w.flush() // a Builder takes everything
	return Packed{m.Parent(), text.String()[n:], text.String()[:n]}
}

// Unpack sets the state of a machine that has nothing but what Pack keeps.
func (m *Machine) Unpack(p Packed) error {
	m.policies.Clear()
	m.sessions.endAll()
	m.ledgers.clearForUnpack()
	m.regions.clearForUnpack()
	clear(m.names)
	m.alarms = nil
	l := loader{m: m, format: NewestFormat, records: make(map[uint32]int64)}
	for r := (reader{buf: []byte(p.rest + p.Escrows)}); len(r.buf) > 0; {
		if err := l.load(r.u8(), r.bytes(maxRecord)); err != nil {
			return cmp.Or(r.err, err)
		}
	}
	m.regions.unpackParent(p.Parent)
	return nil
}

// SweepAll forgets at once all that the next entries could. Only the explorer may call it: a
// replica that did would differ from the others.
func (m *Machine) SweepAll() {
	for range budgetShards / sweepShards {
		m.sweep()
	}
}

// The following methods change records in place, which is safe because the model checker freezes no
// views.

func (e *sessionEngine) resetForPack() {
	for _, s := range e.edges.Sorted() {
		s.lastSeenAt = 0
	}
}

func (e *ledgerEngine) resetForPack() {
	for _, b := range e.budgets.Sorted() {
		_ = b.LoadHistory(escrow.Outlook{}) // which is in range
	}
}

func (e *regionEngine) resetForPack() {
	e.regions = slices.Clone(e.regions)
	for i := range e.regions {
		r := &e.regions[i]
		r.LastSeen, r.Exchanges, r.Refused = 0, 0, 0
	}
	for _, s := range e.escrows.Sorted() {
		_, s.Others = s.LoadHistory(escrow.Outlook{}), escrow.Outlook{}
	}
}

func (e *ledgerEngine) clearForUnpack() { e.budgets.Clear() }

func (e *regionEngine) clearForUnpack() {
	e.escrows.Clear()
	clear(e.sums)
	e.withMinimumsVersion = 0
}

func (e *regionEngine) unpackParent(p region.ParentState) { e.parent = p }
