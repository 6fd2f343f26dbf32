package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A region makes its side of a reservation across clusters tentatively, before it asks the root. A tentative reservation holds its
// final parts like estimates, so it can be abandoned without any charge. Its request is admitted only after the confirmation.

// tentativeTTL is after how many ms a reservation that nobody has confirmed is abandoned. Until then, a retry can complete its request.
const tentativeTTL = IdempotencyTTL

// tentativeTerms are what a tentative reservation needs in order to be confirmed or abandoned.
type tentativeTerms struct {
	// ttl is ReservationTerms.TTL, which counts from the confirmation.
	ttl clock.Millis
	// response is the key of the stored response that names the reservation, or zero.
	response IdempotencyKey
}

// appendTentative encodes t, which may be nil.
func appendTentative(b []byte, t *tentativeTerms) []byte {
	if t == nil {
		return appendBool(b, false)
	}
	return append(appendNumbers(appendBool(b, true), t.ttl), t.response[:]...)
}

func (r *reader) tentativeTerms() *tentativeTerms {
	if !r.bool() {
		return nil
	}
	return &tentativeTerms{ttl: clock.Millis(r.count(uint64(MaxReservationTTL))), response: r.nonce()}
}

// ResolveReservation is the command that confirms or abandons a tentative reservation; see ReservationTerms.Tentative. It changes
// nothing if the reservation has been confirmed, and is refused with ErrUnknownReservation if it has been abandoned.
type ResolveReservation struct {
	ID string
	// Confirm is true to charge the final parts, and to make the reservation an ordinary one. Otherwise all parts are given back, and
	// a retry with the same idempotency key is decided anew.
	Confirm bool
}

func (*ResolveReservation) kind() Kind { return KindResolveReservation }

// Validate returns an error if the ID is out of range.
func (c *ResolveReservation) Validate() error { return checkReservationID(c.ID) }

func (c *ResolveReservation) append(b []byte) []byte {
	return appendBool(appendString(b, c.ID), c.Confirm)
}

func (r *reader) resolveReservation() *ResolveReservation {
	return &ResolveReservation{ID: string(r.leaseID()), Confirm: r.bool()}
}

var resolveReservationCommand = newCommandSpec(KindResolveReservation, (*reader).resolveReservation, asCommand,
	func(m *Machine, c *ResolveReservation) Result { return Result{Err: m.reservations.resolve(c)} })

// resolve executes a ResolveReservation.
func (e *reservationEngine) resolve(c *ResolveReservation) error {
	number, r, err := e.find(c.ID)
	switch {
	case err != nil || r.tentative == nil:
	case c.Confirm:
		e.confirm(number, r)
	default:
		e.abandon(number, r)
	}
	return err
}

// findConfirmed is like find, but treats a tentative reservation as unknown.
func (e *reservationEngine) findConfirmed(id string) (uint64, *reservation, error) {
	number, r, err := e.find(id)
	if err == nil && r.tentative != nil {
		return 0, nil, unknownReservation(id, notRemembered)
	}
	return number, r, err
}

// confirm charges the final parts of a tentative reservation, and starts its TTL.
func (e *reservationEngine) confirm(number uint64, r *reservation) {
	e.countHolds(r, -1)
	finals := slices.DeleteFunc(slices.Clone(r.holds), func(h hold) bool { return !r.isFinal(h.part) })
	e.settleHolds(r, finals, r.estimates, e.m.now)
	r.holds = slices.DeleteFunc(slices.Clone(r.holds), func(h hold) bool { return r.isFinal(h.part) })
	r.deadline, r.tentative = min(e.m.now+r.tentative.ttl, clock.MaxInstant), nil
	e.countHolds(r, 1)
	e.schedule(number, r)
}

// abandon gives back all parts of a tentative reservation, and removes its record and its stored response.
func (e *reservationEngine) abandon(number uint64, r *reservation) {
	e.countHolds(r, -1)
	e.settleInJournal(JournalCancel, number, r, make([]int64, len(r.estimates)), e.m.now)
	e.releasePermits(e.idOf(number, r.nonce), r.owner)
	e.m.idempotency.withdrawResponse(r.tentative.response, number)
	e.deadlines.remove(number)
	cow.Delete(e.reservations, reservationKey(number))
}
