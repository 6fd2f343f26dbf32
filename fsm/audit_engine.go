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

// An AuditRecord is what the cluster keeps of a change that a person asked for. Records
// never change.
type AuditRecord struct {
	Number uint64       // 1, 2, 3 ... over all records of the cluster
	Index  uint64       // of the log entry
	At     clock.Millis // on the cluster clock, which a recovery may have set back since
	Note
	Changes []PolicyChange // of policies
	More    int            // changes that are left out, as there are too many

	nth     uint64 // in its ring, from 1 on
	refusal uint8  // see refusals
	size    int    // bytes in a snapshot; made from the rest
}

// audits are the audit records in two rings: those of who may ask for what they ask, and
// those of who was denied. A new record drops the oldest ones of its ring that are too
// many. A ring that once had a record always has one.
type audits struct {
	*cow.Table[AuditRecord] // by number
	last                    uint64
	rings                   [2]auditRing // made from the table
}

type auditRing struct {
	numbers []uint64 // of its records, in their order
	bytes   int
	ever    uint64 // records that it ever had
}

// deniedShare is how much smaller the ring of those who were denied is.
const deniedShare = 10

var auditEngine = records[AuditRecord]{
	name: "audit record", record: recordAudit, shards: auditShards,
	table:  func(s *state) **cow.Table[AuditRecord] { return &s.audits.Table },
	append: func(b []byte, _ string, a *AuditRecord) []byte { return appendRecord(b, a) },
	read: func(_ *loader, r *reader) ([]byte, *AuditRecord) {
		a := r.auditRecord()
		return numberKey(a.Number), a
	},
	valid: (*Machine).checkRecord,
	image: func(*Image, int) imageOf[AuditRecord] { return nil }, // the explorer has none
	hooks: hooks{commands: []command{auditedCommand}, unheld: true, remake: (*Machine).remakeRings, check: (*Machine).checkRings},
}

func numberKey(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

func appendRecord(b []byte, a *AuditRecord) []byte {
	for _, n := range [...]uint64{a.Number, a.Index, uint64(a.At), a.nth, uint64(a.More)} {
		b = binary.AppendUvarint(b, n)
	}
	b = appendNote(append(b, a.refusal), &a.Note)
	b = binary.AppendUvarint(b, uint64(len(a.Changes)))
	for i := range a.Changes {
		b = appendChange(b, &a.Changes[i])
	}
	return b
}

func (r *reader) auditRecord() *AuditRecord {
	size := len(r.buf)
	a := &AuditRecord{Number: r.uvarint(), Index: r.uvarint(), At: r.millis(), nth: r.uvarint(), More: r.int(), refusal: r.u8(), Note: r.note()}
	for n := int(r.count(maxPolicyBatch)); n > 0 && r.err == nil; n-- {
		a.Changes = append(a.Changes, r.change())
	}
	a.size = size - len(r.buf)
	if int(a.refusal) >= len(refusals) {
		r.fail(fmt.Sprintf("refusal %d", a.refusal))
	}
	return a
}

func (m *Machine) ringOf(a *AuditRecord) *auditRing {
	if a.Denied {
		return &m.audits.rings[1]
	}
	return &m.audits.rings[0]
}

// ended reports whether a record ends one that has an end already: a leader that lost
// leadership and the next one may both say how a change ended.
func (m *Machine) ended(a *AuditRecord) (before bool) {
	if a.Ends != 0 {
		m.Audits(a.Ends, func(b *AuditRecord) bool {
			before = b.Ends == a.Ends
			return !before
		})
	}
	return before
}

// keepRecord numbers a record, keeps it, and drops those for which there is no room any
// more.
func (m *Machine) keepRecord(a *AuditRecord) uint64 {
	ring := m.ringOf(a)
	m.audits.last++
	ring.ever++
	a.Number, a.Index, a.At, a.nth = m.audits.last, m.index, m.now, ring.ever
	a.size = len(appendRecord(nil, a))
	m.audits.Put(numberKey(a.Number), a)
	ring.numbers, ring.bytes = append(ring.numbers, a.Number), ring.bytes+a.size
	most, bytes := m.settings.MaxAudits, m.settings.MaxAuditBytes
	if a.Denied {
		most, bytes = max(1, most/deniedShare), bytes/deniedShare
	}
	for len(ring.numbers) > 1 && (len(ring.numbers) > most || ring.bytes > bytes) {
		key := numberKey(ring.numbers[0])
		ring.bytes -= m.audits.Get(key).size
		m.audits.Delete(key)
		ring.numbers = ring.numbers[1:]
	}
	m.out.Audited = true
	return a.Number
}

// remakeRings makes the rings from the records.
func (m *Machine) remakeRings() {
	all := &m.audits
	if all.Len() == 0 && all.last == 0 {
		return
	}
	all.last, all.rings = 0, [2]auditRing{}
	for _, a := range all.Sorted() {
		ring := m.ringOf(a)
		ring.numbers, ring.bytes, ring.ever = append(ring.numbers, a.Number), ring.bytes+a.size, max(ring.ever, a.nth)
		all.last = max(all.last, a.Number)
	}
	for i := range all.rings {
		slices.Sort(all.rings[i].numbers)
	}
}

func (m *Machine) checkRecord(key string, a *AuditRecord) error {
	if key != string(numberKey(a.Number)) || a.Number == 0 || a.nth == 0 || a.nth > a.Number || a.Index > m.index {
		return fmt.Errorf("audit record %d, the %d. of its ring, of entry %d at %d, lies under %x", a.Number, a.nth, a.Index, a.At, key)
	}
	return nil
}

// checkRings checks that each ring has the newest of its records, without a gap.
func (m *Machine) checkRings() error {
	var errs []error
	kept := 0
	for i := range m.audits.rings {
		ring, bytes := &m.audits.rings[i], 0
		kept += len(ring.numbers)
		for j, n := range ring.numbers {
			a := m.audits.Get(numberKey(n))
			if a == nil || a.nth != ring.ever-uint64(len(ring.numbers)-1-j) || a.Denied != (i == 1) || a.size != len(appendRecord(nil, a)) {
				return fmt.Errorf("audit record %d is not the one at place %d of ring %d", n, j, i)
			}
			bytes += a.size
		}
		if bytes != ring.bytes {
			errs = append(errs, fmt.Errorf("audit records of %d bytes are counted as %d", bytes, ring.bytes))
		}
	}
	if kept != m.audits.Len() || m.audits.last != m.audits.rings[0].ever+m.audits.rings[1].ever {
		errs = append(errs, fmt.Errorf("%d audit records, the last is %d, and the rings have %d", m.audits.Len(), m.audits.last, kept))
	}
	return errors.Join(errs...)
}

// An AuditStock says which audit records there are.
type AuditStock struct {
	Last                   uint64 // number of the newest one, 0 if there was none
	Dropped, DroppedDenied uint64 // older records that made room for newer ones
	Missed                 uint64 // those of them whose number is above the one that was asked for
}

// Audits calls f with the audit records whose number is above after, in their order, until
// it returns false. The records are shared: do not change them.
func (m *Machine) Audits(after uint64, f func(*AuditRecord) bool) AuditStock {
	a := &m.audits
	var left [2][]uint64
	for i := range a.rings {
		numbers := a.rings[i].numbers
		from, _ := slices.BinarySearch(numbers, after+1)
		left[i] = numbers[from:]
	}
	missed := a.last - min(after, a.last) - uint64(len(left[0])+len(left[1]))
	for len(left[0])+len(left[1]) > 0 {
		i := 0
		if len(left[0]) == 0 || len(left[1]) > 0 && cmp.Less(left[1][0], left[0][0]) {
			i = 1
		}
		if !f(a.Get(numberKey(left[i][0]))) {
			break
		}
		left[i] = left[i][1:]
	}
	dropped := func(r *auditRing) uint64 { return r.ever - uint64(len(r.numbers)) }
	return AuditStock{Last: a.last, Dropped: dropped(&a.rings[0]), DroppedDenied: dropped(&a.rings[1]), Missed: missed}
}

// Size returns the bytes that a record takes in a snapshot.
func (a *AuditRecord) Size() int { return a.size }

// Why returns the reason of an outcome, "" if it has none.
func (a *AuditRecord) Why() string {
	if err := refusals[a.refusal]; err != nil {
		return err.Error()
	}
	return a.Reason
}
