package fsm

import (
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// keyEngine keeps the key records, with which operators give single keys another limit or block them.
// It counts nothing itself: a key has one count under a policy, in the engine that the policy selects,
// whatever its limit is. That engine asks for the limit at each decision; see keyEngine.limitOf.
//
// The engine also keeps the references of operations on keys; see keys_reference.go.
//
// Only the root has the records of a policy that regions inherit.
type keyEngine struct {
	m *Machine // nil in a View

	records    *cow.Table[storedKeyRecord] // by policy ID and key
	references *cow.Table[storedReference] // by referenceID.tableKey

	// limits counts the valid records that set a limit or a block, for each policy ID. It is derived from records.
	limits map[uint32]*limitCounts
}

func newKeyEngine(m *Machine) keyEngine {
	return keyEngine{m: m, limits: make(map[uint32]*limitCounts)}
}

const (
	// MaxKeyNoteLen bounds KeyRecord.Note, in bytes.
	MaxKeyNoteLen = 256
	// Forever is the value of KeyRecord.BlockedUntil for a block that lasts until it is lifted.
	Forever = clock.MaxInstant
)

// A KeyRecord holds the settings of one key under one policy. The zero KeyRecord stands for no record.
// Instants are in Unix ms on the cluster clock.
type KeyRecord struct {
	// Size is the key's own limit. It excludes Plan.
	Size policy.Size
	// Plan is the name of the key's plan. It has no effect while the policy has no such plan.
	Plan string
	// ExpiresAt is when Size and Plan end, or 0 if they do not. A block and a billing day outlast it, so
	// that the end of a temporary limit neither lifts a block nor moves the key's windows.
	ExpiresAt clock.Millis
	// BlockedUntil is the end of the key's block, Forever, or 0 if the key is not blocked.
	BlockedUntil clock.Millis
	// Note is free text of at most MaxKeyNoteLen bytes.
	Note string
	// BillingDay is the day of the month on which the key's monthly windows begin, from 1 to 31, or 0 for
	// the policy's own windows.
	BillingDay int
}

// At returns the record as it is at now, without a limit or a block that has ended. If that leaves only
// the note, the whole record has ended, and At returns the zero KeyRecord.
func (r KeyRecord) At(now clock.Millis) KeyRecord {
	ended := false
	if r.ExpiresAt != 0 && now >= r.ExpiresAt {
		r.Size, r.Plan, r.ExpiresAt, ended = policy.Size{}, "", 0, true
	}
	if r.BlockedUntil != 0 && now >= r.BlockedUntil {
		r.BlockedUntil, ended = 0, true
	}
	if ended && r == (KeyRecord{Note: r.Note}) {
		return KeyRecord{}
	}
	return r
}

// end returns the instant from which At returns the zero KeyRecord, or Forever.
func (r *KeyRecord) end() clock.Millis {
	if last := max(r.ExpiresAt, r.BlockedUntil); last > 0 && r.At(last) == (KeyRecord{}) {
		return last
	}
	return Forever
}

// validate returns an error for the first field that is out of range, whatever the policy is.
func (r *KeyRecord) validate() error {
	switch err := r.Size.Validate(); {
	case err != nil:
		return fieldError("record", r.Size, "a valid size: %v", err)
	case r.Size.ZeroLimit:
		return fieldError("limit", 0, "at least 1; to deny all requests, block the key")
	case len(r.Plan) > policy.MaxPlanNameLen || !utf8.ValidString(r.Plan):
		return fieldError("plan", abbreviate(r.Plan), "the name of a plan, at most %d bytes", policy.MaxPlanNameLen)
	case r.Plan != "" && r.Size != policy.Size{}:
		return fieldError("plan", r.Plan, "either a plan or a limit of the key's own, not both")
	case r.ExpiresAt < 0 || r.ExpiresAt > clock.MaxInstant:
		return fieldError("expires_at_ms", r.ExpiresAt, "0 to %d", clock.MaxInstant)
	case r.BlockedUntil < 0 || r.BlockedUntil > clock.MaxInstant:
		return fieldError("blocked_until_ms", r.BlockedUntil, "0 to %d", clock.MaxInstant)
	case len(r.Note) > MaxKeyNoteLen || !isPrintable(r.Note):
		return fieldError("note", abbreviate(r.Note), "at most %d bytes of UTF-8 without control characters", MaxKeyNoteLen)
	case r.BillingDay < 0 || r.BillingDay > escrow.MaxBillingDay:
		return fieldError("billing_day", r.BillingDay, "1 to %d", escrow.MaxBillingDay)
	}
	return nil
}

func appendKeyRecord(b []byte, r *KeyRecord) []byte {
	b = appendBool(appendNumbers(b, r.Size.Limit, r.Size.Burst, int64(r.Size.Weight)), r.Size.Unlimited)
	b = appendNumbers(appendString(b, r.Plan), r.ExpiresAt, r.BlockedUntil)
	return appendEndOfFields(appendNumbers(appendString(b, r.Note), r.BillingDay))
}

func (r *reader) keyRecord() KeyRecord {
	record := KeyRecord{
		Size: policy.Size{
			Limit: int64(r.credits()), Burst: int64(r.credits()), Weight: fair.Weight(r.count(uint64(fair.MaxWeight))), Unlimited: r.bool(),
		},
		Plan: r.string(policy.MaxPlanNameLen), ExpiresAt: r.millis(), BlockedUntil: r.millis(),
		Note: r.string(MaxKeyNoteLen), BillingDay: int(r.count(escrow.MaxBillingDay)),
	}
	r.endOfFields()
	return record
}

// A storedKeyRecord is a KeyRecord in its table. The record may have ended; see KeyRecord.At.
type storedKeyRecord struct {
	KeyRecord
	// sketchedUntil is when the usage ends that the policy's sketch estimated for the key when it got its
	// record, or 0. A key with a record is never counted in the sketch, so from then on the sketch holds
	// only the usage of other keys.
	sketchedUntil clock.Millis
	policy        uint32 // policyState.recordsID
	version       versionStamp
}

// policyOf returns the policy of a record for reading, or nil if the policy has dropped the record.
func (e *keyEngine) policyOf(r *storedKeyRecord) *policyState {
	if p := e.m.owner(r.policy); p != nil && r.version >= p.recordsFrom {
		return p
	}
	return nil
}

// keyRecordTable describes the table of key records.
var keyRecordTable = tableSpec[storedKeyRecord]{
	name: "key record", record: recordKeyRecord, shards: budgetShards,
	table: func(s *state) **cow.Table[storedKeyRecord] { return &s.keys.records },
	append: func(b []byte, key string, r *storedKeyRecord) []byte {
		return appendNumbers(appendNumbers(appendKeyRecord(appendString(b, key), &r.KeyRecord), r.sketchedUntil), r.version)
	},
	read: func(l *loader, r *reader) ([]byte, *storedKeyRecord) {
		key, id := l.idKey(r)
		return key, &storedKeyRecord{KeyRecord: r.keyRecord(), sketchedUntil: r.millis(), policy: id, version: r.versionStamp()}
	},
	verifiesAlone: true,
	validate: func(m *Machine, key string, r *storedKeyRecord) error {
		if p := m.owner(r.policy); p != nil && p.recordsID != r.policy || r.policy >= m.nextPolicy || r.KeyRecord == (KeyRecord{}) {
			return fmt.Errorf("key record %q is empty, or %d is not the ID of a policy", key[4:], r.policy)
		}
		return r.validate()
	},
	charge: func(m *Machine, r *storedKeyRecord) charge {
		if p := m.keys.policyOf(r); p != nil {
			return charge{boundKeyRecords, bound.Owner(p.Name), 1}
		}
		return charge{bound: boundKeyRecords}
	},
	expiresAt: func(m *Machine, r *storedKeyRecord) clock.Millis {
		if p := m.keys.policyOf(r); p != nil {
			return p.recordExpiry(r.end())
		}
		return 0
	},
	onRemove: func(m *Machine, r *storedKeyRecord) { m.keys.count(r, -1) },
	image:    images[storedKeyRecord](func(img *Image) []KeyImage { return img.Keys }),
	hooks: hooks{
		ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true, survivesRecovery: !mutant.Active(mutant.KeysUnrecovered),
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
	if r := e.records.Get(appendTableKey(buf[:0], p.recordsID, key)); r != nil && r.version >= p.recordsFrom {
		return r
	}
	return nil
}

// recordOf returns the record of a key at now, which is zero if the key has none. It may run
// concurrently with itself.
func (e *keyEngine) recordOf(p *policyState, key []byte, now clock.Millis) KeyRecord {
	if r := e.stored(p, key); r != nil {
		return r.At(now)
	}
	return KeyRecord{}
}

// hasRecord reports whether a key has a record at now. Such a key always has room for its count.
func (e *keyEngine) hasRecord(p *policyState, key []byte, now clock.Millis) bool {
	r := e.stored(p, key)
	return r != nil && now < r.end()
}

// bypassesSketch reports whether the policy's sketch cannot hold any usage of a key at now.
func (e *keyEngine) bypassesSketch(p *policyState, key []byte, now clock.Millis) bool {
	r := e.stored(p, key)
	return r != nil && r.sketchedUntil <= now && now < r.end()
}

// store replaces the record of a key. It removes the record if r is zero.
func (e *keyEngine) store(p *policyState, key []byte, r KeyRecord) {
	next := storedKeyRecord{KeyRecord: r, policy: e.m.ensureRecordsID(p), version: e.m.currentVersion()}
	old := e.stored(p, key)
	switch {
	case old != nil && e.m.now < old.end():
		next.sketchedUntil = old.sketchedUntil
	case !e.m.sketches.isEmpty():
		next.sketchedUntil = clock.Millis(e.m.sketches.estimate(p.sketchID(), key, p.rate, e.m.now).Expires())
	}
	if old != nil {
		e.count(old, -1)
	}
	tableKey := e.m.tableKey(p.recordsID, key)
	if r == (KeyRecord{}) {
		e.records.Delete(tableKey)
		return
	}
	e.records.PutAt(e.records.Locate(tableKey), tableKey, &next, r.end())
	e.count(&next, 1)
}

// dropAll drops all records and references of a policy in constant time. The sweep removes them later.
func (e *keyEngine) dropAll(p *policyState) {
	if p.keyRecords == 0 && !p.hasReferences() {
		return
	}
	e.uncountReferences(p)
	e.m.bounds.release(boundKeyRecords, bound.Owner(p.Name), p.keyRecords)
	p.keyRecords, p.recordsFrom = 0, e.m.nextVersion()
	delete(e.limits, p.recordsID)
}

// count updates the derived state after a record was added, for which n is 1, or removed, for which n is -1.
// It ignores a record that its policy has dropped.
func (e *keyEngine) count(r *storedKeyRecord, n int) {
	p := e.m.policies.Edit([]byte(e.m.names[r.policy]))
	if p == nil || r.version < p.recordsFrom {
		return
	}
	p.keyRecords += n
	e.m.bounds.add(charge{boundKeyRecords, bound.Owner(p.Name), n})
	e.countLimit(r, n)
}

// recount rebuilds the derived state from the records.
func (e *keyEngine) recount() {
	clear(e.limits)
	e.m.bounds.reset(boundKeyRecords)
	e.m.policies.EditIf(func(p *policyState) bool { return p.keyRecords != 0 }, func(p *policyState) { p.keyRecords = 0 })
	for _, r := range e.records.All() {
		e.count(r, 1)
	}
}

// checkCounts returns an error if the number of records of a policy is counted wrongly.
func (e *keyEngine) checkCounts() error {
	found := make(map[uint32]int)
	for _, r := range e.records.All() {
		if e.policyOf(r) != nil {
			found[r.policy]++
		}
	}
	var errs []error
	for name, p := range e.m.policies.Sorted() {
		if p.keyRecords != found[p.recordsID] {
			errs = append(errs, fmt.Errorf("policy %q counts %d key records and has %d", name, p.keyRecords, found[p.recordsID]))
		}
	}
	return errors.Join(errs...)
}
