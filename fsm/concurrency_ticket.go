package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A TicketID names a ticket. Its caller draws it at random, so that nobody else can give
// the ticket up.
type TicketID [16]byte

// Bounds of a ticket.
const (
	// MinTicketTTL and MaxTicketTTL bound for how long a ticket lasts after its last
	// Acquire. A recovery seals permits for the longest one.
	MinTicketTTL clock.Millis = 1000
	MaxTicketTTL clock.Millis = 30_000
	// maxTickets bounds the tickets of all policies. One takes about 250 bytes and its key.
	maxTickets = 100_000
)

// A ticket is the place of one caller in the queue for permits, and then those permits.
type ticket struct {
	guard   uint32 // id
	key     string
	permits int64 // permits
	// order is its order: it is served before tickets of the same key with a larger one. It is
	// made as a slot's fence is, from the entry that made the ticket.
	order     uint64
	token     uint64       // fencing token; 0 while it waits
	expiresAt clock.Millis // when it is dropped, unless it is renewed
	holder    string       // who has it, for people
}

// ticketTable keeps who waits for permits of a Guarded policy, and who has some. They draw
// on the ceiling of the policy together with its slots.
var ticketTable = tableSpec[ticket]{
	name: "ticket", record: recordTicket, shards: edgeShards,
	table: func(s *state) **cow.Table[ticket] { return &s.concurrency.tickets },
	append: func(b []byte, key string, t *ticket) []byte {
		b = binary.AppendUvarint(append(b, key...), uint64(t.guard))
		b = binary.AppendUvarint(appendString(b, t.key), uint64(t.permits))
		b = binary.AppendUvarint(b, t.order)
		b = binary.AppendUvarint(b, t.token)
		return appendString(binary.AppendUvarint(b, uint64(t.expiresAt)), t.holder)
	},
	read: func(_ *loader, r *reader) ([]byte, *ticket) {
		return r.fixed(len(TicketID{})), &ticket{
			guard: r.id(), key: r.string(MaxKeyLen), permits: r.permits(), order: r.uvarint(), token: r.uvarint(),
			expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + MaxTicketTTL))), holder: r.string(MaxEdgeIDLen),
		}
	},
	validate:    func(m *Machine, key string, t *ticket) error { return m.concurrency.checkTicket(key, t) },
	owner:       func(t *ticket) uint32 { return t.guard },
	tally:       func(c *counters, _ *ticket) { c.states++ },
	onClockStep: func(t *ticket, before, now clock.Millis) { t.expiresAt += now - before },
	hooks: hooks{
		rebuild: func(m *Machine) { m.concurrency.rebuildQueues() },
		check:   func(m *Machine) error { return m.concurrency.checkQueues() },
	},
}

func (e *concurrencyEngine) checkTicket(_ string, t *ticket) error {
	switch p := e.m.owner(t.guard); {
	case p == nil || p.guard == nil || p.guard.id != t.guard:
		return fmt.Errorf("ticket %x: id %d is not that of a guard", t.order, t.guard)
	case t.order>>positionBits == 0 || t.order>>positionBits > e.m.index:
		return fmt.Errorf("ticket %x was made by an entry to come, after %d", t.order, e.m.index)
	case t.token > e.m.token:
		return fmt.Errorf("ticket %x has the token %d, the newest is %d", t.order, t.token, e.m.token)
	case t.expiresAt <= e.m.now || t.expiresAt > e.m.now+MaxTicketTTL:
		return fmt.Errorf("ticket %x until %d is over or lasts too long at %d", t.order, t.expiresAt, e.m.now)
	}
	return nil
}

// nextToken returns a fencing token. Each is larger than all before. It is the cluster clock in
// microseconds, as far as that grows, so that tokens go on growing when somebody founds a
// cluster anew. The clock has ms, so there are a thousand for each.
func (e *concurrencyEngine) nextToken() uint64 {
	e.m.token = max(e.m.token+1, uint64(e.m.now)*1000)
	return e.m.token
}

// recoveryTokenGap is by how much a recovery raises the tokens: the lost cluster gave out fewer after
// the state that is left. It is also twelve days of the clock, in case that was wrong.
const recoveryTokenGap = 1 << 40

// maxToken bounds tokens. Each is a whole number in an IEEE double until the year 2255.
const maxToken = 1 << 60

// removeTicket forgets a ticket. Call serveNext after it, for those who wait.
func (e *concurrencyEngine) removeTicket(id TicketID, t *ticket) {
	p := e.m.policies.Edit([]byte(e.m.names[t.guard]))
	e.queues.remove(id, t)
	e.tickets.Delete(id[:])
	p.guard.tickets--
	if p.guard.retired && p.guard.unused() {
		e.dropGuard(p)
	}
}

// checkAgainst returns an error if a policy can never give so many permits of a key.
func (c *Acquire) checkAgainst(p *policyState) error {
	if c.N > int64(p.Guard.MinLimit) {
		return fieldError("n", c.N, "at most %d, the minLimit of the policy", p.Guard.MinLimit)
	}
	return p.checkConcurrencyKey(c.Key)
}

// checkConcurrencyKey returns an error if a policy has no concurrency limit for that key.
func (p *policyState) checkConcurrencyKey(key string) error {
	if key != "" && !p.Guard.PerKey {
		return fieldError("key", abbreviate(key), "none: the policy has one limit for all keys, unless it says perKey: true")
	}
	return nil
}

// acquire renews a ticket, or makes one that then waits for its turn.
func (e *concurrencyEngine) acquire(c Acquire) Result {
	t := e.tickets.Edit(c.Ticket[:])
	if c.Token != 0 {
		return e.renewPermits(&c, t)
	}
	p, err := e.m.localPolicy([]byte(c.Policy), policy.Acquire)
	if err == nil {
		err = c.checkAgainst(p)
	}
	switch {
	case err != nil:
		if t != nil && t.token == 0 { // the policy has changed
			e.endTicket(c.Ticket)
		}
		return Result{Err: err}
	case t != nil && (t.guard != p.guard.id || t.key != c.Key || t.permits != c.N):
		return Result{Err: fmt.Errorf("ticket: %w", ErrOtherRequest)}
	case t == nil && e.tombstones.Get(c.Ticket[:]) != nil:
		return Result{ResultDetails: ResultDetails{Permit: &Permit{}}}
	case t == nil && !c.Wait && !e.permitsAvailable(p, c.Key, c.N):
		e.recordRefusal(p, c.Key, c.N)
		return Result{ResultDetails: ResultDetails{Permit: e.describePermit(&c, p.guard.id)}}
	case t == nil && e.tickets.Len() >= maxTickets:
		return Result{Err: fmt.Errorf("ticket: %d callers hold permits or wait, the maximum: %w", maxTickets, ErrExhausted)}
	case t == nil:
		t = e.tickets.Put(c.Ticket[:], &ticket{
			guard: p.guard.id, key: c.Key, permits: c.N, order: e.m.index<<positionBits | uint64(e.m.position), holder: c.Holder,
		})
		p.guard.tickets++
		e.queues.add(c.Ticket, t)
		e.queues.scheduleExpiry(c.Ticket, t.order, e.m.now+c.TTL)
	}
	t.expiresAt = max(t.expiresAt, e.m.now+c.TTL)
	e.serveQueue(p, c.Key)
	return Result{ResultDetails: ResultDetails{Permit: e.describePermit(&c, p.guard.id)}}
}

// releaseTicket ends a ticket, and keeps a late Acquire from creating it, whether or not it exists.
func (e *concurrencyEngine) releaseTicket(c ReleaseTicket) Result {
	e.addTombstone(c.Ticket)
	e.endTicket(c.Ticket)
	return Result{}
}

// endTicket removes a ticket, if it exists, and serves the tickets that wait behind it.
func (e *concurrencyEngine) endTicket(id TicketID) {
	if t := e.tickets.Get(id[:]); t != nil {
		guard, key := t.guard, t.key
		e.removeTicket(id, t)
		e.serveNext(guard, key)
	}
}
