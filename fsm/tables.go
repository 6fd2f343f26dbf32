package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Kinds of records in a snapshot, in their order there. Numbers are never reused.
const (
	recordEnd         = 0
	recordHead        = 1 // everything that is not in a table
	recordPolicy      = 2
	recordSession     = 3
	recordBudget      = 4
	recordRateState   = 5
	recordMeter       = 6
	recordSlot        = 7
	recordResponse    = 8
	recordAudit       = 9
	recordPool        = 10
	recordAccount     = 11
	recordTicket      = 12
	recordSharedLimit = 13
	recordEscrow      = 14

	recordTombstone = 15
)

// anyTable is a tableSpec with values of any type. Everything that is done with the whole state, such
// as a snapshot, a digest, the sweep or a step of the clock, loops over the list tables.
type anyTable interface {
	open(*state)              // makes the table
	freeze(view, live *state) // gives view a frozen copy of the table of live
	release(*state)           // ends that view
	len(*state) int           // records
	counter(*state) sized     // the table, until the next open
	resetExpiry(*state)       // some may end sooner than they did, see cow.Table.ResetExpiry
	prefetch(*state)
	writeAll(*state, *recordWriter)
	readOne(*loader, *reader) error
	// sweepShard also returns the next shard that it would visit, or end.
	sweepShard(m *Machine, shard, end int) (visited, next int)
	stepAll(m *Machine, before, now clock.Millis)
	checkAll(m *Machine, sums map[uint32]*counters) error
	loadAll(*Machine, *Image) error
	saveAll(*Machine, *Image) error
	kind() byte // of the records in snapshots
	tableHooks() *hooks
}

// sized is a table with values of any type.
type sized interface{ Len() int }

// hooks are the parts of a tableSpec that do not depend on the type of its values.
type hooks struct {
	states        *stateRule // nil unless its records are the states of keys, see keyStateTable
	keyed         bool       // its records count against MaxBudgets; those that are states do
	ignoredByIdle bool       // nobody relies on its records: a cluster that has no others is idle

	// rebuild rebuilds the state that the engine derives from the records, after they were loaded or
	// the clock stepped. It may be nil.
	rebuild func(*Machine)
	// check reports broken invariants that concern more than one record. It may be nil.
	check func(*Machine) error
}

func (h *hooks) tableHooks() *hooks { return h }

// countsAsBudgets reports whether the records count against MaxBudgets.
func (h *hooks) countsAsBudgets() bool { return h.keyed || h.states != nil }

// A tableSpec tells the machine how to encode, check, expire and step the records of one table. Each
// spec is declared in the files of the engine that owns the table.
type tableSpec[V any] struct {
	hooks
	name   string // of one of them, in errors
	record byte   // their kind in snapshots
	shards int
	table  func(*state) **cow.Table[V]
	clone  func(*V)        // parts a copied value from its original; nil if they share nothing
	touch  func(*V) uint32 // reads the middle of a value of several cache lines, for prefetch; may be nil

	append   func(b []byte, key string, v *V) []byte // for a snapshot, the key first
	read     func(*loader, *reader) (key []byte, v *V)
	validate func(m *Machine, key string, v *V) error // reports what is wrong, also when it was just read

	// owner is the id of what it belongs to, and tally adds it to the sums of that. nil
	// if it belongs to nothing.
	owner func(*V) uint32
	tally func(*counters, *V)

	// expiresAt is the instant from which it is of no use, and gone is told when it is swept
	// after that. nil if the engine itself drops what has ended.
	expiresAt func(*Machine, *V) clock.Millis
	onRemove  func(*Machine, *V)
	// isExpired takes the place of end for records that do not end by the cluster clock.
	isExpired func(*Machine, *V) bool

	// onClockStep keeps it for as long as it was to be kept when the clock steps. nil if a step
	// is to it time that has passed.
	onClockStep func(v *V, before, now clock.Millis)

	image func(img *Image, i int) imageOf[V] // the i-th that img names, nil after the last; nil if an Image has none
}

func (e *tableSpec[V]) of(s *state) *cow.Table[V] { return *e.table(s) }

func (e *tableSpec[V]) open(s *state) { *e.table(s) = cow.New(e.shards, e.clone, e.touch) }

func (e *tableSpec[V]) freeze(view, live *state) { *e.table(view) = e.of(live).Freeze() }

func (e *tableSpec[V]) release(s *state) { e.of(s).Release() }

func (e *tableSpec[V]) len(s *state) int       { return e.of(s).Len() }
func (e *tableSpec[V]) counter(s *state) sized { return e.of(s) }
func (e *tableSpec[V]) resetExpiry(s *state)   { e.of(s).ResetExpiry() }
func (e *tableSpec[V]) prefetch(s *state)      { e.of(s).Prefetch() }
func (e *tableSpec[V]) kind() byte             { return e.record }

func (e *tableSpec[V]) writeAll(s *state, w *recordWriter) {
	for key, v := range e.of(s).Sorted() {
		w.record(e.record, e.append(w.body[:0], key, v))
	}
}

func (e *tableSpec[V]) readOne(l *loader, r *reader) error {
	key, v := e.read(l, r)
	if r.err != nil {
		return r.err
	}
	t := e.of(&l.m.state)
	before := t.Len()
	t.Put(key, v)
	if t.Len() == before {
		return fmt.Errorf("%s %q is there twice", e.name, key)
	}
	if e.owner != nil {
		id := e.owner(v)
		l.records[id]++
		if e.states != nil && l.m.names[id] == "" {
			l.m.orphans[id]++
		}
	}
	return e.validate(l.m, string(key), v)
}

func (e *tableSpec[V]) sweepShard(m *Machine, shard, end int) (visited, next int) {
	t := e.of(&m.state)
	switch {
	case e.expiresAt == nil && e.isExpired == nil || shard >= e.shards || t.Len() == 0:
		return 0, end
	case e.isExpired != nil:
		visited = t.DeleteIf(shard, func(v *V) bool { return e.isExpired(m, v) }, func(v *V) { e.onRemove(m, v) })
	default:
		visited = t.DeleteExpired(shard, m.now, func(v *V) clock.Millis { return e.expiresAt(m, v) }, func(v *V) { e.onRemove(m, v) })
	}
	return visited, t.NextShard(shard+1, end)
}

func (e *tableSpec[V]) stepAll(m *Machine, before, now clock.Millis) {
	if e.onClockStep == nil {
		return
	}
	e.of(&m.state).EditAll(func(v *V) { e.onClockStep(v, before, now) })
	if e.rebuild != nil {
		e.rebuild(m)
	}
}

func (e *tableSpec[V]) checkAll(m *Machine, sums map[uint32]*counters) error {
	var errs []error
	n, t := 0, e.of(&m.state)
	for key, v := range t.Sorted() {
		n++
		errs = append(errs, e.validate(m, key, v))
		if e.owner == nil {
			continue
		}
		s := sums[e.owner(v)]
		if s == nil {
			s = &counters{}
			sums[e.owner(v)] = s
		}
		e.tally(s, v)
	}
	if n != t.Len() {
		errs = append(errs, fmt.Errorf("%d records of kind %s are counted as %d", n, e.name, t.Len()))
	}
	if e.check != nil {
		errs = append(errs, e.check(m))
	}
	return errors.Join(errs...)
}
