package wire

import (
	"fmt"
	"strconv"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// maxEpochs bounds the epochs of a sequence, of which there is one for each level of a tree of regions.
const maxEpochs = 16

// BatchHeaderFromProto converts the header of a batch for the cluster that receives it. The result
// shares memory with h, and still has to be validated.
func BatchHeaderFromProto(h *tkcoordv1.BatchHeader) (fsm.BatchHeader, error) {
	id, err := sequenceID(h.GetSequenceId(), h.GetEpochs())
	if err != nil {
		return fsm.BatchHeader{}, err
	}
	return fsm.BatchHeader{Sequence: id, Epoch: ownEpoch(h.Epochs), Number: h.Number, Nonce: h.Nonce, Unacknowledged: h.Unacknowledged}, nil
}

// SequencedCommand wraps the command of the item at a position of the batch with the header h.
func SequencedCommand(h *tkcoordv1.BatchHeader, position uint32, cmd fsm.Command) (fsm.Command, error) {
	header, err := BatchHeaderFromProto(h)
	if err != nil {
		return nil, err
	}
	return &fsm.Sequenced{Batch: header, Position: int(position), Command: cmd}, nil
}

// EndSequenceCommand converts a request of Edge.EndSequence. It returns nil if the sequence has no
// epoch in the receiving cluster.
func EndSequenceCommand(req *tkcoordv1.EndSequenceRequest) (fsm.Command, error) {
	id, err := sequenceID(req.SequenceId, req.Epochs)
	if err != nil || ownEpoch(req.Epochs) == 0 {
		return nil, err
	}
	return fsm.EndSequence{Sequence: id}, nil
}

func sequenceID(id []byte, epochs []uint64) (fsm.SequenceID, error) {
	if want := len(fsm.SequenceID{}); len(id) != want {
		return fsm.SequenceID{}, &fsm.FieldError{Field: "sequence_id", Value: fmt.Sprint(len(id), " bytes"), Want: fmt.Sprint(want)}
	}
	if len(epochs) > maxEpochs {
		return fsm.SequenceID{}, tooMany("epochs", len(epochs), maxEpochs)
	}
	return fsm.SequenceID(id), nil
}

// ownEpoch returns the epoch that belongs to the receiving cluster.
func ownEpoch(epochs []uint64) uint64 {
	if len(epochs) == 0 {
		return 0
	}
	return epochs[0]
}

// ParentEpochs returns the epochs that a region sends to its parent, given those that it has received.
func ParentEpochs(epochs []uint64) []uint64 { return epochs[min(1, len(epochs)):] }

// epochStatus returns the status error that tells a sender the epoch of its sequence at a level.
func epochStatus(message, epoch string, level int) error {
	metadata := map[string]string{reason.EpochKey: epoch, reason.LevelKey: strconv.Itoa(level)}
	return Error(codes.Aborted, message, reason.SequenceEpoch, metadata)
}

// FromParent adjusts an error that a region has received from its parent, for the region's own
// caller: the level of an epoch is one higher there. Other errors are returned unchanged.
func FromParent(err error) error {
	info := reason.Info(err)
	if info.GetReason() != reason.SequenceEpoch {
		return err
	}
	level, _ := strconv.Atoi(info.Metadata[reason.LevelKey])
	return epochStatus("epoch: the sequence has another one at the parent", info.Metadata[reason.EpochKey], level+1)
}
