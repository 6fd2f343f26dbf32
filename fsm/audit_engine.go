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

// auditEngine keeps the audit log. Its records form two rings: one for callers who had the right to
// make their request, and one for callers who were denied. A new record drops the oldest records of
// its ring that exceed the ring's bounds. A ring that once had a record always has one.
type auditEngine struct {
	m *Machine // nil in a View

	records *cow.Table[AuditRecord] // by number

	// Derived from the records.
	last  uint64 // the number of the newest record
	rings [2]auditRing
}

func newAuditEngine(m *Machine) auditEngine { return auditEngine{m: m} }

// An AuditRecord is what the cluster keeps of a change that a person asked for. Records
// never change.
type AuditRecord struct {
	Number uint64       // 1, 2, 3 ... over all records of the cluster
	Index  uint64       // of the log entry
	At     clock.Millis // on the cluster clock, which a recovery may have set back since
	AuditNote
	Changes        []PolicyChange // of policies
	OmittedChanges int            // changes that are left out, as there are too many

	ringSeq uint64 // in its ring, from 1 on
	refusal uint8  // see refusals
	size    int    // bytes in a snapshot; made from the rest
}

type auditRing struct {
	numbers []uint64 // of its records, in their order
	bytes   int
	total   uint64 // records that it ever had
}

// deniedRingDivisor is how much smaller the ring of those who were denied is.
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
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.audit.rebuildRings() },
		check:         func(m *Machine) error { return m.audit.checkRings() },
	},
}

func numberKey(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

func appendRecord(b []byte, a *AuditRecord) []byte {
	for _, n := range [...]uint64{a.Number, a.Index, uint64(a.At), a.ringSeq, uint64(a.OmittedChanges)} {
		b = binary.AppendUvarint(b, n)
	}
	b = appendAuditNote(append(b, a.refusal), &a.AuditNote)
	b = binary.AppendUvarint(b, uint64(len(a.Changes)))
	for i := range a.Changes {
		b = appendChange(b, &a.Changes[i])
	}
	return b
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
	}
	for n := int(r.count(maxPolicyBatch)); n > 0 && r.err == nil; n-- {
		a.Changes = append(a.Changes, r.change())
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

// alreadyEnded reports whether a record ends one that has an end already: a leader that lost
// leadership and the next one may both say how a change ended.
func (e *auditEngine) alreadyEnded(a *AuditRecord) (found bool) {
	if a.Ends != 0 {
		e.listRecords(a.Ends, func(b *AuditRecord) bool {
			found = b.Ends == a.Ends
			return !found
		})
	}
	return found
}

// addRecord numbers a record, keeps it, and drops those for which there is no room any
// more.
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

// rebuildRings makes the rings from the records.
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
		return fmt.Errorf("audit record %d, the %d. of its ring, of entry %d at %d, lies under %x", a.Number, a.ringSeq, a.Index, a.At, key)
	}
	return nil
}

// checkRings checks that each ring has the newest of its records, without a gap.
func (e *auditEngine) checkRings() error {
	var errs []error
	kept := 0
	for i := range e.rings {
		ring, bytes := &e.rings[i], 0
		kept += len(ring.numbers)
		for j, n := range ring.numbers {
			a := e.records.Get(numberKey(n))
			if a == nil || a.ringSeq != ring.total-uint64(len(ring.numbers)-1-j) || a.Denied != (i == 1) || a.size != len(appendRecord(nil, a)) {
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

// An AuditLogStats says which audit records there are.
type AuditLogStats struct {
	Last                   uint64 // number of the newest one, 0 if there was none
	Dropped, DroppedDenied uint64 // older records that made room for newer ones
	Missed                 uint64 // those of them whose number is above the one that was asked for
}

// Audits calls f with the audit records whose number is above after, in their order, until
// it returns false. The records are shared: do not change them.
func (m *Machine) Audits(after uint64, f func(*AuditRecord) bool) AuditLogStats {
	return m.audit.listRecords(after, f)
}

// listRecords implements Machine.Audits.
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

// Size returns the bytes that a record takes in a snapshot.
func (a *AuditRecord) Size() int { return a.size }

// OutcomeReason returns the reason of an outcome, "" if it has none.
func (a *AuditRecord) OutcomeReason() string {
	if err := refusals[a.refusal]; err != nil {
		return err.Error()
	}
	return a.Reason
}
