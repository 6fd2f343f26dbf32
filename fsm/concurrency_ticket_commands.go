package fsm

import (
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// Acquire asks for permits of a Guarded policy: first come, first served. Its ticket keeps the
// place in the queue, and later the permits, for TTL after each Acquire that names it. So a
// caller repeats the command, as often as it likes, with the same fields.
type Acquire struct {
	Policy, Key string
	Ticket      TicketID
	N           int64 // permits, at least 1
	// Token is 0 until there is an answer with a token, and then that token. The permits are
	// renewed if they are still held under it.
	Token  uint64
	TTL    clock.Millis // in [MinTicketTTL, MaxTicketTTL]
	Wait   bool         // enter the queue if there are not enough permits now
	Holder string       // who asks, for people; at most MaxEdgeIDLen bytes
}

// ReleaseTicket gives permits back, or the place in the queue. An Acquire of the same ticket that is applied
// later gets nothing; see tombstone.
type ReleaseTicket struct{ Ticket TicketID }

func (Acquire) kind() Kind       { return KindAcquire }
func (ReleaseTicket) kind() Kind { return KindReleaseTicket }

// Validate reports the first field that is out of range.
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

// Validate has nothing to report.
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
	c.TTL = clock.Millis(r.count(uint64(MaxTicketTTL)))
	if c.TTL < MinTicketTTL {
		r.fail("a ticket is too short")
	}
	c.Wait, c.Holder = r.bool(), r.string(MaxEdgeIDLen)
	return c
}

func (r *reader) releaseTicket() ReleaseTicket { return ReleaseTicket{Ticket: r.nonce()} }

func (r *reader) permits() int64 {
	n := int64(r.count(concurrency.MaxMaxLimit))
	if n < 1 {
		r.fail("a ticket is for no permits")
	}
	return n
}

var acquireCommand = newCommandSpec(KindAcquire, (*reader).acquire, asCommand,
	func(m *Machine, c Acquire) Result { return m.concurrency.acquire(c) })

var releaseTicketCommand = newCommandSpec(KindReleaseTicket, (*reader).releaseTicket, asCommand,
	func(m *Machine, c ReleaseTicket) Result { return m.concurrency.releaseTicket(c) })

// A Permit is the answer to an Acquire. With a Token the permits are held. Without one the
// ticket waits if TTL is above 0. If that is 0, too, there is no such ticket: the permits that
// were to be renewed have ended, the ticket was given up, or there were not enough permits and the
// caller did not want to wait.
type Permit struct {
	// Token is the fencing token. It is larger than that of all permits that were given out
	// before.
	Token uint64
	// TTL is how long the ticket lasts, from the stamp of the entry. See clock.Rates.Usable.
	TTL clock.Millis
	// Ahead is how many tickets wait before it.
	Ahead int64
	// Holder is one of those who hold permits of the key, "" if that is not known.
	Holder string
}

// describePermit describes the ticket of a command, which may not exist.
func (e *concurrencyEngine) describePermit(c *Acquire, guard uint32) *Permit {
	a, t := &Permit{}, e.tickets.Get(c.Ticket[:])
	if t != nil {
		a.Token, a.TTL = t.token, t.expiresAt-e.m.now-clock.Resolution
	}
	if l := e.queues.forKey(guard, c.Key); l != nil && a.Token == 0 {
		a.Ahead = int64(l.waiters.len)
		if t != nil {
			a.Ahead = int64(l.waiters.ahead(t.waiter(c.Ticket)))
		}
		if by := e.tickets.Get(l.lastServed[:]); by != nil {
			a.Holder = by.holder
		}
	}
	return a
}

// renewPermits prolongs permits that are held under the token of the command. Those that have
// ended never come back: somebody else may have them.
func (e *concurrencyEngine) renewPermits(c *Acquire, t *ticket) Result {
	a := &Permit{}
	if t != nil && t.token == c.Token && !e.m.owner(t.guard).guard.retired {
		end := max(t.expiresAt, e.m.now+c.TTL)
		if !mutant.Active(mutant.PermitNotKept) {
			t.expiresAt = end
		}
		a.Token, a.TTL = t.token, end-e.m.now-clock.Resolution
	}
	return Result{ResultDetails: ResultDetails{Permit: a}}
}
