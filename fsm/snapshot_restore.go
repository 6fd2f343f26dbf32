package fsm

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Restore reads a snapshot and returns a machine with the same state as the machine that wrote it.
// An error either wraps ErrSnapshot or comes from r.
//
// Besides the checksum, Restore validates the contents, for example that the policy of each budget
// exists. It does not validate the sums that are only shown to operators, because a wrong statistic
// must not stop a cluster.
func Restore(r io.Reader) (*Machine, error) { return readSnapshot(r, false) }

// Verify reads a snapshot that View.WriteTo has written, and returns an error if Restore would. It
// decodes and validates every record as Restore does, but needs far less memory, because it does not
// keep the records of the tables that grow with the number of keys. So it does not rebuild the indexes of
// those tables either, and it requires their records to be in the order in which WriteTo writes them.
func Verify(r io.Reader) error {
	_, err := readSnapshot(r, true)
	return err
}

// readSnapshot implements Restore and Verify. If onlyVerifies is true, the machine is incomplete.
func readSnapshot(r io.Reader, onlyVerifies bool) (*Machine, error) {
	in := &recordReader{r: bufio.NewReaderSize(r, 64<<10), sum: sha256.New()}
	format, err := in.preamble()
	if err != nil {
		return nil, err
	}
	l := loader{m: New(), format: format, records: make(map[uint32]int64), onlyVerifies: onlyVerifies}
	for {
		kind, body, err := in.next()
		if err != nil {
			return nil, err
		}
		if kind == recordEnd {
			break
		}
		if err := l.load(kind, body); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrSnapshot, err)
		}
	}
	if err := in.trailer(); err != nil {
		return nil, err
	}
	if err := l.complete(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrSnapshot, err)
	}
	return l.m, nil
}

// A recordReader reads the records of a snapshot, and hashes the bytes that it reads.
type recordReader struct {
	r    *bufio.Reader
	sum  hash.Hash
	head [1 + 5]byte // buffer for a record's kind and length
	body []byte
}

// SnapshotFormat reads the start of a snapshot and returns its format. An error either comes from r
// or wraps ErrSnapshot. If this release cannot read the format, the error also wraps ErrOldFormat
// or ErrNewFormat.
func SnapshotFormat(r io.Reader) (Format, error) {
	in := recordReader{r: bufio.NewReader(r), sum: sha256.New()}
	return in.preamble()
}

// preamble reads the magic number and the format at the start of a snapshot.
func (in *recordReader) preamble() (Format, error) {
	var b [len(snapshotMagic) + 2]byte
	if err := in.readFull(b[:]); err != nil {
		return 0, err
	}
	if string(b[:4]) != snapshotMagic {
		return 0, fmt.Errorf("%w: it does not begin with %q", ErrSnapshot, snapshotMagic)
	}
	format := Format(min(binary.LittleEndian.Uint16(b[4:]), math.MaxUint8))
	if err := format.Check(); err != nil {
		return format, fmt.Errorf("%w: it has %w", ErrSnapshot, err)
	}
	return format, nil
}

func (in *recordReader) readFull(b []byte) error {
	if _, err := io.ReadFull(in.r, b); err != nil {
		return readError(err)
	}
	in.sum.Write(b)
	return nil
}

// readError wraps an error from the underlying reader. It reports an early end of the input as
// ErrSnapshot.
func readError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: it ends early", ErrSnapshot)
	}
	return fmt.Errorf("read snapshot: %w", err)
}

// next returns the next record. body is valid until the following call.
func (in *recordReader) next() (kind byte, body []byte, err error) {
	head := in.head[:0]
	for len(head) < 2 || head[len(head)-1] >= 0x80 {
		b, err := in.r.ReadByte()
		if err != nil {
			return 0, nil, readError(err)
		}
		head = append(head, b)
		if len(head) == cap(head) && b >= 0x80 {
			return 0, nil, fmt.Errorf("%w: record length is not a number", ErrSnapshot)
		}
	}
	in.sum.Write(head)
	size, _ := binary.Uvarint(head[1:])
	if size > maxRecord {
		return 0, nil, fmt.Errorf("%w: record of %d bytes", ErrSnapshot, size)
	}
	// Grow the buffer as the data arrives, so that a corrupt length cannot cause a large
	// allocation.
	in.body = in.body[:0]
	for uint64(len(in.body)) < size {
		step := min(size-uint64(len(in.body)), 1<<20)
		n := len(in.body)
		in.body = append(in.body, make([]byte, step)...)
		if err := in.readFull(in.body[n:]); err != nil {
			return 0, nil, err
		}
	}
	return head[0], in.body, nil
}

// trailer reads the hash at the end of a snapshot, and compares it with the hash of the bytes that
// were read.
func (in *recordReader) trailer() error {
	want := in.sum.Sum(nil)
	got := make([]byte, len(want))
	if _, err := io.ReadFull(in.r, got); err != nil {
		return readError(err)
	}
	if !bytes.Equal(got, want) {
		return fmt.Errorf("%w: checksum is %x, want %x", ErrSnapshot, want, got)
	}
	return nil
}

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
		if p.concurrency != nil && p.concurrency.records() != l.records[p.concurrency.id] {
			return fmt.Errorf("policy %q counts %d slots, tickets and shared limits, and has %d",
				name, p.concurrency.records(), l.records[p.concurrency.id])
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
