package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// MaxRenewedTickets bounds the tickets of one RenewTickets.
const MaxRenewedTickets = 1024

// RenewTickets is the command with which a node keeps the places of many waiting tickets. For a ticket that must go on waiting, it
// has the effect of a repeated Acquire. It leaves all other tickets alone, so it neither creates a ticket nor renews permits.
type RenewTickets struct{ Tickets []TicketRenewal }

// A TicketRenewal has the fields of the Acquire that it replaces.
type TicketRenewal struct {
	Ticket TicketID
	TTL    clock.Millis
}

// TicketsRenewed is the response to a RenewTickets.
type TicketsRenewed struct {
	// IsWaiting says for each ticket whether it was renewed and still waits. The client of any other ticket must send an Acquire.
	IsWaiting []bool
}

func (*RenewTickets) kind() Kind { return KindRenewTickets }

// Validate reports the first field that is out of range.
func (c *RenewTickets) Validate() error {
	if len(c.Tickets) > MaxRenewedTickets {
		return fieldError("tickets", len(c.Tickets), "at most %d", MaxRenewedTickets)
	}
	for _, x := range c.Tickets {
		if x.TTL < MinTicketTTL || x.TTL > MaxTicketTTL {
			return fieldError("ttl_ms", x.TTL, "%d to %d", MinTicketTTL, MaxTicketTTL)
		}
	}
	return nil
}

func (c *RenewTickets) append(b []byte) []byte {
	return appendStructs(b, c.Tickets, func(b []byte, x *TicketRenewal) []byte { return appendNumbers(append(b, x.Ticket[:]...), x.TTL) })
}

func (r *reader) renewTickets() *RenewTickets {
	return &RenewTickets{readStructs(r, MaxRenewedTickets, func(r *reader) TicketRenewal {
		return TicketRenewal{r.nonce(), r.ticketTTL()}
	})}
}

var renewTicketsCommand = newCommandSpec(KindRenewTickets, (*reader).renewTickets, asCommand,
	func(m *Machine, c *RenewTickets) Result { return m.concurrency.renewTickets(c) })

// renewTickets executes a RenewTickets.
func (e *concurrencyEngine) renewTickets(c *RenewTickets) Result {
	isWaiting := make([]bool, len(c.Tickets))
	for i, x := range c.Tickets {
		if !e.mustWait(x.Ticket) {
			continue
		}
		t := cow.Edit(e.tickets, x.Ticket[:])
		e.extendTicket(x.Ticket, t, e.m.now+x.TTL)
		e.serveNext(t.guard, t.key) // Time alone can free permits, as at the end of a recovery hold.
		isWaiting[i] = e.mustWait(x.Ticket)
	}
	return Result{ResultDetails: ResultDetails{TicketsRenewed: &TicketsRenewed{isWaiting}}}
}

// mustWait reports whether a ticket is in its queue, and an Acquire would leave it there. It may run concurrently with itself.
func (e *concurrencyEngine) mustWait(id TicketID) bool {
	exists, decided := e.m.TicketStatus(id)
	return exists && !decided && e.m.now < cow.Get(e.tickets, id[:]).expiresAt
}

// DescribeWaiting returns the result that c would have, if c would only renew a waiting ticket, and otherwise nil. The result's TTL
// holds once a RenewTickets has renewed the ticket. DescribeWaiting only reads.
func (m *Machine) DescribeWaiting(c *Acquire) *Permit {
	e := &m.concurrency
	if c.Token != 0 || !e.mustWait(c.Ticket) {
		return nil
	}
	t := cow.Get(e.tickets, c.Ticket[:])
	if p := m.owner(t.guard); p.Name != c.Policy || !t.isFor(p, c) {
		return nil
	}
	permit := e.describePermit(c, t.guard)
	permit.TTL = c.TTL - clock.Resolution
	return permit
}
