package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// concurrencyEngine enforces concurrency limits. Each policy of kind policy.Concurrency has one limit,
// which is stored in a concurrencyLimit and applies to each key separately if the
// policy sets perKey. Clients use the limit through three protocols, which all count against it:
//
//   - A slot is the right to have one request in flight (concurrency_slot*.go).
//   - A ticket waits in a queue for the permits of a semaphore, and then holds them under a fencing
//     token (concurrency_ticket*.go). A reservation takes tickets without waiting (concurrency_reserved.go).
//   - A share is a part of the limit that an edge or a region manages by itself
//     (concurrency_share*.go). Package concurrency/share has the rules.
type concurrencyEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	// slots holds the slots of all policies, by fencing token.
	slots *cow.Table[heldSlot]
	// tickets holds the tickets of all policies, waiting or served, by TicketID.
	tickets *cow.Table[ticket]
	// tombstones holds the recently released tickets, by TicketID.
	tombstones *cow.Table[tombstone]
	// sharedLimits holds the limits of which edges have shares, by limitID and key.
	sharedLimits *cow.Table[sharedLimit]

	// The following fields are derived from the tables, and are not in snapshots.
	// slotExpiries orders the slots by expiry time.
	slotExpiries expiryQueue[uint64]
	// keySlots counts the slots that were taken under perKey, by limitID.
	keySlots map[uint32]keySlots
	// queues orders the waiting tickets of each key.
	queues ticketQueues
	// ticketExpiries orders the tickets by expiry time.
	ticketExpiries expiryQueue[TicketID]
	// tombstoneOrder orders the tombstones of each caller by age.
	tombstoneOrder tombstoneQueues
	// shareExpiries orders the shared limits by sharedLimit.expiryCheckAt.
	shareExpiries expiryQueue[sharedLimitID]

	// waitersLeft is how many more waiting tickets the current entry may serve or drop; see serveQueue.
	waitersLeft int

	// The following fields are scratch memory, which is reused to avoid allocations.
	// key is a buffer for building keys of the slots and sharedLimits tables.
	key []byte
	// shareEnv is the argument that updateSharedLimit passes to the methods of share.Pool.
	shareEnv share.Env
	// estimates is the buffer in which applyMemberChange collects the edges' estimates of a limit.
	estimates []int64
}

func newConcurrencyEngine(m *Machine) concurrencyEngine {
	return concurrencyEngine{
		m: m, keySlots: make(map[uint32]keySlots), queues: newTicketQueues(),
		slotExpiries:   newExpiryQueue(cmp.Compare[uint64]),
		ticketExpiries: newExpiryQueue(func(a, b TicketID) int { return bytes.Compare(a[:], b[:]) }),
		shareExpiries:  newExpiryQueue(sharedLimitID.compare),
		tombstoneOrder: newTombstoneQueues(),
	}
}

// preparePolicy returns an error if the concurrency limit of a policy is not valid.
func (*concurrencyEngine) preparePolicy(p *policyState) error {
	if p.Kind != policy.Concurrency {
		return nil
	}
	return p.Concurrency.Validate()
}

// beginEntry prepares the engine for a new log entry.
func (e *concurrencyEngine) beginEntry() { e.waitersLeft = e.m.workPerEntry() }

// nextExpiry returns a time before which no slot, ticket or share expires.
func (e *concurrencyEngine) nextExpiry() clock.Millis {
	return min(e.slotExpiries.next(), e.ticketExpiries.next(), e.shareExpiries.next())
}

// A concurrencyLimit holds the state of the concurrency limit of a policy, and the number of
// records that use the limit.
//
// Invariant: inflight, tickets and sharedLimits equal the numbers of slot, ticket and sharedLimit
// records that have this id. No further capacity is granted while slots, permits and shares
// together are at or above the limit, which applies to each key if the policy sets perKey. Their
// sum can exceed the limit, for example after the limit has been lowered.
type concurrencyLimit struct {
	// id identifies the concurrency limit in its slots, tickets and shared limits.
	id uint32
	// inflight is the number of slots that are held. It excludes permits, and requests under
	// shares.
	inflight int64
	// tickets is the number of tickets that hold permits or wait for them.
	tickets int64
	// sharedLimits is the number of keys for which edges have shares.
	sharedLimits int64
	// reclaimed is the cumulative number of shares that expired because no report renewed them.
	reclaimed int64
	// limiter computes a limit, which may adapt to the latency of requests. That limit is in force
	// unless concurrencyEngine.limitInForce overrides it, for example with the edges' estimates, a
	// key's own limit or a region's share.
	limiter concurrency.Limiter
	// retired is true if the policy was deleted or changed to another kind while slots, permits or
	// shares were still held. They count against the limit again if the policy is recreated before
	// they expire. A retired limit has no limiter.
	retired bool
}

func (l *concurrencyLimit) clone() *concurrencyLimit {
	c := *l
	c.limiter = l.limiter.Clone()
	return &c
}

// applyPolicy updates the concurrency limit after its policy was added, changed or deleted. If the
// policy still limits concurrency, slots stay held and the adaptive limit is clamped to the new
// bounds. Otherwise the concurrency limit is retired.
func (e *concurrencyEngine) applyPolicy(p *policyState) {
	switch {
	case p.deleted || p.Kind != policy.Concurrency:
		e.retireLimit(p)
	case p.concurrency == nil:
		p.concurrency = &concurrencyLimit{id: e.m.newID(p.Name), limiter: concurrency.New(p.Concurrency)}
	case p.concurrency.retired:
		p.concurrency.retired, p.concurrency.limiter = false, concurrency.New(p.Concurrency)
		e.wakeWaiters(p)
	default:
		p.concurrency.limiter.Reconfigure(p.Concurrency)
		e.wakeWaiters(p)
	}
}

// retireLimit ends the concurrency limit of a policy. Waiting tickets are no longer served, and
// neither they nor slots, permits and shares can be renewed. The concurrencyLimit is removed as
// soon as all of them have been released or have expired, which may be at once.
func (e *concurrencyEngine) retireLimit(p *policyState) {
	switch {
	case p.concurrency == nil:
	case p.concurrency.unused():
		e.dropLimit(p)
	default:
		p.concurrency.retired, p.concurrency.limiter = true, concurrency.Limiter{}
		e.wakeWaiters(p)
	}
}

// records returns the number of slots, tickets and shared limits that belong to the concurrency limit.
func (l *concurrencyLimit) records() int64 { return l.inflight + l.tickets + l.sharedLimits }

func (l *concurrencyLimit) unused() bool { return l.records() == 0 }

func (e *concurrencyEngine) dropLimit(p *policyState) {
	delete(e.m.names, p.concurrency.id)
	p.concurrency = nil
}

// resetLimit zeroes the record counts of a policy's concurrency limit after a recovery, which has
// dropped all slots, tickets and shares. It removes a retired limit.
func (e *concurrencyEngine) resetLimit(p *policyState) {
	if p.concurrency == nil {
		return
	}
	p.concurrency.inflight, p.concurrency.tickets, p.concurrency.sharedLimits = 0, 0, 0
	if p.concurrency.retired {
		e.dropLimit(p)
	}
}

// releaseSlot removes a slot. Unless the concurrency limit is retired, it reports to the limiter
// how long the slot was held and whether its request failed (dropped), and offers the freed
// capacity to waiting tickets and to edges.
func (e *concurrencyEngine) releaseSlot(fence uint64, s *heldSlot, dropped bool) {
	p := e.m.editPolicy([]byte(e.m.names[s.limitID]))
	l := p.concurrency
	l.inflight--
	if !l.retired {
		l.limiter.Observe(e.m.now, e.m.now-s.start, s.inflightAtStart, dropped)
	} else if l.unused() {
		e.dropLimit(p)
	}
	key := s.key
	e.countKeySlot(s, -1)
	cow.Delete(e.slots, e.slotKey(fence))
	e.slotExpiries.remove(fence)
	if l.tickets+l.sharedLimits > 0 {
		e.serveNext(l.id, key)
	}
}

// limitOf returns the concurrency limit that a slot belongs to, for writing.
func (e *concurrencyEngine) limitOf(s *heldSlot) *concurrencyLimit {
	return e.m.editPolicy([]byte(e.m.names[s.limitID])).concurrency
}

func appendConcurrencyLimit(b []byte, l *concurrencyLimit) []byte {
	b = appendBool(b, l != nil)
	if l == nil {
		return b
	}
	b = binary.AppendUvarint(b, uint64(l.id))
	b = appendNumbers(b, l.inflight, l.tickets, l.sharedLimits, l.reclaimed)
	b = appendBool(b, l.retired)
	if l.retired {
		return b
	}
	return l.limiter.Append(b)
}

func (r *reader) concurrencyLimit(c concurrency.Config) *concurrencyLimit {
	if !r.bool() {
		return nil
	}
	l := &concurrencyLimit{
		id:           r.id(),
		inflight:     int64(r.count(math.MaxInt32)),
		tickets:      int64(r.count(math.MaxInt32)),
		sharedLimits: int64(r.id()),
		reclaimed:    int64(r.int()),
		retired:      r.bool(),
	}
	if r.err != nil {
		return nil
	}
	if l.retired {
		return l
	}
	var err error
	l.limiter, r.buf, err = concurrency.Decode(c, r.buf)
	if err != nil {
		r.fail(err.Error())
	}
	return l
}
