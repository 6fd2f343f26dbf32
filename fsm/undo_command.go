package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Undo is the command that gives back what one request was charged, because its caller has not served the request. It repeats the
// whole command of that request, and so needs no right beyond that to charge. undo_refund.go says what is given back.
//
// Undo replaces the stored response to the request by its own result. A repeat of the Undo therefore changes nothing and has the
// same result, and every later attempt at the request is refused with ErrUndone, even if no attempt has arrived before.
//
// If a key of the request is delegated, Undo recalls it, changes nothing, and sets Result.Wait. It is refused with ErrOtherRequest or
// ErrBatchReused like the request itself, with ErrUnsupported unless the request is a charge in ModeAll without incurred parts, with
// ErrHomeUnreachable, with ErrExhausted if there is no room to bar a request that has not arrived, and with the errors of a
// CancelReservation.
type Undo struct {
	// Request is an *Idempotent or a *Sequenced that wraps a *Charge.
	Request Command
}

// An UndoOutcome is the response to an Undo. The values are ordered, so the outcome of a request that was decided in several commands
// is the highest of theirs.
type UndoOutcome uint8

const (
	// UndoNotFound means that this cluster has no decision on the request. It has made none, or has forgotten it.
	UndoNotFound UndoOutcome = iota + 1
	// UndoNothingCharged means that the request was denied, or was counted only in windows that are gone.
	UndoNothingCharged
	// UndoKept means that the request was charged only under limits that take no units back.
	UndoKept
	// UndoGivenBack means that at least one limit has got its units back.
	UndoGivenBack
	// UndoDecidedInRegion means that a home, an escrow or a fallback has admitted a part, which stays charged. The parts under the
	// region's own policies were given back.
	UndoDecidedInRegion
)

// UndoableTTL replaces IdempotencyTTL for the response to a charge with Charge.Undoable.
const UndoableTTL = SequenceIdle

// ErrUndone refuses an attempt at a request that an Undo has named.
var ErrUndone = errors.New("the request was undone, so send it again under a new ID")

func (*Undo) kind() Kind { return KindUndo }

// Validate reports the first field that is out of range, including those of the request.
func (c *Undo) Validate() error {
	if k := c.Request.kind(); k != KindIdempotent && k != KindSequenced {
		return fieldError("undo", fmt.Sprintf("%T", c.Request), "a request with an ID, or an item of a batch")
	}
	return c.Request.Validate()
}

func (c *Undo) append(b []byte) []byte { return appendCommand(b, c.Request) }

// A decodedUndo is an Undo together with the wrappedView.requestHash of its request.
type decodedUndo struct {
	request     Command
	requestHash uint64
}

func (r *reader) undo() (u decodedUndo) {
	spec := r.command()
	switch ahead := *r; {
	case spec == nil:
	case spec.kind == KindIdempotent:
		u = decodedUndo{requestHash: ahead.idempotent().requestHash, request: spec.read(r)}
	case spec.kind == KindSequenced:
		u = decodedUndo{requestHash: ahead.sequenced(nil).requestHash, request: spec.read(r)}
	default:
		r.fail("a command that cannot be undone")
	}
	return u
}

func (u decodedUndo) toCommand() Command { return &Undo{Request: u.request} }

var undoCommand = chargeCaller(newCommandSpec(KindUndo, (*reader).undo, decodedUndo.toCommand, func(m *Machine, u decodedUndo) Result {
	if item, ok := u.request.(*Sequenced); ok {
		return m.sequences.undo(item, u.requestHash)
	}
	return m.idempotency.undo(u.request.(*Idempotent), u.requestHash)
}))

// undoneReply encodes the Result of an Undo, which takes the place of the response to its request.
var undoneReply = replyCodec{
	matches: func(r *Result) bool { return r.Undone != 0 },
	append:  func(b []byte, r *Result) []byte { return appendNumbers(b, uint64(r.Undone)) },
	read:    func(r *reader, res *Result) { res.Undone = UndoOutcome(r.count(uint64(UndoDecidedInRegion))) },
}

func (o UndoOutcome) asResult() Result { return Result{ResultDetails: ResultDetails{Undone: o}} }

// refuseIfUndone replaces res, a replayed response, by ErrUndone if its request was undone.
func (res *Result) refuseIfUndone() {
	if res.Undone != 0 {
		*res = Result{Err: ErrUndone}
	}
}

// undo executes an Undo of the request c.
func (e *idempotencyEngine) undo(c *Idempotent, requestHash uint64) Result {
	next := storedResponse{requestHash: requestHash, expiresAt: e.m.now + IdempotencyTTL}
	var stored []byte
	switch a := cow.Get(e.responses, c.Key[:]); {
	case a == nil:
		if err := e.m.bounds.checkRoomInReserve(recordResponse, responseBytes+decisionBytes); err != nil {
			return Result{Err: err}
		}
	case a.requestHash != requestHash:
		return Result{Err: ErrOtherRequest}
	default:
		stored, next.expiresAt = []byte(a.reply), max(next.expiresAt, a.expiresAt)
	}
	res, mark := e.undoReply(c.Command, stored)
	if mark != nil {
		next.reply = string(mark)
		e.storeResponse(c.Key[:], &next)
	}
	return res
}

// undo executes an Undo of the item c.
func (e *sequenceEngine) undo(c *Sequenced, requestHash uint64) Result {
	h := &c.Batch
	if s := cow.Get(e.records, h.Sequence[:]); s == nil || s.epoch != h.Epoch { // No attempt at the item can be executed any more.
		return UndoNotFound.asResult()
	}
	e.unacknowledged = append(e.unacknowledged[:0], h.Unacknowledged...)
	s, b, err := e.openBatch(&sequencedView{sequence: h.Sequence[:], epoch: h.Epoch, number: h.Number})
	if err != nil {
		return Result{Err: err}
	}
	fingerprint := requestHash ^ h.Nonce
	item, isStored := b.find(c.Position)
	switch {
	case !isStored:
		err = e.checkRoom(s, 1)
	case item.fingerprint != fingerprint:
		err = positionReused(c.Position, h.Number)
	}
	if err != nil {
		return Result{Err: err}
	}
	// NB: The mark of a stored item is added even without room. There is at most one for each.
	res, mark := e.m.idempotency.undoReply(c.Command, item.reply)
	if mark != nil {
		b.store(storedItem{position: c.Position, fingerprint: fingerprint, reply: mark}, res.weight())
		s.weight += res.weight()
	}
	return res
}

// undoReply gives back what a command was charged according to its stored reply, which is empty if there is none. mark is the reply
// that must replace the stored one, and is valid until the next command. It is nil if nothing has changed.
func (e *idempotencyEngine) undoReply(c Command, stored []byte) (res Result, mark []byte) {
	charge, isCharge := c.(*Charge)
	if !isCharge || !charge.CanBeUndone() {
		return Result{Err: fmt.Errorf("the undo of anything but a check or a reservation is %w", ErrUnsupported)}, nil
	}
	var response Result
	if len(stored) > 0 {
		e.replayReply(stored, &response)
	}
	switch {
	case response.Undone != 0:
		return response, nil
	case len(response.Decisions) == 0: // That includes a request that this region has left to the root.
		res = UndoNotFound.asResult()
	case len(response.Decisions) != len(charge.Parts): // A caller has made the hashes of two requests collide.
		res = Result{Err: ErrOtherRequest}
	default:
		res = e.m.Keys().giveBackCharge(charge, &response)
	}
	if res.Undone == 0 {
		return res, nil
	}
	e.reply = appendReply(e.reply[:0], FirstExecution{e.m.index, e.m.now}, &res)
	return res, e.reply
}

// retentionOf returns for how long the response to the wrapped command of the given kind, which has just run, is stored.
func (e *idempotencyEngine) retentionOf(kind Kind) clock.Millis {
	if kind == KindCharge && e.m.scratch.charging.isUndoable {
		return UndoableTTL
	}
	return IdempotencyTTL
}
