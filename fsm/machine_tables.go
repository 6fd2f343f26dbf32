package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// The kinds of records in a snapshot. Records appear in ascending order of these numbers, except
// that recordEnd is last. The numbers are never reused.
const (
	recordEnd         = 0
	recordHead        = 1 // all state that is not in a table
	recordPolicy      = 2
	recordSession     = 3
	recordBudget      = 4
	recordRateState   = 5
	recordSlot        = 7
	recordResponse    = 8
	recordAudit       = 9
	recordAccount     = 11
	recordTicket      = 12
	recordSharedLimit = 13
	recordEscrow      = 14

	recordTombstone   = 15
	recordSketchPage  = 24
	recordSequence    = 16
	recordKeyRecord   = 25
	recordPendingKey  = 30
	recordReservation = 31
	recordPenalty     = 28

	recordPolicyVersion = 42
	recordRecoveredRate = 46
	recordAssumedRate   = 47

	recordDelegation = 50
	recordHeldKey    = 51

	recordReference = 55
	recordPause     = 56
	recordPeriod    = 60

	numRecordKinds = 61 // one more than the highest kind
)

// anyTable is a tableSpec of any value type. Operations on the whole state, such as a snapshot, the
// sweep or a clock step, loop over the package variable tables and call these methods.
type anyTable interface {
	// open creates an empty table in the state, replacing any existing one.
	open(*state)
	// freeze stores a frozen copy of live's table in view.
	freeze(view, live *state)
	// share makes to use the table of from.
	share(to, from *state)
	// release releases the frozen table of a view.
	release(*state)
	// removeAll removes all records, without updating any derived state.
	removeAll(*state)
	// len returns the number of records.
	len(*state) int
	// asSized returns the table itself, for reading its length. The result is valid until the next
	// open.
	asSized(*state) sized
	// resetExpiry tells the table that records may expire earlier than it assumed; see
	// cow.ResetExpiry.
	resetExpiry(*state)
	// prefetch loads into the CPU cache the records that the table was told to expect.
	prefetch(*state)
	// writeAll writes all records to a snapshot.
	writeAll(*state, *recordWriter)
	// readOne decodes one record of a snapshot, stores it and validates it.
	readOne(*loader, *reader) error
	// sweepShard removes the expired records of one shard. It returns how many records it visited,
	// and the next non-empty shard before end, or end if there is none or the table has no expiry
	// rule.
	sweepShard(m *Machine, shard, end int) (visited, next int)
	// nextSweep returns a time before which sweepShard removes no record by its expiry time.
	nextSweep(*state) clock.Millis
	// stepAll adjusts all records for a clock step from before to now, in constant time.
	stepAll(m *Machine, before, now clock.Millis)
	// beginEntry is called before an entry is applied. Until endEntry, nothing reads the table concurrently.
	beginEntry(s *state)
	// endEntry applies the table's deferred edits to about n more records, which does not change the state. It reports
	// whether such work is left.
	endEntry(s *state, n int) (hasDeferredEdits bool)
	// onVisit calls cow.OnVisit.
	onVisit(s *state, f func())
	// checkAll validates all records, and adds each one to the sums for its owner's ID.
	checkAll(m *Machine, sums map[uint32]*counters) error
	// reportSizes makes the table report the sizes of its records to e, or to nobody if e is nil.
	reportSizes(s *state, e *boundEngine)
	// countAll adds all records to the sums of e.
	countAll(s *state, e *boundEngine)
	// copiedBytes calls cow.CopiedBytes.
	copiedBytes(*state) int
	// loadAll and saveAll copy the records from and to an Image, for the model checker.
	loadAll(*Machine, *Image) error
	saveAll(*Machine, *Image) error
	// kind returns the kind of the table's records in snapshots.
	kind() byte
	// recordName returns what messages call one record.
	recordName() string
	tableHooks() *hooks
}

// sized is a cow.Table of any value type, of which only the length is needed.
type sized interface{ Len() int }

// hooks are the fields of a tableSpec that do not depend on its value type.
type hooks struct {
	// states says which policies keep their per-key state (rate states or accounts) in this
	// table. keyStateTable sets it, and it is nil for all other tables.
	states *stateRule
	// keyed is true if each record is the count of one key. A table that sets states need not set keyed.
	keyed bool
	// ignoredByIdle is true if Machine.Idle ignores the table, because its records stand for no
	// credits or slots.
	ignoredByIdle bool
	// rarelyExpires is true if only removed records count towards the sweep's bound on visited records. The
	// sweep skips their shards until one is due, so they must not slow down the sweep of other tables.
	rarelyExpires bool
	// expiresWithPolicy is true if a change of policies can make records expire earlier.
	expiresWithPolicy bool
	// survivesRecovery is true if a recovery keeps the records.
	survivesRecovery bool

	// rebuild recomputes the state that the engine derives from the records, after they were
	// loaded or dropped by a recovery. It may be nil.
	rebuild func(*Machine)
	// shift updates the derived state for a clock step of the given length. It may be nil.
	shift func(m *Machine, step clock.Millis)
	// check reports violations of invariants that involve more than one record. It may be nil.
	check func(*Machine) error
}

func (h *hooks) tableHooks() *hooks { return h }

// hasCounts reports whether each record is the count of one key.
func (h *hooks) hasCounts() bool { return h.keyed || h.states != nil }

// A tableSpec tells the machine how to encode, validate and expire the records of one table, and
// how a clock step affects them. Each spec is declared in the files of the engine that owns the
// table.
type tableSpec[V any] struct {
	hooks
	// name is what error messages call one record.
	name string
	// record is the kind of the records in snapshots.
	record byte
	shards int
	// table returns the address of the field that holds the table.
	table func(*state) **cow.Table[V]
	// clone turns a shallow copy of a value into a deep one, so that a frozen view does not see
	// later writes. It is nil if copies of a V share no memory.
	clone func(*V)
	// touch reads from the middle of a value that spans several cache lines, to prefetch it. It may
	// be nil.
	touch func(*V) uint32

	// append encodes a record for a snapshot, starting with its key, and read decodes it. Both may
	// end with optional fields; see codec.go. The results of read are valid until its next call.
	append func(b []byte, key string, v *V) []byte
	read   func(*loader, *reader) (key []byte, v *V)
	// validate returns an error if a record is invalid. Restore and Machine.CheckConsistency call
	// it for each record.
	validate func(m *Machine, key string, v *V) error
	// verifiesAlone is true if no table's read or validate looks up the records of this table. Verify
	// then does not keep them.
	verifiesAlone bool

	// owner returns the policy-owned ID to which a record belongs (see policyState.ids), and tally
	// adds the record to the sums for that ID. Both are nil if the records have no such ID.
	owner func(*V) uint32
	tally func(*counters, *V)

	// size estimates the memory of a record without its table key (see bounds_sizes.go), and attribution says against whom the
	// record counts. Both are nil for audit records, which have bounds of their own, and for policies, which
	// boundEngine.countDefinition counts.
	size        func(v *V, key string) int
	attribution func(*V) attribution

	// expiresAt returns the time on the cluster clock from which the sweep may remove a record, and
	// the sweep calls onRemove when it does. Both are nil if the sweep does not expire the records
	// through this spec, for example because their engine removes them itself.
	expiresAt func(*Machine, *V) clock.Millis
	onRemove  func(*Machine, *V)
	// onRemoveKey replaces onRemove if the engine needs the record's table key.
	onRemoveKey func(m *Machine, key string, v *V)
	// isExpired replaces expiresAt for records whose expiry is not a time on the cluster clock. It
	// needs onRemove too.
	isExpired func(*Machine, *V) bool
	// dueAt returns the time on the cluster clock from which the sweep calls onDue to change a record, or
	// clock.MaxInstant. Both may be nil. If that time becomes earlier, the engine must call
	// cow.ResetExpiry.
	dueAt func(*Machine, *V) clock.Millis
	onDue func(*Machine, *V)

	// onClockStep is called for each record when the cluster clock steps from before to now. It
	// postpones the deadlines that clients rely on, so that the step does not cut them short. If it
	// is nil, the step counts as elapsed time. It must meet the conditions of cow.EditAllLater.
	onClockStep func(v *V, before, now clock.Millis)

	// image returns the i-th record of this table that img lists, or nil after the last one. The
	// field is nil if an Image cannot describe the table. Only the model checker uses it.
	image func(img *Image, i int) imageOf[V]
	// encodedInImage is true if an Image has the records in Images.Encoded instead.
	encodedInImage bool
	// omittedFromImage is true if the records affect no command. Loading an Image drops them.
	omittedFromImage bool
}

func (e *tableSpec[V]) of(s *state) *cow.Table[V] { return *e.table(s) }

func (e *tableSpec[V]) open(s *state) {
	*e.table(s) = cow.New(e.shards, e.clone, e.touch)
	if e.record != recordPolicy { // Only operators name policies, and their order should be the same in all clusters.
		cow.SetShardKey(e.of(s), s.shardKey())
	}
}

func (e *tableSpec[V]) freeze(view, live *state) { *e.table(view) = cow.Freeze(e.of(live)) }

func (e *tableSpec[V]) share(to, from *state) { *e.table(to) = e.of(from) }

func (e *tableSpec[V]) release(s *state) { cow.Release(e.of(s)) }

func (e *tableSpec[V]) removeAll(s *state)     { cow.Clear(e.of(s)) }
func (e *tableSpec[V]) len(s *state) int       { return e.of(s).Len() }
func (e *tableSpec[V]) asSized(s *state) sized { return e.of(s) }
func (e *tableSpec[V]) resetExpiry(s *state)   { cow.ResetExpiry(e.of(s)) }
func (e *tableSpec[V]) prefetch(s *state)      { cow.Prefetch(e.of(s)) }
func (e *tableSpec[V]) kind() byte             { return e.record }

func (e *tableSpec[V]) recordName() string { return e.name }

func (e *tableSpec[V]) beginEntry(s *state) { cow.RefreshOnRead(e.of(s), true) }

func (e *tableSpec[V]) endEntry(s *state, n int) bool {
	t := e.of(s)
	cow.RefreshOnRead(t, false)
	cow.CatchUp(t, n)
	return cow.HasDeferredEdits(t)
}

func (e *tableSpec[V]) onVisit(s *state, f func()) { cow.OnVisit(e.of(s), f) }

func (e *tableSpec[V]) writeAll(s *state, w *recordWriter) {
	for key, v := range cow.Sorted(e.of(s)) {
		if w.err != nil {
			return
		}
		w.record(e.record, e.append(w.body[:0], key, v))
	}
}

func (e *tableSpec[V]) readOne(l *loader, r *reader) error {
	key, v := e.read(l, r)
	if r.err != nil {
		return r.err
	}
	t := e.of(&l.m.state)
	if l.onlyVerifies && e.verifiesAlone {
		if !l.advance(cow.Locate(t, key).Shard(), key) {
			return fmt.Errorf("%s %q appears twice or out of order", e.name, key)
		}
	} else {
		before := t.Len()
		cow.Put(t, key, v)
		l.m.bounds.tableMeter().Measure() // Otherwise the table would list all its slots as written.
		if t.Len() == before {
			return fmt.Errorf("%s %q appears twice", e.name, key)
		}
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

// sizeOf returns the estimated memory of a record and its table key, in bytes.
func (e *tableSpec[V]) sizeOf(key string, v *V) int { return e.size(v, key) + tableKeyBytes(len(key)) }

func (e *tableSpec[V]) reportSizes(s *state, to *boundEngine) {
	if to == nil || e.size == nil {
		cow.SetScale(e.of(s), nil)
		return
	}
	count := func(key string, v *V, bytes, records int) {
		to.count(e.record, e.attribution(v), len(key), bytes, records)
	}
	cow.SetScale(e.of(s), &cow.Scale[V]{Size: e.sizeOf, Count: count, Meter: to.tableMeter()})
}

func (e *tableSpec[V]) countAll(s *state, to *boundEngine) {
	if e.size == nil {
		return
	}
	for key, v := range cow.All(e.of(s)) { // any order: the results are sums
		to.count(e.record, e.attribution(v), len(key), e.sizeOf(key, v), 1)
	}
}

func (e *tableSpec[V]) copiedBytes(s *state) int { return cow.CopiedBytes(e.of(s)) }

func (e *tableSpec[V]) sweepShard(m *Machine, shard, end int) (visited, next int) {
	t := e.of(&m.state)
	neverExpires := e.expiresAt == nil && e.isExpired == nil
	if neverExpires || shard >= e.shards || t.Len() == 0 {
		return 0, end
	}
	due, before := clock.MaxInstant, t.Len()
	if e.dueAt != nil {
		due = cow.EditDue(t, shard, m.now, func(v *V) clock.Millis { return e.dueAt(m, v) }, func(v *V) { e.onDue(m, v) })
	}
	onRemove := func(key string, v *V) {
		if e.onRemoveKey != nil {
			e.onRemoveKey(m, key, v)
		} else {
			e.onRemove(m, v)
		}
	}
	if e.isExpired != nil {
		visited = cow.DeleteIf(t, shard, func(v *V) bool { return e.isExpired(m, v) }, onRemove)
	} else {
		visited = cow.DeleteExpired(t, shard, m.now, func(v *V) clock.Millis { return e.expiresAt(m, v) }, onRemove)
		cow.NoteShardExpiry(t, shard, due)
	}
	if e.rarelyExpires {
		visited = before - t.Len()
	}
	return visited, cow.NextShard(t, shard+1, end)
}

func (e *tableSpec[V]) nextSweep(s *state) clock.Millis {
	if e.expiresAt == nil {
		return clock.MaxInstant
	}
	return cow.NextExpiry(e.of(s))
}

func (e *tableSpec[V]) stepAll(m *Machine, before, now clock.Millis) {
	if e.onClockStep == nil {
		return
	}
	cow.EditAllLater(e.of(&m.state), func(v *V) { e.onClockStep(v, before, now) })
	if e.shift != nil {
		e.shift(m, now-before)
	}
}

func (e *tableSpec[V]) checkAll(m *Machine, sums map[uint32]*counters) error {
	var errs []error
	n, t := 0, e.of(&m.state)
	for key, v := range cow.Sorted(t) {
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

// shardKey returns the key that assigns records to shards. Callers do not know it, so they cannot fill one shard.
func (s *state) shardKey() cow.ShardKey {
	return cow.ShardKey{binary.LittleEndian.Uint64(s.secret[:]), binary.LittleEndian.Uint64(s.secret[8:])}
}

// setSecret sets the cluster's secret. All tables must be empty.
func (m *Machine) setSecret(secret Secret) {
	if secret == m.secret {
		return
	}
	m.secret = secret
	m.openTables(func(anyTable) bool { return true })
}

// openTables replaces the tables for which match is true by empty ones. The replaced tables stay readable.
func (m *Machine) openTables(match func(anyTable) bool) {
	for _, t := range m.tables {
		if match(t) {
			t.reportSizes(&m.state, nil)
			t.open(&m.state)
			t.reportSizes(&m.state, &m.bounds)
		}
	}
	m.listKeyedTables()
}
