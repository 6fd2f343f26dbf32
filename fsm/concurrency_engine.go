package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
)

// concurrencyEngine enforces concurrency limits. Each policy of kind policy.Concurrency has one limit,
// which is stored in its guard (concurrency_guard.go) and applies to each key separately if the
// policy sets perKey. Clients use the limit through three protocols, which all count against it:
//
//   - A slot is the right to have one request in flight (concurrency_slot*.go).
//   - A ticket waits in a queue for the permits of a semaphore, and then holds them under a fencing
//     token (concurrency_ticket*.go).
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
	// sharedLimits holds the limits of which edges have shares, by guard id and key.
	sharedLimits *cow.Table[sharedLimit]

	// The following fields are derived from the tables, and are not in snapshots.
	// slotExpiries orders the slots by expiry time.
	slotExpiries slotExpiryQueue
	// keySlots counts the slots that were taken under perKey, by guard id.
	keySlots map[uint32]keySlots
	// queues orders the waiting tickets of each key, and all tickets by expiry time.
	queues ticketQueues
	// tombstoneOrder orders the tombstones of each caller by age.
	tombstoneOrder tombstoneQueues
	// shareExpiries orders the shared limits by the earliest time at which one of their shares may
	// expire.
	shareExpiries deadline.Heap[clock.Millis, sharedLimitID]

	// The following fields are scratch memory, which is reused to avoid allocations.
	// key is a buffer for building keys of the slots and sharedLimits tables.
	key []byte
	// shareEnv is the argument that updateSharedLimit passes to the methods of share.Pool.
	shareEnv share.Env
	// estimates is the buffer in which applyMemberChange collects the edges' estimates of a limit.
	estimates []int64
}

func newConcurrencyEngine(m *Machine) concurrencyEngine {
	return concurrencyEngine{m: m, keySlots: make(map[uint32]keySlots), queues: ticketQueues{byGuard: make(map[uint32]*guardQueues)}}
}

// preparePolicy returns an error if the concurrency limit of a policy is not valid.
func (*concurrencyEngine) preparePolicy(p *policyState) error {
	if p.Kind != policy.Concurrency {
		return nil
	}
	return p.Guard.Validate()
}

// expireRecords removes the slots, tickets, shares and tombstones that have expired. The capacity
// that a slot, ticket or share frees may be granted to a waiter at once, so the order of the calls
// affects the replicated state and must not change within a log format.
func (e *concurrencyEngine) expireRecords() {
	e.expireSlots()
	e.expireTickets()
	e.expireShares()
	e.expireTombstones()
}

// nextExpiry returns a time before which expireRecords removes no slot, ticket or share. The queues
// keep entries for records that were released, so they are ignored while their table is empty.
func (e *concurrencyEngine) nextExpiry() clock.Millis {
	next := clock.MaxInstant
	if q := &e.slotExpiries; e.slots.Len() > 0 && q.next < len(q.list) {
		next = q.list[q.next].at
	}
	if e.tickets.Len() > 0 && e.queues.expiries.Len() > 0 {
		at, _ := e.queues.expiries.Peek()
		next = min(next, at)
	}
	if e.sharedLimits.Len() > 0 && e.shareExpiries.Len() > 0 {
		at, _ := e.shareExpiries.Peek()
		next = min(next, at)
	}
	return next
}
