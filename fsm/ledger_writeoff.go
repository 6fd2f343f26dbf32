package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// The unreported credits of a holder count as assumed once its session and its lease have ended; see
// escrow.Ledger.WriteOff. A session does not know its leases, and may have very many. The sweep therefore finds
// them, in the budgets and in a region's escrows. Until it has, the credits count as leased. Pending units need
// none of this, because they are charged when their term expires.

// nextWriteOff returns when the sweep must call writeOff for a budget, or clock.MaxInstant.
func (e *ledgerEngine) nextWriteOff(b *budget) clock.Millis {
	if e.m.now >= b.Window().End {
		return clock.MaxInstant
	}
	return b.NextWriteOff(e.m.sessions.isCurrent)
}

// writeOff calls escrow.Ledger.WriteOff for a budget, and updates the sums of its policy.
func (e *ledgerEngine) writeOff(b *budget) {
	var p *policyState
	if !e.m.isOrphaned(b.policy) {
		p = e.m.editPolicy([]byte(e.m.names[b.policy]))
		p.applyMarks(b)
	}
	var removed []awaitedHolder
	used := b.Used()
	b.WriteOff(e.m.now, e.m.sessions.isCurrent, func(h escrow.HolderID, a escrow.Allotment) {
		removed = append(removed, awaitedHolder{id: h, Allotment: a})
	})
	e.countHolders(b, -len(removed))
	if p != nil && len(removed) > 0 { // An orphan is in no sums.
		e.sumsOf(p).used.add(b.Used() - used)
		e.assumeWrittenOff(p, b, removed)
	}
}

// noticeEndedSessions makes the sweep look at all budgets again if a session has ended. It must be called before the sweep
// visits another shard of budgets. The sweep looks at all escrows anyway.
func (e *ledgerEngine) noticeEndedSessions() {
	if e.m.sessions.takeEnded() && len(e.holders) > 0 {
		cow.ResetExpiry(e.budgets)
	}
}

// recordLease records in l that the request's holder was given a TTL at now. A region's lease has no known end,
// because any reply of its parent renews it.
func (a *locatedRequest) recordLease(l *escrow.Ledger, now, ttl clock.Millis) {
	if !a.isRegion {
		l.RecordLease(a.holder, now, ttl)
	}
}
