package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/policy"
)

// This file lists the engines with their tables and commands, and has the functions that pass
// policy changes on to the engines. The package comment explains how to add an
// engine.

// engines are the parts of the state machine. Each engine owns its tables, the state that it derives
// from them, and its scratch memory. Only the files with an engine's prefix use its fields, which
// TestEngineBoundaries checks; other code calls its methods.
//
// The engines of a View have frozen tables and no machine, derived state or scratch memory.
type engines struct {
	sessions     sessionEngine
	keys         keyEngine
	ledgers      ledgerEngine
	periods      periodEngine
	rates        rateEngine
	fair         fairEngine
	sketches     sketchEngine
	penalties    penaltyEngine
	concurrency  concurrencyEngine
	reservations reservationEngine
	idempotency  idempotencyEngine
	sequences    sequenceEngine
	audit        auditEngine
	history      historyEngine
	regions      regionEngine
	delegations  delegationEngine
	homes        homeEngine
	bounds       boundEngine
}

// newEngines returns the engines of m. Their tables are nil until anyTable.open creates them.
func newEngines(m *Machine) engines {
	return engines{
		sessions:     newSessionEngine(m),
		keys:         newKeyEngine(m),
		ledgers:      newLedgerEngine(m),
		periods:      newPeriodEngine(m),
		rates:        newRateEngine(m),
		fair:         newFairEngine(m),
		sketches:     newSketchEngine(m),
		penalties:    newPenaltyEngine(m),
		concurrency:  newConcurrencyEngine(m),
		reservations: newReservationEngine(m),
		idempotency:  newIdempotencyEngine(m),
		sequences:    newSequenceEngine(m),
		audit:        newAuditEngine(m),
		history:      newHistoryEngine(m),
		regions:      newRegionEngine(m),
		delegations:  newDelegationEngine(m),
		homes:        newHomeEngine(m),
		bounds:       newBoundEngine(m),
	}
}

// tables lists all tables, in the order of their records in a snapshot.
var tables = [...]anyTable{
	&policyTable, &sessionTable, &budgetTable, &rateTable, &slotTable, &responseTable, &auditTable,
	&accountTable, &ticketTable, &sharedLimitTable, &escrowTable, &tombstoneTable, &sequenceTable,
	&sketchTable, &keyRecordTable, &penaltyTable, &pendingTable, &reservationTable,
	&historyTable, &recoveredRateTable, &assumedRateTable,
	&delegationTable, &heldKeyTable, &referenceTable, &pauseTable, &periodTable,
}

// commandList lists all commands.
var commandList = slices.Concat(
	machineCommands,
	[]commandSpec{chargeCommand}, // the engine depends on the named policy
	[]commandSpec{exchangeCommand, fleetLeaseCommand},
	[]commandSpec{admitCommand, releaseCommand, heartbeatCommand, acquireCommand, releaseTicketCommand, renewTicketsCommand, revokeCommand},
	[]commandSpec{idempotentCommand},
	[]commandSpec{sequencedCommand, endSequenceCommand},
	[]commandSpec{undoCommand},
	[]commandSpec{auditedCommand},
	[]commandSpec{setKeysCommand, adjustKeyCommand, pauseKeyCommand, releaseAssumedCommand},
	[]commandSpec{settleCommand, cancelReservationCommand, renewPermitsCommand},
	regionCommands,
	[]commandSpec{returnKeysCommand},
	[]commandSpec{onBehalfCommand, setBoundsCommand},
)

// prepareEngines lets each engine derive what it needs from a policy. It returns the first reason
// why an engine cannot enforce the policy.
func (m *Machine) prepareEngines(p *policyState) error {
	return cmp.Or(
		m.ledgers.preparePolicy(p),
		m.rates.preparePolicy(p),
		m.concurrency.preparePolicy(p),
		m.fair.preparePolicy(p),
	)
}

// applyPolicyToEngines lets each engine update its state after a policy was added, changed or
// deleted. p is the policy after the change, and before is the policy before it. For a new policy,
// before has only the name.
func (m *Machine) applyPolicyToEngines(p *policyState, before *policy.Policy) {
	m.updateKeyStates(p, before)
	m.updateKeyRecords(p)
	m.outdateDelegations(p, before)
	m.beginCountingAtOwner(p, before)
	if p.deleted || revokesWindows(before, &p.Policy) {
		m.sketches.drop(p.id)
		m.ledgers.revokeWindows(p)
	}
	if changesPlanSource(before, &p.Policy) {
		p.sharedSketchedUntil = m.sketches.expiryOf(p.sketchID())
	}
	m.concurrency.applyPolicy(p)
	m.fair.applyPolicy(p)
}

// sourceOf returns the engine from which the ledgers of a policy get their credits.
func (m *Machine) sourceOf(p *policyState) source {
	switch {
	case p.inherited:
		return &m.regions
	case p.rate != nil:
		return &m.rates
	case p.Kind == policy.FairShare:
		return &m.fair
	}
	return &m.ledgers
}
