package fsm

import (
	"cmp"
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// The permits of a reservation are ordinary tickets, which live by their own TTL. The expiry of the reservation leaves them alone,
// because their holder may still be working. Their IDs follow from the ID and the owner of the reservation, so the holder can renew and
// release them even after the reservation's record is gone. The tickets are numbered, and
// none expires before one with a higher number, so a search can stop at the first that is missing.

// DefaultPermitTTL is the meaning of a ReservationTerms.PermitTTL or a RenewPermits.TTL of 0, in ms.
const DefaultPermitTTL clock.Millis = 10_000

// checkPermitTTL returns an error unless ttl is 0, or from MinTicketTTL to most.
func checkPermitTTL(field string, ttl, most clock.Millis) error {
	if ttl != 0 && (ttl < MinTicketTTL || ttl > most) {
		return fieldError(field, ttl, "%d to %d", MinTicketTTL, most)
	}
	return nil
}

// CheckRenewable returns an error if the permits would last too long for a caller that can renew them, which is every caller but Envoy.
func (t *ReservationTerms) CheckRenewable() error {
	return checkPermitTTL("permit_ttl_ms", t.PermitTTL, MaxTicketTTL)
}

func (r *reader) permitTTL(most clock.Millis) clock.Millis {
	ttl := clock.Millis(r.count(uint64(most)))
	if err := checkPermitTTL("ttl", ttl, most); err != nil {
		r.fail(err.Error())
	}
	return ttl
}

// ticketIDOf returns the ID of the ticket with the index n among those of a reservation. It is a cryptographic hash, so that no
// other caller can choose an ID that names the same ticket.
func ticketIDOf(id, owner string, n int) TicketID {
	sum := sha256.Sum256(appendNumbers(appendString(appendString(make([]byte, 0, 128), id), owner), n))
	return TicketID(sum[:])
}

// ticketsOf yields the tickets of the reservation with the given ID and owner, for reading.
func (e *reservationEngine) ticketsOf(id, owner string) iter.Seq2[TicketID, *ticket] {
	return e.m.concurrency.existingTickets(func(n int) TicketID { return ticketIDOf(id, owner, n) })
}

// checkPermitPart returns an error if a recovery would not wait for a ticket under p with the TTL of the terms. If the rule that has
// set the TTL was only just shortened, grantPermits shortens the TTL instead.
func (t *ReservationTerms) checkPermitPart(p *policyState) error {
	if t.PermitTTL > MaxTicketTTL && p.longestReserveFor == 0 {
		const want = "at most %d, because the cluster that owns policy %q has no rule that names it with reserveFor"
		return fieldError("permit_ttl_ms", t.PermitTTL, want, MaxTicketTTL, p.Name)
	}
	return nil
}

// reservationHolder is the name under which the holders of reserved permits are shown. The ID of the reservation would let other
// callers settle a reservation of Envoy.
const reservationHolder = "reservation"

// grantPermits gives a ticket to each counted part under a concurrency limit, and describes the permits in made.
func (e *reservationEngine) grantPermits(terms *ReservationTerms, parts []part, made *Reservation) {
	var granted []*part
	for i := range parts {
		if x := &parts[i]; x.isCounted && x.policy.takesPermits() {
			granted = append(granted, x)
		}
	}
	ttlOf := func(x *part) clock.Millis {
		return min(cmp.Or(terms.PermitTTL, DefaultPermitTTL), x.policy.maxPermitTTL())
	}
	slices.SortStableFunc(granted, func(x, y *part) int { return cmp.Compare(ttlOf(y), ttlOf(x)) })
	for n, x := range granted {
		e.m.concurrency.grantTicket(ticketIDOf(made.ID, terms.Owner, n), x, reservationHolder, ttlOf(x))
		made.PermitTTL, made.PermitsInShadow = e.usableTTL(ttlOf(x)), x.isShadow && (n == 0 || made.PermitsInShadow)
	}
}

// usableTTL returns for how many ms on its own clock a holder may rely on tickets that last for ttl ms from now.
func (e *reservationEngine) usableTTL(ttl clock.Millis) clock.Millis {
	return clock.Millis(e.m.settings.Rates.Usable(ttl-clock.Resolution) / clock.NanosPerMilli)
}

// releasePermits releases the tickets of a reservation, if it has any.
func (e *reservationEngine) releasePermits(id, owner string) {
	for ticket := range e.ticketsOf(id, owner) {
		e.m.concurrency.endTicket(ticket)
	}
}

// revokePermits ends the renewals of the tickets of a reservation. They stay held until they expire or are released.
func (e *reservationEngine) revokePermits(id, owner string) {
	for ticket := range e.ticketsOf(id, owner) {
		e.m.concurrency.revokeTicket(ticket)
	}
}

// RenewPermits is the command that renews all permits of a reservation, or none if one of them is lost. It does not extend the
// reservation itself. It fails with ErrForward in a region that has not made the reservation, and with ErrUnknownReservation
// if the ID is malformed or belongs to another cluster.
type RenewPermits struct {
	ID string
	// Owner must equal ReservationTerms.Owner. Any other caller finds no permits.
	Owner string
	// TTL is for how many ms the permits last at least, from MinTicketTTL to MaxTicketTTL, or 0 for DefaultPermitTTL.
	TTL clock.Millis
}

// PermitsRenewed is the response to a RenewPermits.
type PermitsRenewed struct {
	// TTL is like Reservation.PermitTTL. It is 0 if the reservation holds no permits, or if they can no longer be renewed.
	TTL clock.Millis
	// Revoked is true if that is because of an operator's Revoke or CancelReservation.
	Revoked bool
}

func (*RenewPermits) kind() Kind { return KindRenewPermits }

// Validate reports the first field that is out of range.
func (c *RenewPermits) Validate() error {
	if len(c.Owner) > bound.MaxOwnerLen {
		return fieldError("owner", abbreviate(c.Owner), "at most %d bytes", bound.MaxOwnerLen)
	}
	return cmp.Or(checkPermitTTL("ttl_ms", c.TTL, MaxTicketTTL), checkReservationID(c.ID))
}

func (c *RenewPermits) append(b []byte) []byte {
	return appendNumbers(appendString(appendString(b, c.ID), c.Owner), c.TTL)
}

func (r *reader) renewPermits() *RenewPermits {
	return &RenewPermits{ID: string(r.leaseID()), Owner: r.string(bound.MaxOwnerLen), TTL: r.permitTTL(MaxTicketTTL)}
}

var renewPermitsCommand = newCommandSpec(KindRenewPermits, (*reader).renewPermits, asCommand, func(m *Machine, c *RenewPermits) Result {
	renewed, err := m.reservations.renewReservedPermits(c)
	return Result{Err: err, ResultDetails: ResultDetails{PermitsRenewed: renewed}}
})

// renewReservedPermits executes a RenewPermits.
func (e *reservationEngine) renewReservedPermits(c *RenewPermits) (*PermitsRenewed, error) {
	if _, _, err := e.parseOwnID(c.ID); err != nil {
		return nil, err
	}
	ttl := cmp.Or(c.TTL, DefaultPermitTTL)
	isHeld, isRevoked := e.m.concurrency.renewTogether(e.ticketsOf(c.ID, c.Owner), ttl)
	if !isHeld {
		return &PermitsRenewed{Revoked: isRevoked}, nil
	}
	return &PermitsRenewed{TTL: e.usableTTL(ttl)}, nil
}
