package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// keyEngine keeps the key records, with which operators give single keys another limit or block them.
// It counts nothing itself: a key has one count under a policy, in the engine that the policy selects,
// whatever its limit is. That engine asks for the limit at each decision; see keyEngine.limitOf.
//
// The engine also keeps the references of operations on keys, and pauses; see keys_reference.go and keys_pause.go. A record may also
// apply under other policies; see keys_shared.go.
//
// Only the root has the records of a policy that regions inherit.
type keyEngine struct {
	m *Machine // nil in a View

	records    *cow.Table[storedKeyRecord] // by policy ID and key
	references *cow.Table[storedReference] // by referenceID.tableKey
	pauses     *cow.Table[storedPause]     // by policy ID and key
}

func newKeyEngine(m *Machine) keyEngine { return keyEngine{m: m} }

// A storedKeyRecord is a KeyRecord in its table, with its event times. The record may have ended, or be empty.
type storedKeyRecord struct {
	// Most records have no more than a plan and a limit, and take less memory in these fields. Any other
	// record is in full, which is never modified.
	plan  string
	limit int64
	full  *KeyRecord

	events *keyEvents
	// sketchedUntil is when the usage ends that the sketches estimated for the key when it got its record, or 0. A key with a record is
	// never counted in a sketch, so from then on the sketches hold only the usage of other keys.
	sketchedUntil sketchEnds
	policy        uint32 // policyState.recordsID
	version       versionStamp
}

// sketchEnds has one time for the sketch of a policy itself, the latest one for the sketches of its further windows, and the latest one
// for the sketches of its dependent policies and their windows.
type sketchEnds struct{ own, windows, dependents epochMinutes }

// packKeyRecord returns the stored form of r.
func packKeyRecord(r KeyRecord) storedKeyRecord {
	short, rest := storedKeyRecord{plan: r.Plan, limit: r.Size.Limit}, r
	rest.Plan, rest.Size.Limit = "", 0
	if rest.IsZero() {
		return short
	}
	return storedKeyRecord{full: new(r)}
}

// unpack returns the record, including the parts that have ended. r may be nil.
func (r *storedKeyRecord) unpack() KeyRecord {
	switch {
	case r == nil:
		return KeyRecord{}
	case r.full != nil:
		return *r.full
	}
	return KeyRecord{Plan: r.plan, Size: policy.Size{Limit: r.limit}}
}

// end returns KeyRecord.end. Charges call it, so it does not unpack the record, which would allocate.
func (r *storedKeyRecord) end() clock.Millis {
	switch {
	case r.full != nil:
		return r.full.end()
	case r.plan == "" && r.limit == 0: // Only the event times are left.
		return 0
	}
	return Forever // A record with an expiry is stored in full.
}

// existsAt reports whether r, which may be nil, has a record that has not ended at now.
func (r *storedKeyRecord) existsAt(now clock.Millis) bool { return r != nil && now < r.end() }

// keptUntil returns when both the record and its event times have ended.
func (r *storedKeyRecord) keptUntil() clock.Millis {
	if r.events == nil {
		return r.end()
	}
	return max(r.end(), r.events.keptUntil)
}

// tagStoredEvents is the optional field of a storedKeyRecord that has its event times.
const tagStoredEvents fieldTag = 1

// policyOf returns the policy of a record for reading, or nil if the policy has dropped the record.
func (e *keyEngine) policyOf(r *storedKeyRecord) *policyState {
	if p := e.m.owner(r.policy); p != nil && r.version >= p.recordsFrom {
		return p
	}
	return nil
}

// isRecordsID reports whether records and references may be stored under an ID. The ID may have no owner, because the sweep removes
// the records of a deleted policy only later.
func (e *keyEngine) isRecordsID(id uint32) bool {
	p := e.m.owner(id)
	isForCounts := p != nil && p.recordsID != id
	return id < e.m.nextPolicy && !isForCounts
}

// keyRecordTable describes the table of key records.
var keyRecordTable = tableSpec[storedKeyRecord]{
	name: "key record", record: recordKeyRecord, shards: budgetShards,
	table: func(s *state) **cow.Table[storedKeyRecord] { return &s.keys.records },
	append: func(b []byte, key string, r *storedKeyRecord) []byte {
		b = appendKeyRecord(appendString(b, key), new(r.unpack()))
		b = appendNumbers(appendNumbers(b, r.sketchedUntil.own, r.sketchedUntil.windows, r.sketchedUntil.dependents), r.version)
		if r.events != nil {
			b = appendKeyEvents(appendFlagField(b, tagStoredEvents, true), r.events)
		}
		return b
	},
	read: func(l *loader, r *reader) ([]byte, *storedKeyRecord) {
		key, id := l.idKey(r)
		x := packKeyRecord(r.keyRecord())
		x.sketchedUntil = sketchEnds{r.epochMinutes(), r.epochMinutes(), r.epochMinutes()}
		x.policy, x.version = id, r.versionStamp()
		if r.hasField(tagStoredEvents) {
			x.events = r.keyEvents()
		}
		return key, &x
	},
	verifiesAlone: true,
	validate: func(m *Machine, key string, r *storedKeyRecord) error {
		if !m.keys.isRecordsID(r.policy) || r.keptUntil() == 0 {
			return fmt.Errorf("key record %q is empty, or %d is not the ID of a policy", key[4:], r.policy)
		}
		return new(r.unpack()).validate()
	},
	size:        (*storedKeyRecord).size,
	attribution: func(r *storedKeyRecord) attribution { return attributeToID(r.policy) },
	expiresAt: func(m *Machine, r *storedKeyRecord) clock.Millis {
		if p := m.keys.policyOf(r); p != nil {
			return p.recordExpiry(r.keptUntil())
		}
		return 0
	},
	onRemoveKey: func(m *Machine, key string, r *storedKeyRecord) {
		m.keys.count(r, -1)
		if p := m.owner(r.policy); p != nil {
			m.ledgers.noteKeyRecord(p, []byte(key[policyIDLen:]), false)
		}
	},
	image: images[storedKeyRecord](func(img *Image) []KeyImage { return img.Keys }),
	hooks: hooks{
		ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true, survivesRecovery: true,
		rebuild: func(m *Machine) { m.keys.recount() },
		check:   func(m *Machine) error { return m.keys.checkCounts() },
	},
}

// stored returns the stored record of a key for reading, or nil. It may run concurrently with itself. p may
// be nil, because the sweep may remove a deleted policy before its windows.
func (e *keyEngine) stored(p *policyState, key []byte) *storedKeyRecord {
	if p == nil || p.keyRecords == 0 {
		return nil
	}
	var buf [4 + MaxKeyLen]byte
	if r := cow.Get(e.records, appendTableKey(buf[:0], p.recordsID, key)); r != nil && r.version >= p.recordsFrom {
		return r
	}
	return nil
}

// recordOf returns the record of a key at now, which is zero if the key has none. It may run
// concurrently with itself.
func (e *keyEngine) recordOf(p *policyState, key []byte, now clock.Millis) KeyRecord {
	return e.stored(p, key).unpack().At(now)
}

// eventsOf returns the event times of a key at now, or nil. It may run concurrently with itself.
func (e *keyEngine) eventsOf(p *policyState, key []byte, now clock.Millis) *keyEvents {
	if r := e.stored(p, key); r != nil && now < r.keptUntil() {
		return r.events
	}
	return nil
}

// hasRecord reports whether a key has a record at now. Such a key always has room for its count.
func (e *keyEngine) hasRecord(p *policyState, key []byte, now clock.Millis) bool {
	return e.stored(p, key).existsAt(now)
}

// bypassesSketch reports whether the sketch of p, which may be a further window, cannot hold any usage of a key at now.
func (e *keyEngine) bypassesSketch(p *policyState, key []byte, now clock.Millis) bool {
	shared := e.storedShared(p, key)
	if shared.existsAt(now) && max(shared.sketchedUntil.dependents.instant(), p.sharedSketchedUntil) <= now {
		return true
	}
	r := e.stored(e.m.recordOwnerOf(p), key)
	switch {
	case !r.existsAt(now):
		return false
	case p.WindowOf != "":
		return r.sketchedUntil.windows.instant() <= now
	}
	return r.sketchedUntil.own.instant() <= now
}

// sketchedUntil returns when the last usage ends that the sketches of the given policies or windows estimate for a key, or 0.
func (e *keyEngine) sketchedUntil(key []byte, limits ...*policyState) (last epochMinutes) {
	for _, p := range limits {
		last = max(last, minutesUntil(clock.Millis(e.m.sketches.estimate(p.sketchID(), key, p.rate, e.m.now).Expires())))
	}
	return last
}

// leaveSketch makes bypassesSketch true for a key under p itself, if it has a record.
func (e *keyEngine) leaveSketch(p *policyState, key []byte) {
	if e.stored(p, key) != nil {
		cow.Edit(e.records, e.m.tableKey(p.recordsID, key)).sketchedUntil.own = 0
	}
}

// store replaces the record and the event times of a key with those of next. It removes them if they have ended.
func (e *keyEngine) store(p *policyState, key []byte, next storedKeyRecord) {
	next.policy, next.version = e.m.ensureRecordsID(p), e.m.currentVersion()
	old := e.stored(p, key)
	switch {
	case old.existsAt(e.m.now):
		next.sketchedUntil = old.sketchedUntil
	case !e.m.sketches.isEmpty():
		next.sketchedUntil = sketchEnds{
			own:        e.sketchedUntil(key, p),
			windows:    e.sketchedUntil(key, p.windowsOf(e.m.lookUpPolicy)...),
			dependents: e.sketchedUntil(key, e.m.dependentLimitsOf(p)...),
		}
	}
	if old != nil {
		e.count(old, -1)
	}
	tableKey := e.m.tableKey(p.recordsID, key)
	if next.keptUntil() <= e.m.now {
		cow.Delete(e.records, tableKey)
		return
	}
	cow.PutAt(e.records, cow.Locate(e.records, tableKey), tableKey, &next, next.keptUntil())
	e.count(&next, 1)
}

// dropAll drops all records, references and pauses of a policy in constant time. The sweep removes them later.
func (e *keyEngine) dropAll(p *policyState) {
	if p.keyRecords == 0 && p.references == 0 && p.pauses == 0 {
		return
	}
	p.keyRecords, p.references, p.pauses, p.recordsFrom = 0, 0, 0, e.m.nextVersion()
}

// count updates the derived state after a record was added, for which n is 1, or removed, for which n is -1.
// It ignores a record that its policy has dropped.
func (e *keyEngine) count(r *storedKeyRecord, n int) {
	p := e.m.editPolicy([]byte(e.m.names[r.policy]))
	if p == nil || r.version < p.recordsFrom {
		return
	}
	p.keyRecords += n
}

// recount rebuilds the derived state from the records.
func (e *keyEngine) recount() {
	cow.EditIf(e.m.policies, func(p *policyState) bool { return p.keyRecords != 0 }, func(p *policyState) { p.keyRecords = 0 })
	for _, r := range cow.All(e.records) {
		e.count(r, 1)
	}
}

// checkCounts returns an error if the number of records of a policy is counted wrongly.
func (e *keyEngine) checkCounts() error {
	found := make(map[uint32]int)
	for _, r := range cow.All(e.records) {
		if e.policyOf(r) != nil {
			found[r.policy]++
		}
	}
	var errs []error
	for name, p := range cow.Sorted(e.m.policies) {
		if p.keyRecords != found[p.recordsID] {
			errs = append(errs, fmt.Errorf("policy %q counts %d key records and has %d", name, p.keyRecords, found[p.recordsID]))
		}
	}
	return errors.Join(errs...)
}
