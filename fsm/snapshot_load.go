package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A loader fills a machine with the records of a snapshot. The records are ordered by kind,
// starting with the head and the policies, so that each record can be validated against the earlier
// ones.
type loader struct {
	m       *Machine
	format  Format
	reader  reader           // reads the current record
	kind    byte             // the kind of the previous record, or 0 before the first
	records map[uint32]int64 // the number of loaded records for each policy-owned ID

	// onlyVerifies is true if the records of tables with tableSpec.verifiesAlone are not kept.
	// previous then identifies the latest of them.
	onlyVerifies bool
	previous     struct {
		kind  byte
		shard int
		key   []byte
	}
	// scratch holds the current record of the largest tables, so that loading allocates no value for it.
	scratch struct {
		budget    budget
		rateState rateState
	}
}

// advance reports whether a record comes after the previous one in the order of cow.Sorted,
// which proves that its key is new without a table of all keys.
func (l *loader) advance(shard int, key []byte) bool {
	p := &l.previous
	isAfter := p.kind != l.kind || cmp.Or(cmp.Compare(shard, p.shard), bytes.Compare(key, p.key)) > 0
	p.kind, p.shard, p.key = l.kind, shard, append(p.key[:0], key...)
	return isAfter
}

// load decodes and validates one record, and adds it to the machine. It fails if the record is
// misplaced: the first record must be the only head, and the kinds must not decrease.
func (l *loader) load(kind byte, body []byte) error {
	isSecondHead, lacksHead := kind == recordHead && l.kind == recordHead, l.kind == 0 && kind != recordHead
	if kind < l.kind || isSecondHead || lacksHead {
		return fmt.Errorf("a record of kind %d comes after one of kind %d", kind, l.kind)
	}
	l.kind = kind
	r := &l.reader
	*r = reader{buf: body, format: l.format}
	err := l.record(kind, r)
	if err == nil {
		r.endOfFields()
	}
	if r.err != nil {
		return r.err
	}
	if err == nil && len(r.buf) > 0 {
		return fmt.Errorf("%d bytes follow a record of kind %d", len(r.buf), kind)
	}
	return err
}

func (l *loader) record(kind byte, r *reader) error {
	if kind == recordHead {
		l.m.loadHead(r)
		if l.m.clusterID != "" {
			l.m.clusterVersion = l.format
		}
		return l.m.checkHead()
	}
	for _, t := range tables {
		if t.kind() == kind {
			return t.readOne(l, r)
		}
	}
	return fmt.Errorf("record kind %d is unknown to this version", kind)
}

// complete runs after the last record. It checks each policy's record counts against the loaded
// records, and rebuilds the engines' derived state. The counts must be correct, because a deleted
// policy is removed once it has no keys.
func (l *loader) complete() error {
	if l.kind == 0 {
		return fmt.Errorf("%w: it is empty", errCorrupt)
	}
	for name, p := range cow.Sorted(l.m.policies) {
		if owner := l.m.countOwnerOf(p); owner == nil || owner.id != p.id || owner.Counters.keys != l.records[p.id] {
			return fmt.Errorf("policy %q counts %d keys and has %d", name, p.Counters.keys, l.records[p.id])
		}
		if p.statesID != 0 && p.Counters.states != l.records[p.statesID] {
			return fmt.Errorf("policy %q counts %d states and has %d", name, p.Counters.states, l.records[p.statesID])
		}
		if p.guard != nil && p.guard.records() != l.records[p.guard.id] {
			return fmt.Errorf("policy %q counts %d slots, tickets and shared limits, and has %d",
				name, p.guard.records(), l.records[p.guard.id])
		}
	}
	for _, t := range tables {
		if rebuild := t.tableHooks().rebuild; rebuild != nil {
			rebuild(l.m)
		}
	}
	l.m.bounds.measureLoaded()
	return nil
}

func (m *Machine) loadHead(r *reader) {
	m.index = r.uvarint()
	m.now = r.millis()
	m.clusterID = r.string(maxClusterID)
	m.setSecret(r.secret())
	m.recovery = r.recovery()
	m.settings = r.settings()
	m.nextHolder = escrow.HolderID(r.uvarint())
	m.nextPolicy = uint32(r.count(1<<32 - 1))
	m.policyVersion = r.uvarint()
	m.policyRemovedAt = r.millis()
	m.sweepCursor = uint32(r.count(budgetShards - 1))
	m.token = r.count(maxToken)
	m.alarms = readStructs(r, maxAlarms, func(r *reader) RaisedAlarm {
		return RaisedAlarm{Kind: r.string(maxAlarmKind), Node: r.string(maxNodeIDLen), Detail: r.string(maxDetailLen), At: r.millis()}
	})
	m.regions.loadTopology(r, tagHeadTopology)
	m.review = r.review(tagHeadReview)
	m.holdsExtendedAt = clock.Millis(r.numberField(tagHeadHoldsExtendedAt, uint64(clock.MaxInstant)))
	m.signOuts = r.signOuts(tagHeadSignOuts)
	m.recoveredGeneration = r.numberField(tagHeadRecoveredGeneration, MaxGeneration)
	m.recoveredIndex = r.numberField(tagHeadRecoveredIndex, math.MaxUint64)
	m.gaps = r.gaps(tagHeadGaps)
}
