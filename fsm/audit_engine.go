package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// auditEngine keeps the audit log. Its records form two rings: one for requests of authorized
// callers, and one for requests of unauthorized callers (AuditNote.Denied). When a new record makes
// its ring exceed the bound on the number or size of records, the ring's oldest records are
// dropped. The newest record of a ring is never dropped.
type auditEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	// records holds the records of both rings, by record number.
	records *cow.Table[AuditRecord]

	// The fields last and rings are derived from the records, and are not in snapshots. last is the
	// AuditRecord.Number of the newest record, or 0 if there is none.
	last uint64
	// rings holds the ring for authorized requests at index 0, and the ring for denied requests at
	// index 1.
	rings [2]auditRing
}

func newAuditEngine(m *Machine) auditEngine { return auditEngine{m: m} }

// An AuditRecord is one entry of the audit log. It describes an action that an operator requested.
// Records are immutable.
type AuditRecord struct {
	// Number is the record's sequence number among all records of the cluster, starting at 1.
	Number uint64
	// Index is the Raft index of the log entry that wrote the record.
	Index uint64
	// At is when the record was written, on the cluster clock. A recovery may have set that clock
	// back since.
	At clock.Millis
	AuditNote
	// Changes lists the old and new definitions of the policies that a Policies or Bootstrap
	// command changed, or would have changed if it had not been refused.
	Changes []PolicyChange
	// OmittedChanges is the number of policy changes that did not fit into Changes.
	OmittedChanges int

	// ringSeq is the record's sequence number within its ring, starting at 1.
	ringSeq uint64
	// refusal is the index in refusals of the error with which the state machine refused the
	// command, or 0.
	refusal uint8
	// size is the size of the record in a snapshot, in bytes. It is computed from the other fields.
	size int
}

// An auditRing lists the records that the audit log keeps of one kind of request, authorized or
// denied.
type auditRing struct {
	// numbers lists the AuditRecord.Number of each record in the ring, oldest first.
	numbers []uint64
	// bytes is the total encoded size of the records in the ring.
	bytes int
	// total is the number of records that were ever added to the ring, including dropped ones.
	total uint64
}

// deniedRingDivisor is the factor by which the bounds of the ring for denied requests are smaller
// than those of the ring for authorized requests.
const deniedRingDivisor = 10

var auditTable = tableSpec[AuditRecord]{
	name: "audit record", record: recordAudit, shards: auditShards,
	table:  func(s *state) **cow.Table[AuditRecord] { return &s.audit.records },
	append: func(b []byte, _ string, a *AuditRecord) []byte { return appendRecord(b, a) },
	read: func(_ *loader, r *reader) ([]byte, *AuditRecord) {
		a := r.auditRecord()
		return numberKey(a.Number), a
	},
	validate: func(m *Machine, key string, a *AuditRecord) error { return m.audit.checkRecord(key, a) },
	hooks: hooks{
		ignoredByIdle:    true,
		survivesRecovery: true,
		rebuild:          func(m *Machine) { m.audit.rebuildRings() },
		check:            func(m *Machine) error { return m.audit.checkRings() },
	},
}

func numberKey(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

func appendRecord(b []byte, a *AuditRecord) []byte {
	for _, n := range [...]uint64{a.Number, a.Index, uint64(a.At), a.ringSeq, uint64(a.OmittedChanges)} {
		b = binary.AppendUvarint(b, n)
	}
	b = appendAuditNote(append(b, a.refusal), &a.AuditNote)
	return appendStructs(b, a.Changes, appendChange)
}

func (r *reader) auditRecord() *AuditRecord {
	size := len(r.buf)
	a := &AuditRecord{
		Number:         r.uvarint(),
		Index:          r.uvarint(),
		At:             r.millis(),
		ringSeq:        r.uvarint(),
		OmittedChanges: r.int(),
		refusal:        r.u8(),
		AuditNote:      r.auditNote(),
		Changes:        readStructs(r, maxPolicyBatch, (*reader).change),
	}
	a.size = size - len(r.buf)
	if int(a.refusal) >= len(refusals) {
		r.fail(fmt.Sprintf("refusal %d", a.refusal))
	}
	return a
}

func (e *auditEngine) ringOf(a *AuditRecord) *auditRing {
	if a.Denied {
		return &e.rings[1]
	}
	return &e.rings[0]
}

// alreadyEnded reports whether the record a gives the outcome of an action whose outcome is already
// in the audit log. This happens when a leader that loses its leadership and the next leader both
// record how the action ended.
func (e *auditEngine) alreadyEnded(a *AuditRecord) (found bool) {
	if a.Ends != 0 {
		e.listRecords(a.Ends, func(b *AuditRecord) bool {
			found = b.Ends == a.Ends
			return !found
		})
	}
	return found
}

// addRecord stores a record under the next sequence number, which it returns. It then drops the
// oldest records of the same ring until the ring is within its bounds or holds only the new record.
func (e *auditEngine) addRecord(a *AuditRecord) uint64 {
	ring := e.ringOf(a)
	e.last++
	ring.total++
	a.Number, a.Index, a.At, a.ringSeq = e.last, e.m.index, e.m.now, ring.total
	a.size = len(appendRecord(nil, a))
	e.records.Put(numberKey(a.Number), a)
	ring.numbers, ring.bytes = append(ring.numbers, a.Number), ring.bytes+a.size
	maxRecords, bytes := e.m.settings.MaxAudits, e.m.settings.MaxAuditBytes
	if a.Denied {
		maxRecords, bytes = max(1, maxRecords/deniedRingDivisor), bytes/deniedRingDivisor
	}
	for len(ring.numbers) > 1 && (len(ring.numbers) > maxRecords || ring.bytes > bytes) {
		key := numberKey(ring.numbers[0])
		ring.bytes -= e.records.Get(key).size
		e.records.Delete(key)
		ring.numbers = ring.numbers[1:]
	}
	e.m.outcome.Audited = true
	return a.Number
}

// rebuildRings rebuilds both rings and the number of the newest record from the records table.
func (e *auditEngine) rebuildRings() {
	if e.records.Len() == 0 && e.last == 0 {
		return
	}
	e.last, e.rings = 0, [2]auditRing{}
	for _, a := range e.records.Sorted() {
		ring := e.ringOf(a)
		ring.numbers, ring.bytes, ring.total = append(ring.numbers, a.Number), ring.bytes+a.size, max(ring.total, a.ringSeq)
		e.last = max(e.last, a.Number)
	}
	for i := range e.rings {
		slices.Sort(e.rings[i].numbers)
	}
}

func (e *auditEngine) checkRecord(key string, a *AuditRecord) error {
	if key != string(numberKey(a.Number)) || a.Number == 0 || a.ringSeq == 0 || a.ringSeq > a.Number || a.Index > e.m.index {
		return fmt.Errorf("audit record %d (number %d in its ring, from entry %d at %d) is invalid or stored under the wrong key %x",
			a.Number, a.ringSeq, a.Index, a.At, key)
	}
	return nil
}

// checkRings checks that each ring holds its newest records without a gap, and that its counts
// match the records table.
func (e *auditEngine) checkRings() error {
	var errs []error
	kept := 0
	for i := range e.rings {
		ring, bytes := &e.rings[i], 0
		kept += len(ring.numbers)
		for j, n := range ring.numbers {
			a := e.records.Get(numberKey(n))
			if a == nil || a.ringSeq != ring.total-uint64(len(ring.numbers)-1-j) || a.Denied != (i == 1) ||
				a.size != len(appendRecord(nil, a)) {
				return fmt.Errorf("audit record %d is not the one at place %d of ring %d", n, j, i)
			}
			bytes += a.size
		}
		if bytes != ring.bytes {
			errs = append(errs, fmt.Errorf("audit records of %d bytes are counted as %d", bytes, ring.bytes))
		}
	}
	if kept != e.records.Len() || e.last != e.rings[0].total+e.rings[1].total {
		errs = append(errs, fmt.Errorf("%d audit records, the last is %d, and the rings have %d", e.records.Len(), e.last, kept))
	}
	return errors.Join(errs...)
}

// AuditLogStats describes the extent of the audit log at the time of a call to Machine.Audits.
type AuditLogStats struct {
	// Last is the sequence number of the newest record, or 0 if no record was ever written.
	Last uint64
	// Dropped and DroppedDenied are how many records were ever evicted from the ring for authorized
	// requests and from the ring for denied requests, respectively.
	Dropped, DroppedDenied uint64
	// Missed is how many evicted records had a sequence number above the call's argument after.
	Missed uint64
}

// Audits calls f for each audit record whose number is above after, in ascending order, until f
// returns false. The records are shared with the state machine, so f must not modify them.
func (m *Machine) Audits(after uint64, f func(*AuditRecord) bool) AuditLogStats {
	return m.audit.listRecords(after, f)
}

// listRecords calls f for the records of both rings whose number is above after, in ascending
// order, until f returns false.
func (e *auditEngine) listRecords(after uint64, f func(*AuditRecord) bool) AuditLogStats {
	var left [2][]uint64
	for i := range e.rings {
		numbers := e.rings[i].numbers
		from, _ := slices.BinarySearch(numbers, after+1)
		left[i] = numbers[from:]
	}
	missed := e.last - min(after, e.last) - uint64(len(left[0])+len(left[1]))
	for len(left[0])+len(left[1]) > 0 {
		i := 0
		if len(left[0]) == 0 || len(left[1]) > 0 && cmp.Less(left[1][0], left[0][0]) {
			i = 1
		}
		if !f(e.records.Get(numberKey(left[i][0]))) {
			break
		}
		left[i] = left[i][1:]
	}
	dropped := func(r *auditRing) uint64 { return r.total - uint64(len(r.numbers)) }
	return AuditLogStats{Last: e.last, Dropped: dropped(&e.rings[0]), DroppedDenied: dropped(&e.rings[1]), Missed: missed}
}

// Size returns the size of the record in a snapshot, in bytes.
func (a *AuditRecord) Size() int { return a.size }

// OutcomeReason returns why the action was refused or has an unknown outcome. It returns "" if the
// record gives no reason.
func (a *AuditRecord) OutcomeReason() string {
	if err := refusals[a.refusal]; err != nil {
		return err.Error()
	}
	return a.Reason
}
