package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
)

// concurrencyEngine enforces concurrency limits. Three protocols draw on the one limit of a policy,
// which its guard holds (concurrency_guard.go):
//
//   - A slot is the right to have one request in flight (concurrency_slot*.go).
//   - A ticket waits in a queue for the permits of a semaphore, and then holds them under a fencing
//     token (concurrency_ticket*.go).
//   - A share is a part of the limit that an edge manages by itself (concurrency_share*.go). Package
//     concurrency/share has the rules.
type concurrencyEngine struct {
	m *Machine // nil in a View

	slots        *cow.Table[heldSlot]    // by fencing token
	tickets      *cow.Table[ticket]      // by TicketID
	tombstones   *cow.Table[tombstone]   // by TicketID
	sharedLimits *cow.Table[sharedLimit] // by the id of the guard and key

	// Derived from the tables.
	slotExpiries   slotExpiryQueue                            // the slots, in the order in which they expire
	queues         ticketQueues                               // the tickets, in the order in which they are served
	tombstoneOrder []TicketID                                 // the tombstones, oldest first
	shareExpiries  deadline.Heap[clock.Millis, sharedLimitID] // the ceilings, in the order in which their shares may expire

	// Scratch memory.
	key       []byte // a key of slots or ceilings
	shareEnv  share.Env
	estimates []int64
}

func newConcurrencyEngine(m *Machine) concurrencyEngine {
	return concurrencyEngine{m: m, queues: ticketQueues{byGuard: make(map[uint32]*guardQueues)}}
}

// preparePolicy returns an error if the concurrency limit of a policy is not valid.
func (*concurrencyEngine) preparePolicy(p *policyState) error {
	if p.Kind != policy.Guarded {
		return nil
	}
	return p.Guard.Validate()
}

// expireRecords ends the slots, tickets, shares and tombstones whose time has passed. The order of
// the calls is part of the log format, because each of them may grant what it frees.
func (e *concurrencyEngine) expireRecords() {
	e.expireSlots()
	e.expireTickets()
	e.expireShares()
	e.expireTombstones()
}
