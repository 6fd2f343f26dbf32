package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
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
	fingerprint := v.requestHash ^ v.nonce
	if item, ok := b.find(v.position); ok {
		if item.fingerprint != fingerprint {
			res.Err = fmt.Errorf("position: %d of batch %d: %w", v.position, v.number, ErrBatchReused)
			return nil
		}
		e.m.idempotency.replayReply(item.reply, res)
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
