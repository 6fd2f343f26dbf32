package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
)

// A TicketID identifies a ticket. The client chooses it at random, so that no other client can
// guess it and release the ticket.
type TicketID [16]byte

// These constants bound the lifetime of tickets.
const (
	// MinTicketTTL and MaxTicketTTL are the bounds of Acquire.TTL, in ms. Only the tickets of Envoy's reservations last longer; see
	// policyState.maxPermitTTL.
	MinTicketTTL clock.Millis = 1000
	MaxTicketTTL clock.Millis = 30_000
)

// A ticket is one client's request for permits. It first holds the client's position in the queue,
// and then the permits themselves.
type ticket struct {
	// limitID is the id of the policy's concurrencyLimit.
	limitID uint32
	key     string
	// permits is how many permits the ticket holds or waits for.
	permits int64
	// order is the ticket's sort key in the queue: among the tickets of one key, a lower value is
	// served first. Like the fencing token of a slot, it consists of the log index and the position
	// within that entry of the command that created the ticket.
	order uint64
	// token is the fencing token of the permits. It is 0 while the ticket waits.
	token uint64
	// expiresAt is when the ticket is dropped unless it is renewed, on the cluster clock.
	expiresAt clock.Millis
	// holder is the client's name, which is only for display.
	holder string
	// caller is the caller against whose part of the maximum state size the ticket counts.
	caller bound.Owner
	// revoked is true if a Revoke has ended the renewals of the permits.
	revoked bool
}

// tagTicketRevoked is the optional field of a ticket's record.
const tagTicketRevoked fieldTag = 1

// ticketTable describes the table of tickets, which hold or wait for permits under a policy's
// concurrency limit. Permits count against the same limit as the policy's slots.
var ticketTable = tableSpec[ticket]{
	name: "ticket", record: recordTicket, shards: edgeShards,
	table: func(s *state) **cow.Table[ticket] { return &s.concurrency.tickets },
	append: func(b []byte, key string, t *ticket) []byte {
		b = binary.AppendUvarint(append(b, key...), uint64(t.limitID))
		b = binary.AppendUvarint(appendString(b, t.key), uint64(t.permits))
		b = binary.AppendUvarint(b, t.order)
		b = binary.AppendUvarint(b, t.token)
		b = appendCaller(appendString(binary.AppendUvarint(b, uint64(t.expiresAt)), t.holder), t.caller)
		return appendFlagField(b, tagTicketRevoked, t.revoked)
	},
	read: func(_ *loader, r *reader) ([]byte, *ticket) {
		return r.fixed(len(TicketID{})), &ticket{
			limitID: r.id(), key: r.string(MaxKeyLen), permits: r.permits(), order: r.uvarint(), token: r.uvarint(),
			expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + MaxReservationTTL))), holder: r.string(MaxEdgeIDLen),
			caller: r.caller(), revoked: r.hasField(tagTicketRevoked),
		}
	},
	validate:    func(m *Machine, key string, t *ticket) error { return m.concurrency.checkTicket(key, t) },
	owner:       func(t *ticket) uint32 { return t.limitID },
	tally:       func(c *counters, _ *ticket) { c.states++ },
	size:        (*ticket).size,
	attribution: func(t *ticket) attribution { return attributeToCaller(t.caller) },
	onClockStep: func(t *ticket, before, now clock.Millis) { t.expiresAt += now - before },
	hooks: hooks{
		rebuild: func(m *Machine) {
			m.concurrency.rebuildQueues()
			m.concurrency.ticketExpiries.rebuild(m.concurrency.ticketDeadlines)
		},
		shift: func(m *Machine, step clock.Millis) { m.concurrency.ticketExpiries.shift(step) },
		check: func(m *Machine) error { return m.concurrency.checkQueues() },
	},
}

func (e *concurrencyEngine) checkTicket(_ string, t *ticket) error {
	switch p := e.m.owner(t.limitID); {
	case !p.hasConcurrencyLimit(t.limitID):
		return fmt.Errorf("ticket %x: id %d is not that of a concurrency limit", t.order, t.limitID)
	case t.order>>positionBits == 0 || t.order>>positionBits > e.m.index:
		return fmt.Errorf("ticket %x was made by an entry to come, after %d", t.order, e.m.index)
	case t.token > e.m.token:
		return fmt.Errorf("ticket %x has the token %d, the newest is %d", t.order, t.token, e.m.token)
	case t.revoked && t.token == 0:
		return fmt.Errorf("ticket %x is revoked although it holds no permits", t.order)
	case t.expiresAt > e.m.now+MaxReservationTTL:
		return fmt.Errorf("ticket %x until %d lasts too long at %d", t.order, t.expiresAt, e.m.now)
	}
	return nil
}

// nextToken returns a new fencing token for permits, which is larger than all earlier ones. A token
// is at least the cluster clock in microseconds, so that tokens keep growing even if the cluster is
// bootstrapped again from nothing. The clock ticks once per millisecond, so tokens run ahead of it
// only if more than 1000 are issued per tick.
func (e *concurrencyEngine) nextToken() uint64 {
	e.m.token = max(e.m.token+1, uint64(e.m.now)*1000)
	return e.m.token
}

// recoveryTokenGap is how much a recovery adds to the fencing token counter, so that new tokens are
// above those that the lost cluster issued after the recovered state. It is assumed to exceed the
// number of those tokens. Tokens follow the cluster clock in microseconds, so the gap also covers a
// clock that was wrong by up to about twelve days.
const recoveryTokenGap = 1 << 40

// maxToken is the largest fencing token counter that a snapshot may contain. Tokens that follow the
// clock are much smaller: they stay below 2^53, and so exact as IEEE doubles, until the year 2255.
const maxToken = 1 << 60

// removeTicket deletes a ticket, and a retired limit that has no other records. Unless the
// concurrency limit is retired, the caller must then call serveNext, so that waiting tickets get
// the freed permits.
func (e *concurrencyEngine) removeTicket(id TicketID, t *ticket) {
	p := e.m.editPolicy([]byte(e.m.names[t.limitID]))
	e.queues.remove(id, t)
	e.ticketExpiries.remove(id)
	cow.Delete(e.tickets, id[:])
	p.concurrency.tickets--
	if p.concurrency.retired && p.concurrency.unused() {
		e.dropLimit(p)
	}
}

// checkAcquire returns an error if the policy might never be able to grant c: it asks for more
// permits than the policy's minimum limit or the key's limit, or has a key although the policy has
// no limit per key. It may run concurrently with itself.
func (e *concurrencyEngine) checkAcquire(p *policyState, c *Acquire) error {
	switch most := e.configOf(p, c.Key, nil, e.m.now).MinLimit; {
	case c.N <= int64(most):
		return p.checkConcurrencyKey(c.Key)
	case most != p.Concurrency.MinLimit:
		return fieldError("n", c.N, "at most %d, the limit of the key", most)
	}
	return fieldError("n", c.N, "at most %d, the lowest limit of the policy", p.Concurrency.MinLimit)
}

// checkConcurrencyKey returns an error if key is not empty and the policy has a single concurrency
// limit for all keys, or if the limit of the key is unknown.
func (p *policyState) checkConcurrencyKey(key string) error {
	if key != "" && !p.Concurrency.PerKey {
		return fieldError("key", abbreviate(key), "none: the policy has one limit for all keys, unless it says perKey: true")
	}
	if p.Strategy != "" { // The patterns apply to the strategy.
		return nil
	}
	return p.checkShortenedKey([]byte(key))
}

// acquire executes an Acquire command. It has no effect on a revoked ticket. A command with a token only renews permits;
// see renewPermits. Otherwise acquire renews the ticket if it exists, or creates it at the end of the
// queue. It then serves the queue, so a new ticket gets its permits at once if they are free and no
// other ticket waits. No ticket is created if the command is refused with an error, if the key
// is blocked, if the ticket has a tombstone, or if the client would have to wait and Wait is false.
func (e *concurrencyEngine) acquire(c Acquire) Result {
	t := cow.Edit(e.tickets, c.Ticket[:])
	if t != nil && t.expiresAt <= e.m.now {
		e.endTicket(c.Ticket)
		t = nil
	}
	if t != nil && t.revoked {
		return Result{ResultDetails: ResultDetails{Permit: &Permit{Revoked: true}}}
	}
	if c.Token != 0 {
		return e.renewPermits(&c, t)
	}
	p, err := e.m.localPolicy([]byte(c.Policy), policy.Acquire)
	if err == nil {
		err = e.checkAcquire(p, &c)
	}
	switch {
	case err != nil:
		if t != nil && t.token == 0 {
			// The client gets an error, typically because the policy has changed, so its waiting
			// ticket must not stay in the queue.
			e.endTicket(c.Ticket)
		}
		return Result{Err: err}
	case t != nil && !t.isFor(p, &c):
		return Result{Err: fmt.Errorf("ticket: %w", ErrOtherRequest)}
	case (t == nil || t.token == 0) && e.isBlocked(p, c.Key, nil, e.m.now):
		e.endTicket(c.Ticket)
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{Permit: &Permit{Blocked: true}}}
	case t == nil && cow.Get(e.tombstones, c.Ticket[:]) != nil:
		return Result{ResultDetails: ResultDetails{Permit: &Permit{}}}
	case t == nil && !c.Wait && !e.permitsAvailable(p, c.Key, c.N):
		e.recordRefusal(p, c.Key, c.N)
		return Result{ResultDetails: ResultDetails{Permit: e.describePermit(&c, p.concurrency.id)}}
	case t == nil:
		if err := e.m.bounds.checkRoomInReserve(recordTicket, ticketBytes+len(c.Key)+len(c.Holder)); err != nil {
			return Result{Err: err}
		}
		t = cow.Put(e.tickets, c.Ticket[:], &ticket{
			limitID: p.concurrency.id, key: c.Key, permits: c.N, order: e.orderOfNewTicket(), holder: c.Holder,
			caller: e.m.bounds.currentCaller(),
		})
		p.concurrency.tickets++
		e.queues.add(c.Ticket, t)
	}
	e.extendTicket(c.Ticket, t, e.m.now+c.TTL)
	e.serveQueue(p, c.Key)
	return Result{ResultDetails: ResultDetails{Permit: e.describePermit(&c, p.concurrency.id)}}
}

// orderOfNewTicket returns ticket.order for a ticket that the current command creates.
func (e *concurrencyEngine) orderOfNewTicket() uint64 {
	return e.m.index<<positionBits | uint64(e.m.position)
}

// isFor reports whether c, a command under the policy p, asks for the same permits as the command that created t.
func (t *ticket) isFor(p *policyState, c *Acquire) bool {
	return t.limitID == p.concurrency.id && t.key == c.Key && t.permits == c.N
}

// extendTicket makes a ticket last at least until the given time on the cluster clock.
func (e *concurrencyEngine) extendTicket(id TicketID, t *ticket, until clock.Millis) {
	t.expiresAt = max(t.expiresAt, until)
	e.ticketExpiries.set(id, t.expiresAt)
}

// releaseTicket executes a ReleaseTicket command. It removes the ticket if it exists. In any case
// it leaves a tombstone, so that a delayed Acquire cannot create the ticket afterwards.
func (e *concurrencyEngine) releaseTicket(c ReleaseTicket) Result {
	e.addTombstone(c.Ticket)
	e.endTicket(c.Ticket)
	return Result{}
}

// endTicket removes a ticket, if it exists, and then serves the waiting tickets of the same key.
func (e *concurrencyEngine) endTicket(id TicketID) {
	if t := cow.Get(e.tickets, id[:]); t != nil {
		limitID, key := t.limitID, t.key
		e.removeTicket(id, t)
		e.serveNext(limitID, key)
	}
}
