package fsm

import (
	"errors"
	"fmt"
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

// UndoableTTL replaces IdempotencyTTL for the response to a charge with Charge.Undoable, or with Charge.AsksToWait under a paid policy.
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

// A decodedUndo is an Undo together with the fingerprint of its request.
type decodedUndo struct {
	request     Command
	fingerprint fingerprint
}

func (r *reader) undo() (u decodedUndo) {
	spec := r.command()
	switch ahead := *r; {
	case spec == nil:
	case spec.kind == KindIdempotent:
		v := ahead.idempotent()
		u = decodedUndo{fingerprint: v.fingerprint(0), request: spec.read(r)}
	case spec.kind == KindSequenced:
		v := ahead.sequenced(nil)
		u = decodedUndo{fingerprint: v.fingerprint(v.nonce), request: spec.read(r)}
	default:
		r.fail("a command that cannot be undone")
	}
	return u
}

func (u decodedUndo) toCommand() Command { return &Undo{Request: u.request} }

var undoCommand = chargeCaller(newCommandSpec(KindUndo, (*reader).undo, decodedUndo.toCommand, func(m *Machine, u decodedUndo) Result {
	if item, ok := u.request.(*Sequenced); ok {
		return m.sequences.undo(item, u.fingerprint, m.Keys().giveBackCharge)
	}
	return m.idempotency.undo(u.request.(*Idempotent), u.fingerprint, m.Keys().giveBackCharge)
}))

// A giveBackFunc gives back what c was charged according to its stored response. The engines that store responses know no counters.
type giveBackFunc func(c *Charge, response *Result) Result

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
