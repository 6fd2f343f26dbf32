package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// undo executes an Undo of the request c.
func (e *idempotencyEngine) undo(c *Idempotent, fingerprint fingerprint, giveBack giveBackFunc) Result {
	next := storedResponse{fingerprint: fingerprint, expiresAt: e.m.now + IdempotencyTTL}
	var stored []byte
	switch a := cow.Get(e.responses, c.Key[:]); {
	case a == nil:
		if err := e.m.bounds.checkRoomInReserve(recordResponse, responseBytes+decisionBytes); err != nil {
			return Result{Err: err}
		}
	case a.fingerprint != fingerprint:
		return Result{Err: ErrOtherRequest}
	default:
		stored, next.expiresAt = []byte(a.reply), max(next.expiresAt, a.expiresAt)
	}
	res, mark := e.undoReply(c.Command, stored, giveBack)
	if mark != nil {
		next.reply = string(mark)
		e.storeResponse(c.Key[:], &next)
	}
	return res
}

// undoReply gives back what a command was charged according to its stored reply, which is empty if there is none. mark is the reply
// that must replace the stored one, and is valid until the next command. It is nil if nothing has changed.
func (e *idempotencyEngine) undoReply(c Command, stored []byte, giveBack giveBackFunc) (res Result, mark []byte) {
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
	case len(response.Decisions) != len(charge.Parts), response.Reservation != nil && charge.Reservation == nil:
		// The fingerprint rules this out, but a mismatch must not halt the state machine.
		res = Result{Err: ErrOtherRequest}
	default:
		res = giveBack(charge, &response)
	}
	if res.Undone == 0 {
		return res, nil
	}
	e.reply = appendReply(e.reply[:0], FirstExecution{e.m.index, e.m.now}, &res)
	return res, e.reply
}

// retentionOf returns for how long the response to the wrapped command of the given kind, which has just run, is stored.
func (e *idempotencyEngine) retentionOf(kind Kind) clock.Millis {
	if kind != KindCharge {
		return IdempotencyTTL
	}
	c := &e.m.scratch.charging
	isPaid := func(q requestedPart) bool {
		p := e.m.lookUpPolicy(q.policyName)
		return p.isLive() && p.IsPaid()
	}
	// A stalled caller undoes its late turn and waits again, so its customer would pay twice if the first turn were forgotten.
	if c.isUndoable || (c.asksToWait && slices.ContainsFunc(c.requested, isPaid)) {
		return UndoableTTL
	}
	return IdempotencyTTL
}
