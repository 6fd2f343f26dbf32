package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// sequenceEngine keeps one record for each process that sends Sequenced commands.
type sequenceEngine struct {
	m *Machine // nil in a View

	records *cow.Table[sequence] // by SequenceID

	// unacknowledged is scratch memory for BatchHeader.Unacknowledged.
	unacknowledged []uint64
}

func newSequenceEngine(m *Machine) sequenceEngine { return sequenceEngine{m: m} }

// sequenceTable describes the table of sequences.
var sequenceTable = tableSpec[sequence]{
	name: "sequence", record: recordSequence, shards: edgeShards,
	table:  func(s *state) **cow.Table[sequence] { return &s.sequences.records },
	clone:  (*sequence).unshare,
	append: func(b []byte, id string, s *sequence) []byte { return s.append(append(b, id...)) },
	read: func(_ *loader, r *reader) ([]byte, *sequence) {
		return r.fixed(len(SequenceID{})), r.sequence()
	},
	validate:    func(m *Machine, id string, s *sequence) error { return m.sequences.checkSequence(id, s) },
	expiresAt:   func(_ *Machine, s *sequence) clock.Millis { return s.lastSeenAt + SequenceIdle },
	onRemove:    func(*Machine, *sequence) {},
	onClockStep: func(s *sequence, before, now clock.Millis) { s.lastSeenAt += now - before },
	size:        (*sequence).size,
	attribution: func(s *sequence) attribution { return attributeToCaller(s.caller) },
	hooks:       hooks{ignoredByIdle: true},
}

// runSequenced executes a Sequenced command, as described there.
func (e *sequenceEngine) runSequenced(r *reader, res *Result) error {
	e.unacknowledged = e.unacknowledged[:0]
	v := r.sequenced(&e.unacknowledged)
	if r.err != nil {
		return r.err
	}
	s, b, err := e.openBatch(&v)
	if err != nil {
		res.Err = err
		return nil
	}
	fingerprint := v.fingerprint(v.nonce)
	if item, ok := b.find(v.position); ok {
		if item.fingerprint != fingerprint {
			res.Err = positionReused(v.position, v.number)
			return nil
		}
		e.m.idempotency.replayReply(item.reply, res)
		res.refuseIfUndone()
		return nil
	}
	res.Err = e.checkRoom(s, v.maxWeight())
	if res.Err != nil {
		return nil
	}
	reply, err := e.m.idempotency.executeWrapped(v.command, res)
	if reply != nil {
		weight := res.weight()
		b.store(storedItem{position: v.position, fingerprint: fingerprint, reply: reply}, weight)
		s.weight += weight
	}
	return err
}

// positionReused returns the error for an item whose position was executed with another command or nonce.
func positionReused(position int, batch uint64) error {
	return fmt.Errorf("position: %d of batch %d: %w", position, batch, ErrBatchReused)
}

// openBatch returns the records of the command's sequence and batch, after applying the command's
// acknowledgements. It returns an error if the command must be refused.
func (e *sequenceEngine) openBatch(v *sequencedView) (*sequence, *storedBatch, error) {
	s := cow.Edit(e.records, v.sequence)
	if s == nil {
		if err := e.m.bounds.checkRoomInReserve(recordSequence, emptySequenceWeight*decisionBytes); err != nil {
			return nil, nil, err
		}
		// The position makes the epoch differ from that of a record that this entry has removed.
		s = cow.Put(e.records, v.sequence, &sequence{
			caller: e.m.bounds.currentCaller(), weight: emptySequenceWeight,
			epoch: e.m.index<<positionBits | uint64(e.m.position), lastSeenAt: e.m.now,
		})
	}
	if v.epoch != s.epoch {
		return nil, nil, &EpochError{Got: v.epoch, Current: s.epoch}
	}
	s.lastSeenAt = e.m.now
	if v.number > s.newest() {
		growth := s.weightAfter(e.unacknowledged) - s.weight
		if growth > 0 {
			if err := e.checkRoom(s, growth); err != nil {
				return nil, nil, err
			}
		}
		s.advance(v.number, e.unacknowledged)
		s.weight += growth
		if growth < 0 { // The acknowledged batches make room for this command already.
			e.m.bounds.measure()
			s = cow.Edit(e.records, v.sequence)
		}
	}
	b := s.find(v.number)
	if b == nil {
		return nil, nil, fmt.Errorf("number: %d: %w", v.number, ErrBatchReused)
	}
	return s, b, nil
}

// checkRoom returns an error that wraps ErrExhausted unless the weight of s may grow by n.
func (e *sequenceEngine) checkRoom(s *sequence, n int) error {
	if s.weight+n > MaxSequenceDecisions {
		return fmt.Errorf("unacknowledged: the batches hold %d decisions, the maximum: %w", s.weight, ErrExhausted)
	}
	return e.m.bounds.checkRoomInReserve(recordSequence, n*decisionBytes)
}

// end removes the record of a sequence, if there is one.
func (e *sequenceEngine) end(id []byte) { cow.Delete(e.records, id) }

// Sequences returns the number of sequences, and the sum of their weights; see MaxSequenceDecisions. It visits all sequences.
func (m *Machine) Sequences() (sequences, weight int) {
	for _, s := range cow.All(m.sequences.records) { // any order: the result is a sum
		weight += s.weight
	}
	return m.sequences.records.Len(), weight
}

// checkSequence returns an error if a record is malformed, or is from the future.
func (e *sequenceEngine) checkSequence(id string, s *sequence) error {
	if s.epoch == 0 || s.epoch>>positionBits > e.m.index || s.lastSeenAt > e.m.now {
		return fmt.Errorf("sequence %x with epoch %d was seen at %d, after entry %d at %d", id, s.epoch, s.lastSeenAt, e.m.index, e.m.now)
	}
	if err := s.check(); err != nil {
		return fmt.Errorf("sequence %x: %w", id, err)
	}
	return nil
}

// A sequence is the record of one process's batches.
//
// Invariant: a batch with a number up to newest() is in batches unless it has been acknowledged.
type sequence struct {
	// caller is charged with the weight of the record.
	caller bound.Owner
	// epoch identifies this record among all records that the sequence has had. It is derived from the
	// index of the entry that created the record, and indexes keep increasing across a recovery.
	epoch uint64
	// lastSeenAt is the time of the most recent item, on the cluster clock. A clock step moves it
	// forward.
	lastSeenAt clock.Millis
	// batches is in ascending order of numbers. It includes the unacknowledged batches of which no
	// item has arrived yet.
	batches []storedBatch
	// weight is emptySequenceWeight plus the number of batches and of their decisions. It is derived
	// from batches.
	weight int
}

// emptySequenceWeight is the weight of a sequence without batches, whose record takes about as much
// memory as that many decisions.
const emptySequenceWeight = 8

// A storedBatch holds the responses to the executed items of a batch.
type storedBatch struct {
	number uint64
	// items has the encoded storedItems, in the order of their execution. It is only appended to, so a
	// frozen view may share its memory.
	items []byte
	// The remaining fields are derived from items. end is one more than the highest position.
	end, decisions int
}

// A storedItem is the response to one item of a batch.
type storedItem struct {
	position int
	// fingerprint covers the command and the batch's nonce.
	fingerprint fingerprint
	// reply is the Result, encoded by appendReply.
	reply []byte
}

// unshare implements tableSpec.clone.
func (s *sequence) unshare() { s.batches = slices.Clone(s.batches) }

// newest returns the highest number of any batch so far, or 0 if there was none.
func (s *sequence) newest() uint64 {
	if len(s.batches) == 0 {
		return 0
	}
	return s.batches[len(s.batches)-1].number
}

// find returns the batch with a number, or nil if the record does not have it.
func (s *sequence) find(number uint64) *storedBatch {
	i, ok := slices.BinarySearchFunc(s.batches, number, func(b storedBatch, n uint64) int { return cmp.Compare(b.number, n) })
	if !ok {
		return nil
	}
	return &s.batches[i]
}

// advance adds a batch that is newer than all others, and drops the batches that it acknowledges. A
// batch that was acknowledged before stays so, even if it is in unacknowledged. advance does not
// update s.weight; see weightAfter.
func (s *sequence) advance(number uint64, unacknowledged []uint64) {
	newest := s.newest()
	s.batches = slices.DeleteFunc(s.batches, func(b storedBatch) bool {
		_, keep := slices.BinarySearch(unacknowledged, b.number)
		return !keep
	})
	for _, n := range unacknowledged {
		if n > newest { // The new batch has overtaken this one.
			s.batches = append(s.batches, storedBatch{number: n})
		}
	}
	s.batches = bound.Shrink(append(s.batches, storedBatch{number: number}))
}

// weightAfter returns the weight that s has after advance.
func (s *sequence) weightAfter(unacknowledged []uint64) int {
	weight := emptySequenceWeight + 1
	for _, n := range unacknowledged {
		if b := s.find(n); b != nil {
			weight += 1 + b.decisions
		} else if n > s.newest() {
			weight++
		}
	}
	return weight
}

// find returns the latest response to the item at a position, which may be that of an Undo. ok is false if there is none.
func (b *storedBatch) find(position int) (latest storedItem, ok bool) {
	if position >= b.end { // The items of a batch usually arrive once, and in order.
		return storedItem{}, false
	}
	for r := readState(b.items); len(r.buf) > 0; {
		if item := r.storedItem(); item.position == position {
			latest, ok = item, true
		}
	}
	return latest, ok
}

// store adds the response to an item, which has the given number of decisions.
func (b *storedBatch) store(item storedItem, decisions int) {
	b.items = append(appendNumbers(b.items, item.position), item.fingerprint[:]...)
	b.items = append(appendNumbers(b.items, len(item.reply)), item.reply...)
	b.end, b.decisions = max(b.end, item.position+1), b.decisions+decisions
}

func (r *reader) storedItem() storedItem {
	return storedItem{position: int(r.count(MaxBatchItems - 1)), fingerprint: r.fingerprint(), reply: r.bytes(maxRecord)}
}

func (s *sequence) append(b []byte) []byte {
	b = appendNumbers(appendCaller(b, s.caller), s.epoch, uint64(s.lastSeenAt))
	return appendStructs(b, s.batches, func(b []byte, x *storedBatch) []byte {
		return append(appendNumbers(b, x.number, uint64(len(x.items))), x.items...)
	})
}

func (r *reader) sequence() *sequence {
	s := &sequence{caller: r.caller(), epoch: r.uvarint(), lastSeenAt: r.millis(), weight: emptySequenceWeight}
	s.batches = readStructs(r, MaxUnacknowledged+1, func(r *reader) storedBatch {
		b, err := decodeBatch(r.uvarint(), r.bytes(maxRecord))
		r.failOn(err)
		s.weight += 1 + b.decisions
		return b
	})
	return s
}

// decodeBatch returns a batch with a copy of the encoded items. It fails if an item is malformed.
func decodeBatch(number uint64, items []byte) (storedBatch, error) {
	b := storedBatch{number: number}
	for r := readState(items); len(r.buf) > 0; {
		item := r.storedItem()
		reply, res := readState(item.reply), Result{First: new(FirstExecution)}
		reply.reply(&res)
		if len(reply.buf) > 0 {
			reply.fail("bytes follow a reply")
		}
		if err := cmp.Or(r.err, reply.err); err != nil {
			return b, fmt.Errorf("batch %d: %w", number, err)
		}
		b.store(item, res.weight())
	}
	return b, nil
}

// check returns an error if the batches are out of order or malformed, or if a derived field is wrong.
func (s *sequence) check() error {
	previous, weight := uint64(0), emptySequenceWeight
	for _, b := range s.batches {
		want, err := decodeBatch(b.number, b.items)
		if err != nil {
			return err
		}
		if b.number <= previous || b.end != want.end || b.decisions != want.decisions {
			return fmt.Errorf("batch %d follows %d, or miscounts its %d decisions", b.number, previous, want.decisions)
		}
		previous, weight = b.number, weight+1+b.decisions
	}
	if weight != s.weight {
		return fmt.Errorf("its weight is %d, and is counted as %d", weight, s.weight)
	}
	return nil
}
