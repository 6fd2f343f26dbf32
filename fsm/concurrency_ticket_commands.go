package fsm

import (
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// Acquire is the command that requests permits under a policy's concurrency limit. Requests are
// served first come, first served. The ticket keeps its position in the queue, and later its
// permits, for at least TTL ms after each Acquire that names it. A client therefore polls and
// renews by repeating the command, with Token set once it has one.
type Acquire struct {
	Policy, Key string
	Ticket      TicketID
	// N is the number of permits, at least 1.
	N int64
	// Token is 0 until the client has received a fencing token, and that token afterwards. A
	// command with a token only renews the permits, and only if they are still held under that
	// token.
	Token uint64
	// TTL is for how many ms, on the cluster clock, this command keeps the ticket alive. It is from
	// MinTicketTTL to MaxTicketTTL, and never shortens the life of an existing ticket.
	TTL clock.Millis
	// Wait is true if a new ticket should join the queue when it cannot be served at once, because
	// too few permits are free or other tickets wait.
	Wait bool
	// Holder is the client's name, which is only for display. It has at most MaxEdgeIDLen bytes.
	Holder string
}

// ReleaseTicket is the command that releases a ticket's permits, or its position in the queue. It
// leaves a tombstone, normally for tombstoneTTL ms. While the tombstone exists, an Acquire for the
// same ticket neither gets permits nor joins the queue.
type ReleaseTicket struct{ Ticket TicketID }

func (Acquire) kind() Kind       { return KindAcquire }
func (ReleaseTicket) kind() Kind { return KindReleaseTicket }

// Validate returns an error for the first field that is out of range.
func (c Acquire) Validate() error {
	switch {
	case c.N < 1 || c.N > concurrency.MaxMaxLimit:
		return fieldError("n", c.N, "1 to %d", concurrency.MaxMaxLimit)
	case c.TTL < MinTicketTTL || c.TTL > MaxTicketTTL:
		return fieldError("ttl_ms", c.TTL, "%d to %d", MinTicketTTL, MaxTicketTTL)
	case len(c.Holder) > MaxEdgeIDLen || !isPrintable(c.Holder):
		return fieldError("edge_id", abbreviate(c.Holder), "at most %d bytes without control characters", MaxEdgeIDLen)
	}
	return validateRequest(c.Policy, c.Key, "n", c.N)
}

// Validate returns nil, because every ticket id is valid.
func (ReleaseTicket) Validate() error { return nil }

func (c Acquire) append(b []byte) []byte {
	b = append(appendAmount(b, c.Policy, c.Key, c.N), c.Ticket[:]...)
	b = binary.AppendUvarint(b, c.Token)
	b = binary.AppendUvarint(b, uint64(c.TTL))
	return appendString(appendBool(b, c.Wait), c.Holder)
}

func (c ReleaseTicket) append(b []byte) []byte { return append(b, c.Ticket[:]...) }

func (r *reader) acquire() Acquire {
	c := Acquire{Policy: r.string(policy.MaxNameLen), Key: r.string(MaxKeyLen), N: r.permits(), Ticket: r.nonce(), Token: r.uvarint()}
	c.TTL, c.Wait, c.Holder = r.ticketTTL(), r.bool(), r.string(MaxEdgeIDLen)
	return c
}

func (r *reader) ticketTTL() clock.Millis {
	ttl := clock.Millis(r.count(uint64(MaxTicketTTL)))
	if ttl < MinTicketTTL {
		r.fail("the TTL of a ticket is too short")
	}
	return ttl
}

func (r *reader) releaseTicket() ReleaseTicket { return ReleaseTicket{Ticket: r.nonce()} }

func (r *reader) permits() int64 {
	n := int64(r.count(concurrency.MaxMaxLimit))
	if n < 1 {
		r.fail("a ticket requests no permits")
	}
	return n
}

var acquireCommand = chargeCaller(newCommandSpec(KindAcquire, (*reader).acquire, asCommand,
	func(m *Machine, c Acquire) Result { return m.concurrency.acquire(c) }))

var releaseTicketCommand = chargeCaller(newCommandSpec(KindReleaseTicket, (*reader).releaseTicket, asCommand,
	func(m *Machine, c ReleaseTicket) Result { return m.concurrency.releaseTicket(c) }))

// A Permit is the result of an Acquire. If Token is not 0, the client holds the permits. If Token
// is 0 and TTL is positive, the ticket is waiting in the queue. If both are 0, the client neither
// holds permits nor waits, for example because its permits have expired or can no longer be
// renewed, the ticket was released, or the request could not be served at once and Acquire.Wait was
// false.
type Permit struct {
	// Token is the fencing token. It is larger than the tokens of all permits that were granted
	// earlier.
	Token uint64
	// TTL is for how many ms the ticket lasts, on the cluster clock, from when the command was
	// applied. A client must allow for clock drift; see clock.Rates.Usable.
	TTL clock.Millis
	// Ahead is the number of tickets that wait in front of this one. If the request was refused
	// because Acquire.Wait was false, it is the length of the queue.
	Ahead int64
	// Holder names one of the clients that hold permits of the key. It is "" if this ticket holds
	// permits, and may also be "" although other clients do, such as after the most recently served
	// one has released its permits.
	Holder string
	// Blocked is true if the request was denied because the key is blocked. The other fields are
	// zero then.
	Blocked bool
	// Revoked is true if a Revoke has named the ticket's permits, and they have not expired yet. The other fields are
	// zero then.
	Revoked bool
}

// describePermit returns the result of the Acquire c from the current state of its ticket. The
// ticket need not exist.
func (e *concurrencyEngine) describePermit(c *Acquire, limitID uint32) *Permit {
	a, t := &Permit{}, cow.Get(e.tickets, c.Ticket[:])
	if t != nil {
		a.Token, a.TTL = t.token, t.expiresAt-e.m.now-clock.Resolution
	}
	if l := e.queues.forKey(limitID, c.Key); l != nil && a.Token == 0 {
		a.Ahead = int64(l.waiters.len)
		if t != nil {
			a.Ahead = int64(l.waiters.ahead(t.waiter(c.Ticket)))
		}
		if by := cow.Get(e.tickets, l.lastServed[:]); by != nil {
			a.Holder = by.holder
		}
	}
	return a
}

// renewPermits extends the permits of the ticket t if they are still held under the command's token
// and their concurrency limit is not retired. t is nil if the ticket does not exist. Expired
// permits are never restored, because another client may hold them by now.
func (e *concurrencyEngine) renewPermits(c *Acquire, t *ticket) Result {
	a := &Permit{}
	if t != nil && t.token == c.Token && !e.m.owner(t.limitID).concurrency.retired {
		end := max(t.expiresAt, e.m.now+c.TTL)
		e.extendTicket(c.Ticket, t, end)
		a.Token, a.TTL = t.token, end-e.m.now-clock.Resolution
	}
	return Result{ResultDetails: ResultDetails{Permit: a}}
}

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
		e.serveNext(t.limitID, t.key) // Time alone can free permits, as at the end of a recovery hold.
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
	if p := m.owner(t.limitID); p.Name != c.Policy || !t.isFor(p, c) {
		return nil
	}
	permit := e.describePermit(c, t.limitID)
	permit.TTL = c.TTL - clock.Resolution
	return permit
}
