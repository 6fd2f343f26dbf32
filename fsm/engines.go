package fsm

import (
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// To add an engine, give its commands and its records numbers here, its table a
// field in kept, and add it to engines. All else is in its own files.

// Kind identifies a command in the log. Numbers are never reused.
type Kind uint8

const (
	KindGenesis  Kind = 1
	KindStep     Kind = 2
	KindExchange Kind = 3
	KindPolicies Kind = 4
	KindDigest   Kind = 5
	KindAlarm    Kind = 6

	KindCheck     Kind = 7
	KindReserve   Kind = 8
	KindDebit     Kind = 9
	KindAdmit     Kind = 10
	KindRelease   Kind = 11
	KindHeartbeat Kind = 12
	KindOnce      Kind = 13
	KindRaise     Kind = 14
	KindRecover   Kind = 15
	KindAudited   Kind = 16
	KindAcquire   Kind = 17
	KindGiveUp    Kind = 18
	KindUses      Kind = 19

	KindRegionExchange Kind = 20
	KindChangeRegion   Kind = 21
	KindLink           Kind = 22
	KindUnlink         Kind = 23
	KindMirror         Kind = 30
	KindGiveBack       Kind = 31

	KindStack   Kind = 24
	KindConsume Kind = 40

	KindTrial Kind = 255 // see Trial
)

// Kinds of records in a snapshot, in their order there. Numbers are never reused.
const (
	recordEnd     = 0
	recordHead    = 1 // everything that is not in a table
	recordPolicy  = 2
	recordEdge    = 3
	recordBudget  = 4
	recordCell    = 5
	recordMeter   = 6
	recordSlot    = 7
	recordAnswer  = 8
	recordAudit   = 9
	recordPool    = 10
	recordAccount = 11
	recordTicket  = 12
	recordCeiling = 13
	recordEscrow  = 14

	recordTombstone = 15
)

// kept is what the engines keep.
type kept struct {
	budgets  *cow.Table[budget] // by policy id and key
	cells    *cow.Table[cell]   // by id of the policy's states and key
	meters   *cow.Table[meter]  // likewise
	slots    slots              // by fence
	answers  answers            // by OnceID
	audits   audits
	pools    *cow.Table[poolMeter]    // by poolID and key
	accounts *cow.Table[account]      // by id of the policy's states and tenant
	tickets  *cow.Table[ticket]       // by TicketID
	ceilings ceilings                 // by id of the guard and key
	escrows  *cow.Table[regionEscrow] // see escrowKey

	tombstones *cow.Table[tombstone] // by TicketID
}

// derived is what engines compute from their records. It is in no snapshot.
type derived struct {
	pooled     map[string]*pool       // those that have a meter, by poolID
	pots       map[uint32]pot         // those that have an account, by id of the policy's states
	queues     queues                 // of the tickets
	escrowSums map[string]*escrowSums // by name of the policy

	tombstoneOrder []TicketID // of all tombstones, the oldest first
}

func newDerived() derived {
	return derived{
		pooled:     make(map[string]*pool),
		pots:       make(map[uint32]pot),
		queues:     queues{gates: make(map[uint32]*gate)},
		escrowSums: make(map[string]*escrowSums),
	}
}

// engines, in the order of their records in a snapshot.
var engines = [...]engine{
	&ledgerEngine, &cellEngine, &meterEngine, &slotEngine, &answerEngine, &auditEngine, &poolEngine, &fairEngine,
	&ticketEngine, &ceilingEngine, &escrowEngine, &tombstoneEngine,
}

// tables are all tables of the machine. Policies and sessions are its own: engines
// stand on them.
var tables = append([]engine{&policyTable, &sessionTable}, engines[:]...)

// source returns where the ledgers of a policy get their credits.
func (p *policyState) source() *source {
	switch {
	case p.inherited:
		return &escrowSource
	case p.Kind == policy.Meter:
		return &meterSource
	case p.Kind == policy.Fair:
		return &tenantSource
	}
	return &limitSource
}

// replyForms are the forms in which answers are remembered, by number. Numbers are
// never reused.
var replyForms = [...]replyForm{1: decisionsReply, 2: reservedReply, 3: admissionReply, 5: crossingReply, 6: consumedReply}

// work is memory that engines use again for each command.
type work struct {
	share    fair.Ask // of a tenant; on the stack it would be allocated for each check
	asks     [cow.PrefetchBatch]askAt
	keys     [cow.PrefetchBatch]keyAt
	offer    offer  // for the ask in hand, in a region
	unwanted Answer // that is not handed out
	parts    []partAt
	ahead    reader // see readAhead
	cold     strategy.State
	slab     []strategy.Decision // not handed out yet
	answers  []Answer            // likewise
	firsts   []First             // likewise
	reply    []byte
	result   Result // that is not handed out
	answer   reader // of what was remembered

	turn      share.Turn
	estimates []int64

	reserving   []string // see Machine.reserving
	reservingAt uint64   // the version of the policies that it is of
}
