package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// auditEngine keeps the audit log. All records are numbered in one sequence, but each auditClass has its own bounds
// on the number and the size of its records, so that no caller can displace the records of a more privileged kind of
// change. A class that exceeds a bound drops the oldest record of the caller that has the most in it. A flood therefore
// displaces only the flooding caller's own records, once that caller has as many as any other. The newest record of a
// class is never dropped.
type auditEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	// records holds the records of all classes, by record number.
	records *cow.Table[AuditRecord]

	// The fields last and classes are derived from the records, and are not in snapshots. last is the
	// AuditRecord.Number of the newest record, or 0 if there is none.
	last    uint64
	classes [numAuditClasses]retainedAudits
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

	// changesKeys is true for the record of a SetKeys or an AdjustKey.
	changesKeys bool
	// isByApplication is true for the record of a reset or a refund that needs no more than the role of an application.
	isByApplication bool
	// batch has the changes that Batch returns. They stay encoded, so that the record takes no more memory than its size.
	batch string
	// caller is the owner on whose behalf the command ran, or the region that forwarded it. It is set only for
	// changes to keys and for denied requests. In each other class all records therefore share one queue, and the
	// oldest is dropped first.
	caller bound.Owner
	// classSeq is the record's sequence number within its class, starting at 1.
	classSeq uint64
	// refusal is the index in refusals of the error with which the state machine refused the
	// command, or 0.
	refusal uint8
	// size is the size of the record in a snapshot, in bytes. It is computed from the other fields.
	size int
}

// An auditClass is a kind of audit record that has its own retention.
type auditClass uint8

const (
	// auditOfCluster covers the actions that only operators and nodes may take, such as changes of policies and members.
	auditOfCluster auditClass = iota
	// auditOfKeys covers changes to keys, which lesser roles and regions can make in any number.
	auditOfKeys
	// auditOfBatches covers batches of such changes. A few of their records are as large as thousands of others.
	auditOfBatches
	// auditOfApplications covers the resets and refunds that regions forward for their applications, perhaps one for each login.
	auditOfApplications
	// auditOfDenied covers the requests of unauthorized callers.
	auditOfDenied
	numAuditClasses
)

func (a *AuditRecord) class() auditClass {
	switch {
	case a.Denied:
		return auditOfDenied
	case a.batch != "":
		return auditOfBatches
	case a.isByApplication:
		return auditOfApplications
	case a.changesKeys:
		return auditOfKeys
	}
	return auditOfCluster
}

// retainedAudits indexes the records that the audit log keeps of one class.
type retainedAudits struct {
	// byCaller has a queue for each caller that has records.
	byCaller map[bound.Owner]auditQueue
	// count and bytes are the number and the total encoded size of the records.
	count, bytes int
	// total is the number of records that the class ever had, including dropped ones.
	total uint64
}

// An auditQueue lists the records of one caller in one class.
type auditQueue struct {
	// numbers lists the AuditRecord.Number of each record, oldest first.
	numbers []uint64
	// bytes is the total encoded size of the records.
	bytes int
}

// deniedAuditDivisor is the factor by which the bounds of auditOfDenied are smaller than those of the other classes.
const deniedAuditDivisor = 10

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
		rebuild:          func(m *Machine) { m.audit.rebuildClasses() },
		check:            func(m *Machine) error { return m.audit.checkClasses() },
	},
}

func numberKey(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// These are the optional fields of an audit record.
const (
	tagAuditChangesKeys fieldTag = iota + 1
	tagAuditCaller
	tagAuditBatch
	tagAuditByApplication
)

func appendRecord(b []byte, a *AuditRecord) []byte {
	for _, n := range [...]uint64{a.Number, a.Index, uint64(a.At), a.classSeq, uint64(a.OmittedChanges)} {
		b = binary.AppendUvarint(b, n)
	}
	b = appendAuditNote(append(b, a.refusal), &a.AuditNote)
	b = appendStructs(b, a.Changes, appendChange)
	b = appendStringField(appendFlagField(b, tagAuditChangesKeys, a.changesKeys), tagAuditCaller, string(a.caller))
	return appendFlagField(appendStringField(b, tagAuditBatch, a.batch), tagAuditByApplication, a.isByApplication)
}

func (r *reader) auditRecord() *AuditRecord {
	size := len(r.buf)
	a := &AuditRecord{
		Number:         r.uvarint(),
		Index:          r.uvarint(),
		At:             r.millis(),
		classSeq:       r.uvarint(),
		OmittedChanges: r.int(),
		refusal:        r.u8(),
		AuditNote:      r.auditNote(),
		Changes:        readStructs(r, maxPolicyBatch, (*reader).change),
		changesKeys:    r.hasField(tagAuditChangesKeys),
		caller:         bound.Owner(r.bytesField(tagAuditCaller, bound.MaxOwnerLen)),
		batch:          string(r.bytesField(tagAuditBatch, maxRecord)),
	}
	a.isByApplication = r.hasField(tagAuditByApplication)
	a.size = size - len(r.buf)
	if int(a.refusal) >= len(refusals) {
		r.fail(fmt.Sprintf("refusal %d", a.refusal))
	}
	return a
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

// addRecord stores a record under the next sequence number, which it returns. It then drops records of the same class
// until the class is within its bounds or holds only the new record.
func (e *auditEngine) addRecord(a *AuditRecord) uint64 {
	class := &e.classes[a.class()]
	e.last++
	a.Number, a.Index, a.At, a.classSeq = e.last, e.m.index, e.m.now, class.total+1
	a.caller = e.m.bounds.currentCaller().Root() // A region counts as one caller, because it could invent names to displace records.
	if a.Denied {
		a.caller = bound.Named(a.Who) // A node proposes such a record on its own behalf.
	}
	a.size = len(appendRecord(nil, a))
	cow.Put(e.records, numberKey(a.Number), a)
	class.push(a)
	maxRecords, maxBytes := e.m.settings.MaxAudits, e.m.settings.MaxAuditBytes
	if a.Denied {
		maxRecords, maxBytes = maxRecords/deniedAuditDivisor, maxBytes/deniedAuditDivisor
	}
	for class.count > 1 && class.count > maxRecords {
		e.dropOfLargestCaller(class, func(q auditQueue) int { return len(q.numbers) })
	}
	for class.count > 1 && class.bytes > maxBytes {
		e.dropOfLargestCaller(class, func(q auditQueue) int { return q.bytes })
	}
	e.m.outcome.Audited = true
	return a.Number
}

// push indexes a record that is newer than all others of the class.
func (c *retainedAudits) push(a *AuditRecord) {
	if c.byCaller == nil {
		c.byCaller = make(map[bound.Owner]auditQueue)
	}
	q := c.byCaller[a.caller]
	c.byCaller[a.caller] = auditQueue{append(q.numbers, a.Number), q.bytes + a.size}
	c.count, c.bytes, c.total = c.count+1, c.bytes+a.size, a.classSeq
}

// dropOfLargestCaller drops the oldest record of the caller whose queue is largest by the given measure, but never the
// newest record of the log. The class must have another record.
func (e *auditEngine) dropOfLargestCaller(c *retainedAudits, measure func(auditQueue) int) {
	var largest auditQueue
	for _, q := range c.byCaller { // any order: the age of the oldest record breaks every tie
		if q.numbers[0] == e.last {
			continue
		}
		if largest.numbers == nil || cmp.Or(cmp.Compare(measure(q), measure(largest)), cmp.Compare(largest.numbers[0], q.numbers[0])) > 0 {
			largest = q
		}
	}
	key := numberKey(largest.numbers[0])
	a := cow.Get(e.records, key)
	c.count, c.bytes = c.count-1, c.bytes-a.size
	c.byCaller[a.caller] = auditQueue{largest.numbers[1:], largest.bytes - a.size}
	if len(largest.numbers) == 1 {
		delete(c.byCaller, a.caller)
	}
	cow.Delete(e.records, key)
}

// rebuildClasses rebuilds the index of each class and the number of the newest record from the records table.
func (e *auditEngine) rebuildClasses() {
	if e.records.Len() > 0 || e.last != 0 {
		e.last, e.classes = e.deriveClasses()
	}
}

func (e *auditEngine) deriveClasses() (last uint64, classes [numAuditClasses]retainedAudits) {
	all := make([]*AuditRecord, 0, e.records.Len())
	for _, a := range cow.All(e.records) {
		all = append(all, a)
	}
	slices.SortFunc(all, func(a, b *AuditRecord) int { return cmp.Compare(a.Number, b.Number) })
	for _, a := range all {
		classes[a.class()].push(a)
		last = a.Number
	}
	return last, classes
}

func (e *auditEngine) checkRecord(key string, a *AuditRecord) error {
	hasValidNumbers := 0 < a.classSeq && a.classSeq <= a.Number
	if key != string(numberKey(a.Number)) || !hasValidNumbers || a.Index > e.m.index {
		return fmt.Errorf("audit record %d (number %d in its class, from entry %d at %d) is invalid or stored under the wrong key %x",
			a.Number, a.classSeq, a.Index, a.At, key)
	}
	return nil
}

// checkClasses checks that the index of each class matches the records table, and that the classes account for every
// sequence number.
func (e *auditEngine) checkClasses() error {
	var errs []error
	last, classes := e.deriveClasses()
	total := uint64(0)
	for i, want := range classes {
		have := e.classes[i]
		sameQueue := func(a, b auditQueue) bool { return a.bytes == b.bytes && slices.Equal(a.numbers, b.numbers) }
		hasSameSums := have.count == want.count && have.bytes == want.bytes && have.total == want.total
		if !hasSameSums || want.total < uint64(want.count) || !maps.EqualFunc(have.byCaller, want.byCaller, sameQueue) {
			errs = append(errs, fmt.Errorf("class %d of the audit log is %+v, and its records make %+v", i, have, want))
		}
		total += want.total
	}
	if e.last != last || total != last {
		errs = append(errs, fmt.Errorf("the newest audit record is %d, but the log says %d and its classes say %d", last, e.last, total))
	}
	return errors.Join(errs...)
}

// AuditLogStats describes the extent of the audit log at the time of a call to Machine.Audits.
type AuditLogStats struct {
	// Last is the sequence number of the newest record, or 0 if no record was ever written.
	Last uint64
	// Dropped and DroppedDenied are how many records of authorized and of denied requests, respectively,
	// were ever evicted.
	Dropped, DroppedDenied uint64
	// Missed is how many evicted records had a sequence number above the call's argument after.
	Missed uint64
}

// Audits calls f for each audit record whose number is above after, in ascending order, until f
// returns false. The records are shared with the state machine, so f must not modify them.
func (m *Machine) Audits(after uint64, f func(*AuditRecord) bool) AuditLogStats {
	return m.audit.listRecords(after, f)
}

// listRecords implements Machine.Audits. It merges the queues of all callers and classes.
func (e *auditEngine) listRecords(after uint64, f func(*AuditRecord) bool) AuditLogStats {
	stats := AuditLogStats{Last: e.last, Missed: e.last - min(after, e.last)}
	var left [][]uint64 // the numbers that each queue has yet to yield, sorted by the first of them
	for i, c := range e.classes {
		if dropped := c.total - uint64(c.count); auditClass(i) == auditOfDenied {
			stats.DroppedDenied += dropped
		} else {
			stats.Dropped += dropped
		}
		for _, q := range c.byCaller { // any order: left is sorted below
			if from, _ := slices.BinarySearch(q.numbers, min(after, e.last)+1); from < len(q.numbers) {
				left = append(left, q.numbers[from:])
				stats.Missed -= uint64(len(q.numbers) - from)
			}
		}
	}
	slices.SortFunc(left, slices.Compare)
	for len(left) > 0 && f(cow.Get(e.records, numberKey(left[0][0]))) {
		rest := left[0][1:]
		if len(rest) == 0 {
			left = left[1:]
			continue
		}
		before, _ := slices.BinarySearchFunc(left[1:], rest, slices.Compare)
		copy(left, left[1:1+before])
		left[before] = rest
	}
	return stats
}

// listChanges stores what c has changed for Batch, unless the note already says so.
func (a *AuditRecord) listChanges(c *SetKeys, ignored []IgnoredChange) {
	if len(c.Changes) == 1 && len(ignored) == 0 {
		return
	}
	a.batch = string(c.withoutIgnored(ignored).append(nil))
	if len(c.Changes) == 1 {
		a.After = "" // It includes the ignored parts.
	}
}

// Batch returns all changes of a SetKeys that had more than one or was partly ignored, and otherwise nil. Each change names
// its policy, and lacks the ignored parts. The note itself has room for only a few changes, so a caller could hide a change
// behind others.
func (a *AuditRecord) Batch() []KeyChange {
	if a.batch == "" {
		return nil
	}
	r := readState([]byte(a.batch))
	c := r.setKeys()
	for i := range c.Changes {
		c.Changes[i].Policy = c.PolicyOf(i)
	}
	return c.Changes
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
