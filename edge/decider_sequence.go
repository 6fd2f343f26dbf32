package edge

import (
	"context"
	"crypto/rand"
	"slices"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// A sequence is a list of batches that acknowledge each other; see BatchHeader in charge.proto. A decider needs only one, unless many
// of its batches are held for undos. decider.mu guards it.
type sequence struct {
	// id and epochs go into the headers of new batches. They are replaced, never modified.
	id     []byte
	epochs []uint64
	// held has the batches that must not be acknowledged because receipts name them, in any order.
	held []*itemBatch
	// prunedAt is when the batches that are too old for an undo were last removed from held.
	prunedAt time.Time
}

// maxHeldBatches is the number of held batches at which a sequence gets no new batch. Each item repeats the list of the unacknowledged
// batches in the cluster's log.
const maxHeldBatches = 16

// chooseSequence returns the first sequence that has room for a new batch, and starts one if none has.
func (d *decider) chooseSequence(now time.Time) *sequence {
	for _, s := range d.sequences {
		if now.Sub(s.prunedAt) >= time.Second { // Thousands of streamed responses may hold batches, so this is not done for each batch.
			s.held = slices.DeleteFunc(s.held, func(b *itemBatch) bool { return now.Sub(b.numberedAt) >= longRetention })
			s.prunedAt = now
		}
		if len(s.held) < maxHeldBatches {
			return s
		}
	}
	s := &sequence{id: make([]byte, 16)}
	_, _ = rand.Read(s.id) // never fails
	d.sequences = append(d.sequences, s)
	return s
}

// assignNumber gives the unsent batch b its header, and moves it to the open batches. The header acknowledges all earlier batches of
// its sequence that are neither open nor held.
func (d *decider) assignNumber(b *itemBatch, now clock.Nanos) {
	d.lastNumber++
	b.numberedAt = time.Now()
	s := d.chooseSequence(b.numberedAt)
	var unacknowledged []uint64
	for _, list := range [...][]*itemBatch{d.open, s.held} {
		for _, earlier := range list {
			if earlier.sequence == s {
				unacknowledged = append(unacknowledged, earlier.header.Number)
			}
		}
	}
	slices.Sort(unacknowledged)
	// The nonce comes from the operating system, so that it differs between clones of a virtual machine.
	b.sequence, b.header = s, &tkcoordv1.BatchHeader{
		SequenceId: s.id, Epochs: s.epochs, Number: d.lastNumber, Nonce: systemRandomBits(), Unacknowledged: slices.Compact(unacknowledged),
	}
	d.unsent = slices.DeleteFunc(d.unsent, func(other *itemBatch) bool { return other == b })
	d.open, d.lastSentAt = append(d.open, b), now
}

// hold keeps b, which has been sent, unacknowledged until decider.release is called for it.
func (b *itemBatch) hold() {
	b.receipts++
	if b.receipts == 1 {
		b.sequence.held = append(b.sequence.held, b)
	}
}

// release reverses one call of itemBatch.hold. It locks d.mu itself.
func (d *decider) release(b *itemBatch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	b.receipts--
	if b.receipts == 0 {
		b.sequence.held = slices.DeleteFunc(b.sequence.held, func(other *itemBatch) bool { return other == b })
	}
}

// maxEpochs bounds the epochs of a sequence, as the cluster does.
const maxEpochs = 16

// updateSequence adjusts the headers of new batches after the cluster has refused the header of b with f.
// It does nothing if that has already happened.
func (d *decider) updateSequence(b *itemBatch, f *failure) {
	s := b.sequence
	if !slices.Contains(d.sequences, s) {
		return
	}
	if f.why == reason.BatchReused {
		d.edge.log.Warn("another process, such as a clone of this machine, uses this edge's sequence of batches: starting a new one")
		d.sequences = slices.DeleteFunc(d.sequences, func(other *sequence) bool { return other == s })
		return
	}
	metadata := reason.Info(f.cause).GetMetadata()
	epoch, epochErr := strconv.ParseUint(metadata[reason.EpochKey], 10, 64)
	level, levelErr := strconv.ParseUint(metadata[reason.LevelKey], 10, 8)
	isValid := epochErr == nil && levelErr == nil && level < maxEpochs
	if !isValid || epochAt(b.header.Epochs, level) != epochAt(s.epochs, level) {
		return
	}
	epochs := make([]uint64, max(len(s.epochs), int(level)+1))
	copy(epochs, s.epochs)
	epochs[level], s.epochs = epoch, epochs
}

func epochAt(epochs []uint64, level uint64) uint64 {
	if level >= uint64(len(epochs)) {
		return 0
	}
	return epochs[level]
}

// endSequences makes one attempt, until ctx ends, to remove the cluster's record of each sequence, which otherwise expires. The decider
// must be closed. endSequences locks d.mu itself.
func (d *decider) endSequences(ctx context.Context) {
	d.mu.Lock()
	sequences := slices.DeleteFunc(slices.Clone(d.sequences), func(s *sequence) bool { return len(s.epochs) == 0 })
	d.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, d.edge.cfg.AttemptTimeout)
	defer cancel()
	for _, s := range sequences {
		if !d.edge.unreachable.Load() {
			_ = d.nodes.endSequence(ctx, &tkcoordv1.EndSequenceRequest{SequenceId: s.id, Epochs: s.epochs, ClusterId: d.edge.clusterID()})
		}
	}
}
