package check

import (
	"cmp"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// SingleUsePolicy names a policy that only reservations use, and whose keys have room for one of them. A client repeats a denied
// reservation with the same keys, so the repeat is denied under this policy if the first denial has taken anything.
const SingleUsePolicy = "single-use"

// A ticketOracle tracks the permits of reservations and of Acquire, using only commands and their responses. It finds permits that
// leak or are lost, and denied reservations that take something. publicSlots checks that the holders never have too many.
// No workload reserves permits of several policies at once, under perKey or an adaptive limit, or beside slots or shares.
type ticketOracle struct {
	live map[string]*liveTicket // by the ID of the reservation or of the ticket
	// usedKeys has the keys of SingleUsePolicy for which a reservation was admitted.
	usedKeys map[string]bool
	// These fields count what the oracle has judged.
	renewals, cancellations, permitDenials, unitDenials int
	wrong                                               problems
}

type liveTicket struct {
	policy  string
	permits int64
	end     clock.Millis
	// mayWait is true until a response has said that the ticket holds its permits.
	mayWait, isRevoked bool
}

func (o *ticketOracle) shift(by clock.Millis) {
	for _, t := range o.live {
		t.end += by
	}
}

// applyTicketCommand enters a command about permits or reservations, and checks its response.
func (b *oracle) applyTicketCommand(c fsm.Command, res *fsm.Result, now clock.Millis, at Problem) {
	o := &b.tickets
	maps.DeleteFunc(o.live, func(_ string, t *liveTicket) bool { return t.end <= now })
	_, isSettlement := c.(*fsm.Settle) // Even a refused settlement releases the permits.
	if b.hasGap || res.Err != nil && !isSettlement {
		return
	}
	switch c := c.(type) {
	case fsm.Acquire:
		if p := res.Permit; p != nil && p.TTL > 0 {
			end := now + p.TTL + clock.Resolution
			o.live[string(c.Ticket[:])] = &liveTicket{policy: c.Policy, permits: c.N, end: end, mayWait: p.Token == 0}
		}
	case *fsm.RenewTickets:
		for _, renewal := range c.Tickets {
			if t := o.live[string(renewal.Ticket[:])]; t != nil && t.mayWait {
				t.end = max(t.end, now+renewal.TTL)
			}
		}
	case fsm.ReleaseTicket:
		delete(o.live, string(c.Ticket[:]))
	case *fsm.Charge:
		b.applyReservation(c, res, now, at)
	case *fsm.RenewPermits:
		t := o.live[c.ID]
		o.renewals++
		if isRenewable := t != nil && !t.isRevoked; isRenewable != (res.PermitsRenewed.TTL > 0) {
			o.wrong.add(at, "a renewal of %s at %d is answered %+v, and its permits are %+v", c.ID, now, *res.PermitsRenewed, t)
		} else if isRenewable {
			t.end = max(t.end, now+cmp.Or(c.TTL, fsm.DefaultPermitTTL))
		}
	case *fsm.CancelReservation:
		if t := o.live[c.ID]; t != nil {
			t.isRevoked = true
			o.cancellations++
		}
	case *fsm.Settle:
		delete(o.live, c.ID)
	}
}

// applyReservation is applyTicketCommand for a charge with reservation terms.
func (b *oracle) applyReservation(c *fsm.Charge, res *fsm.Result, now clock.Millis, at Problem) {
	o := &b.tickets
	for i, d := range res.Decisions {
		part := &c.Parts[i]
		at.Budget = part.Policy
		limit, isOnHold := int64(b.policy[part.Policy].Concurrency.MaxLimit), now < b.reopens[part.Policy]
		switch isAdmitted := res.Reservation != nil; {
		case part.Policy == SingleUsePolicy && isAdmitted:
			o.usedKeys[part.Key] = true
		case part.Policy == SingleUsePolicy:
			if !d.Allowed && d.Reason != strategy.ReasonRecovering && !o.usedKeys[part.Key] {
				o.wrong.add(at, "key %q is answered %+v, although all of its reservations were denied", part.Key, d)
			}
		case limit == 0: // The part takes no permits.
		case isAdmitted:
			if isOnHold {
				o.wrong.add(at, "permits are reserved before the policy serves again after a recovery, at %d", b.reopens[part.Policy])
			}
			ttl := cmp.Or(c.Reservation.PermitTTL, fsm.DefaultPermitTTL)
			o.live[res.Reservation.ID] = &liveTicket{policy: part.Policy, permits: part.Cost, end: now + ttl}
		case d.Allowed:
			o.unitDenials++
		case !isOnHold:
			held, mayWait := o.permitsOf(part.Policy)
			if mayWait { // A reservation does not overtake the queue.
				continue
			}
			o.permitDenials++
			if held+part.Cost <= limit {
				o.wrong.add(at, "%d permits are denied at %d, while %d of %d are held", part.Cost, now, held, limit)
			}
		}
	}
}

// permitsOf returns the permits of a policy's tickets, and whether one of the tickets may be waiting for them.
func (o *ticketOracle) permitsOf(policy string) (permits int64, mayWait bool) {
	for _, t := range o.live {
		if t.policy == policy {
			permits, mayWait = permits+t.permits, mayWait || t.mayWait
		}
	}
	return permits, mayWait
}

// report adds the oracle's problems and counts to p.
func (o *ticketOracle) report(p *problems) {
	p.take(o.wrong)
	if len(o.usedKeys) > 0 {
		p.stat("reserved permits", "%d renewals, %d cancellations", o.renewals, o.cancellations)
		p.stat("reservations denied", "%d for lack of permits, %d only for lack of units", o.permitDenials, o.unitDenials)
	}
}
