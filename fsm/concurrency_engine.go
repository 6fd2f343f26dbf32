package fsm

import (
	"bytes"
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// concurrencyEngine enforces concurrency limits. Each policy of kind policy.Concurrency has one limit,
// which is stored in its guard (concurrency_guard.go) and applies to each key separately if the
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
	// sharedLimits holds the limits of which edges have shares, by guard id and key.
	sharedLimits *cow.Table[sharedLimit]

	// The following fields are derived from the tables, and are not in snapshots.
	// slotExpiries orders the slots by expiry time.
	slotExpiries expiryQueue[uint64]
	// keySlots counts the slots that were taken under perKey, by guard id.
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
	return p.Guard.Validate()
}

// beginEntry prepares the engine for a new log entry.
func (e *concurrencyEngine) beginEntry() { e.waitersLeft = e.m.workPerEntry() }

// nextExpiry returns a time before which no slot, ticket or share expires.
func (e *concurrencyEngine) nextExpiry() clock.Millis {
	return min(e.slotExpiries.next(), e.ticketExpiries.next(), e.shareExpiries.next())
}
