package fsm

import (
	"cmp"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A Packed is the state of a small machine as one comparable value, for the model checker of
// regions. Unlike a snapshot, it is loaded into an existing machine, which takes only microseconds.
// It contains the records of packedTables, and no others.
type Packed struct {
	Parent region.ParentState
	// Escrows holds the encoded escrow records. It is "" if there are none.
	Escrows string
	// before and after hold the encoded records that precede and follow the escrows in a snapshot.
	before, after string
}

// packedTables lists the tables of a Packed, in the order of their records in a snapshot.
var packedTables = [...]anyTable{
	&policyTable, &sessionTable, &budgetTable, &rateTable, &responseTable, &escrowTable, &keyRecordTable, &pendingTable,
	&recoveredRateTable, &delegationTable, &heldKeyTable,
}

// Pack returns the state of m. It first resets the fields of m that have no effect on grants, so
// that equivalent states compare equal: the log index, the sweep position, most statistics, the gaps
// in the usage, the history of demand, and the times at which holders were last seen and their leases end.
func (m *Machine) Pack() Packed {
	m.index, m.sweepCursor = maxIndex, 0 // No record may have a higher index than the machine.
	m.gaps = nil
	m.sessions.resetForPack()
	for _, p := range cow.Sorted(m.policies) {
		c := &p.Counters
		c.granted, c.returned, c.usedTotal, c.refused = 0, 0, 0, 0
	}
	m.ledgers.resetForPack()
	m.regions.resetForPack()
	var text strings.Builder
	w := &recordWriter{w: &text}
	w.record(recordHead, m.appendHead(nil))
	var start, end int // of the escrows
	for _, t := range packedTables {
		n := text.Len() + len(w.pending)
		t.writeAll(&m.state, w)
		if t.kind() == recordEscrow {
			start, end = n, text.Len()+len(w.pending)
		}
	}
	_ = w.flush() // Writing to a strings.Builder cannot fail.
	all := text.String()
	return Packed{Parent: m.Parent(), Escrows: all[start:end], before: all[:start], after: all[end:]}
}

// Unpack sets the state of m to p, with the log index 0, so that the next entry may have any index.
// The machine must have no records of kinds that a Packed does not contain.
func (m *Machine) Unpack(p Packed) error {
	m.sessions.endAll()
	for _, t := range packedTables {
		t.removeAll(&m.state)
	}
	assumedRateTable.removeAll(&m.state) // Pack leaves these records out, because they have no effect on grants.
	m.regions.clearForUnpack()
	m.history.clear()
	clear(m.names)
	clear(m.orphans)
	m.alarms = nil
	l := loader{m: m, format: NewestFormat, records: make(map[uint32]int64)}
	for r := readState([]byte(p.before + p.Escrows + p.after)); len(r.buf) > 0; {
		if err := l.load(r.u8(), r.bytes(maxRecord)); err != nil {
			return cmp.Or(r.err, err)
		}
	}
	for _, t := range packedTables {
		if rebuild := t.tableHooks().rebuild; rebuild != nil {
			rebuild(m)
		}
	}
	m.index = 0
	m.regions.unpackParent(p.Parent)
	m.bounds.measureLoaded()
	return nil
}

// SweepAll immediately removes the expired records of a small machine, which the next entries would
// sweep gradually. Only the model checker may call it, because a replica that did would diverge
// from the others.
func (m *Machine) SweepAll() {
	m.sweep(EntriesPerSweep)
	m.bounds.measure()
}

func (e *sessionEngine) resetForPack() {
	cow.EditAll(e.edges, func(s *session) { s.lastSeenAt = 0 })
}

func (e *ledgerEngine) resetForPack() {
	e.applyAllRevocations()
	cow.EditAll(e.budgets, func(b *budget) {
		b.version = 0
		_ = b.LoadHistory(escrow.Outlook{}) // The zero Outlook is always valid.
		forgetLeaseEnds(&b.Ledger)
	})
}

func forgetLeaseEnds(l *escrow.Ledger) {
	l.Each(func(h escrow.HolderID, _ escrow.Allotment) { l.LoadLeaseEnd(h, 0) })
}

func (e *regionEngine) resetForPack() {
	e.regions = slices.Clone(e.regions)
	for i := range e.regions {
		r := &e.regions[i]
		r.Exchanges, r.Refused = 0, 0
		if e.m.DelegatedKeys(r.Name) == 0 { // Otherwise the time decides whether a request waits for a key.
			r.LastSeen = 0
		}
	}
	cow.EditAll(e.escrows, func(s *regionEscrow) {
		s.neededBy = 0
		_, s.AllHolders = s.LoadHistory(escrow.Outlook{}), escrow.Outlook{}
		forgetLeaseEnds(&s.Ledger)
	})
}

func (e *regionEngine) clearForUnpack() {
	clear(e.sums)
}

func (e *regionEngine) unpackParent(p region.ParentState) { e.parent = p }
