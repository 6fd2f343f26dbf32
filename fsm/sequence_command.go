package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// Sequenced wraps one item of a batch, so that a retry does not execute the item again. Unlike an
// Idempotent, it leaves no record of its own. A process numbers its batches, and each batch
// acknowledges earlier ones. The machine keeps one record for the whole sequence, which holds only
// the responses of the batches that are not acknowledged yet.
//
// A Sequenced has one of these results:
//
//   - If Batch.Epoch is not the epoch of the sequence's record, it is refused with an EpochError. A
//     missing record is created first, with an epoch that no earlier record had. A batch can
//     therefore be executed under only one record, and removing a record is always safe.
//   - If the batch has been acknowledged, or the position was executed with another command or
//     nonce, it is refused with ErrBatchReused.
//   - If the position has been executed, it gets the stored response, or ErrUndone after an Undo.
//   - If the sequence has MaxSequenceDecisions, or the caller has reached its part of
//     the maximum state size, it is refused with ErrExhausted.
//   - Otherwise the command is executed. Its response is stored unless it is an error.
type Sequenced struct {
	Batch BatchHeader
	// Position is the item's position in its batch, below MaxBatchItems.
	Position int
	Command  Command // a command that an Idempotent may wrap
}

// A BatchHeader identifies a batch of Sequenced commands, and acknowledges earlier batches.
type BatchHeader struct {
	Sequence SequenceID
	// Epoch comes from an EpochError. It is 0 if the sender has received none.
	Epoch uint64
	// Number is the number of the batch in its sequence, counted from 1.
	Number uint64
	// Nonce is random, and tells apart the batches of processes that share a sequence by accident.
	Nonce uint64
	// Unacknowledged lists the earlier batches that the sender may still retry, in ascending order.
	// It has at most MaxUnacknowledged elements. All other earlier batches are acknowledged.
	Unacknowledged []uint64
}

// A SequenceID identifies a sequence of batches. Whoever knows it can read and drop its responses.
type SequenceID [16]byte

const (
	// MaxBatchItems bounds the items of one batch of a sequence.
	MaxBatchItems = 1024
	// MaxUnacknowledged bounds the length of BatchHeader.Unacknowledged.
	MaxUnacknowledged = 1024
	// MaxSequenceDecisions is the number of stored decisions at which a sequence is refused further
	// items, until it acknowledges some batches.
	MaxSequenceDecisions = 32_768
	// SequenceIdle is how long the record of a sequence is kept after its last item, in ms on the
	// cluster clock. A clock step does not shorten that time.
	SequenceIdle clock.Millis = 600_000
)

// ErrBatchReused refuses a Sequenced whose batch has been acknowledged, or whose position in the
// batch was used for another command.
var ErrBatchReused = errors.New("the batch was acknowledged, or its number belongs to another batch")

// An EpochError refuses a Sequenced whose batch does not have the current epoch of its sequence.
type EpochError struct{ Got, Current uint64 }

func (e *EpochError) Error() string {
	return fmt.Sprintf("epoch: got %d, the sequence has %d", e.Got, e.Current)
}

// EndSequence removes the record of a sequence, if there is one.
type EndSequence struct{ Sequence SequenceID }

func (*Sequenced) kind() Kind  { return KindSequenced }
func (EndSequence) kind() Kind { return KindEndSequence }

// Validate reports the first field that is out of range.
func (c *Sequenced) Validate() error {
	switch {
	case c.Position < 0 || c.Position >= MaxBatchItems:
		return fieldError("position", c.Position, "0 to %d", MaxBatchItems-1)
	case !commands[c.Command.kind()].allowsIdempotent:
		return fieldError("sequenced", fmt.Sprintf("%T", c.Command), "a command whose response can be stored")
	}
	if err := c.Batch.Validate(); err != nil {
		return err
	}
	return c.Command.Validate()
}

// Validate reports the first field that is out of range.
func (h *BatchHeader) Validate() error {
	switch {
	case h.Number == 0:
		return fieldError("number", h.Number, "at least 1")
	case len(h.Unacknowledged) > MaxUnacknowledged:
		return fieldError("unacknowledged", fmt.Sprintf("%d of them", len(h.Unacknowledged)), "at most %d", MaxUnacknowledged)
	}
	previous := uint64(0)
	for _, n := range h.Unacknowledged {
		if n <= previous || n >= h.Number {
			return fieldError("unacknowledged", n, "ascending numbers from 1 to %d", h.Number-1)
		}
		previous = n
	}
	return nil
}

// Validate always returns nil.
func (EndSequence) Validate() error { return nil }

// append encodes each unacknowledged batch as its distance from the one before it.
func (c *Sequenced) append(b []byte) []byte {
	h := &c.Batch
	b = appendNumbers(append(b, h.Sequence[:]...), h.Epoch, h.Number, uint64(c.Position), uint64(len(h.Unacknowledged)))
	previous := uint64(0)
	for _, n := range h.Unacknowledged {
		b, previous = binary.AppendUvarint(b, n-previous), n
	}
	return appendWrapped(binary.LittleEndian.AppendUint64(b, h.Nonce), c.Command)
}

func (c EndSequence) append(b []byte) []byte { return append(b, c.Sequence[:]...) }

var sequencedCommand = commandSpec{
	kind: KindSequenced, usesCallerRoom: true,
	read: func(r *reader) Command { return r.decodeSequenced() },
	skip: func(r *reader) { r.sequenced(nil) },
	run:  func(m *Machine, r *reader, res *Result) error { return m.sequences.runSequenced(r, res) },
	expect: func(m *Machine, r *reader) bool {
		v := r.sequenced(nil)
		return r.err == nil && m.expectCommand(v.command)
	},
}

var endSequenceCommand = newCommandSpec(KindEndSequence, func(r *reader) EndSequence { return EndSequence{r.nonce()} }, asCommand,
	func(m *Machine, c EndSequence) Result {
		m.sequences.end(c.Sequence[:])
		return Result{}
	})

// A sequencedView is a decoded Sequenced that points into the entry.
type sequencedView struct {
	sequence             []byte
	epoch, number, nonce uint64
	position             int
	wrappedView
}

// sequenced decodes a Sequenced. It appends the unacknowledged batches to *unacknowledged, unless
// that pointer is nil.
func (r *reader) sequenced(unacknowledged *[]uint64) (v sequencedView) {
	v.sequence = r.fixed(len(SequenceID{}))
	v.epoch, v.number, v.position = r.uvarint(), r.uvarint(), int(r.count(MaxBatchItems-1))
	if v.number == 0 {
		r.fail("a batch has the number 0")
	}
	previous := uint64(0)
	for n := r.count(MaxUnacknowledged); n > 0 && r.err == nil; n-- {
		distance := r.count(math.MaxUint64 - previous)
		previous += distance
		if distance == 0 || previous >= v.number {
			r.fail("the unacknowledged batches are out of order")
		}
		if unacknowledged != nil {
			*unacknowledged = append(*unacknowledged, previous)
		}
	}
	v.nonce = r.u64()
	v.wrappedView = r.wrapped()
	return v
}

func (r *reader) decodeSequenced() *Sequenced {
	var h BatchHeader
	v := r.sequenced(&h.Unacknowledged)
	if r.err != nil {
		return nil
	}
	h.Sequence, h.Epoch, h.Number, h.Nonce = SequenceID(v.sequence), v.epoch, v.number, v.nonce
	c := &Sequenced{Batch: h, Position: v.position}
	c.Command, r.err = v.command.decodeCommand()
	return c
}
