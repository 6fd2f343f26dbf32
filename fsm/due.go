package fsm

import "github.com/tkcoord/tkcoord/clock"

// Only a log entry advances the machine's clock, so nothing expires while no entry is applied. The
// methods in this file tell a leader without commands when an entry would have an effect.
// Their results are lower bounds, which may differ between replicas: an entry with that stamp may
// find nothing to do, and then moves the bound forward.

// NextExpiry returns the earliest time on the cluster clock at which a slot, a ticket, a
// concurrency share, a reservation or a lease of pending units may expire, which frees capacity that
// a client may be waiting for. It returns clock.MaxInstant if there are none.
func (m *Machine) NextExpiry() clock.Millis {
	return min(m.concurrency.nextExpiry(), m.rates.nextLeaseExpiry(), m.reservations.nextExpiry())
}

// NextSweep returns the earliest time on the cluster clock at which a Sweep may remove a record
// that nobody waits for, such as the budget of an ended window, or write off credits. It returns
// clock.MaxInstant if there are none.
// It ignores tombstones, escrows and deleted policies. The cost grows with the number of
// shards, not with the number of records.
func (m *Machine) NextSweep() clock.Millis {
	next := m.idempotency.nextExpiry()
	for _, t := range m.tables {
		next = min(next, t.nextSweep(&m.state))
	}
	return next
}

// HasBacklog reports whether the last entry has left work to later entries, because it had reached its bound.
// Each further entry continues that work, even if it has no commands.
func (m *Machine) HasBacklog() bool {
	hasOverdueRecords := min(m.NextExpiry(), m.idempotency.nextExpiry()) <= min(m.now, clock.MaxInstant-1)
	isScanning := m.mayBeReopening || m.review.urgentShards > 0
	return hasOverdueRecords || isScanning || m.hasDeferredEdits
}
