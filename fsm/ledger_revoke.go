package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// maxLeaseTTL returns the maximum lease TTL for new windows of the policy, in ms. The result fits
// in 32 bits.
func (p *policyState) maxLeaseTTL(s Settings) clock.Millis {
	if p.rate != nil {
		return s.pendingLeaseTTL()
	}
	return p.Cadence.MaxLeaseTTL(s.MaxLeaseTTL)
}

// ttl returns the TTL in ms for a lease on the budget that is granted or renewed at now, on the
// cluster clock. It is 0 if the window is revoked or ends within clock.Resolution, and while more
// credits are outstanding than the capacity allows, as after a lowered limit or a debt. Holders
// that receive a TTL of 0 return their unspent credits, and unreachable holders stop spending when
// their leases expire.
func (b *budget) ttl(now clock.Millis) clock.Millis {
	if b.Outstanding() > b.Capacity() {
		return 0
	}
	return b.Window().TTL(now, clock.Millis(b.maxLeaseTTL))
}

// A revocation revokes the windows that a policy had open at one instant. The leases of a revoked window are
// no longer renewed, and the window ends as soon as no holder can spend its credits, at the latest after one
// maximum lease TTL plus clock.Resolution. A window with Fleet leases is not revoked.
//
// The policy records the revocation, and each budget gets it when it is next read or written. A budget does
// not change in between, so the result is the same as if all had been visited at once.
type revocation struct {
	// before is higher than the versions of the revoked budgets, and not higher than those of later ones.
	before versionStamp
	// at is the time of the revocation, on the cluster clock.
	at clock.Millis
}

// maxRevocations bounds the revocations that a policy records. A budget whose revocation is no longer recorded
// gets the next one, so its window may end later than necessary.
const maxRevocations = 16

// revokeWindows revokes the current windows of a policy that is being changed or deleted, in constant time.
func (e *ledgerEngine) revokeWindows(p *policyState) {
	if p.Counters.keys == 0 {
		p.revocations = nil
		return
	}
	recent := p.revocations[max(0, len(p.revocations)+1-maxRevocations):]
	p.revocations = append(slices.Clip(recent), revocation{e.m.nextVersion(), e.m.now})
}

// pendingRevocation returns the time of a revocation that was not applied to b, a budget of the policy or nil.
// p is nil if b is an orphan.
func (p *policyState) pendingRevocation(b *budget) (at clock.Millis, isPending bool) {
	hasRevocations := p != nil && len(p.revocations) > 0
	if !hasRevocations || b == nil || b.isRevoked() {
		return 0, false
	}
	for _, r := range p.revocations {
		if b.version < r.before {
			// NB: The clients of Fleet leases were told the end of their window, so it must run to that end.
			return r.at, r.at < b.Window().End && !b.mayHaveFleetLeases()
		}
	}
	return 0, false
}

// isRevoked reports whether the window of b is revoked, so that no more leases are granted or renewed in it.
func (b *budget) isRevoked() bool { return b.maxLeaseTTL == 0 }

// isLeasing reports whether holders have unspent credits of b, in a window that is not revoked.
func (b *budget) isLeasing() bool { return b.Unspent() > 0 && !b.isRevoked() }

// applyRevocation revokes the window of b, a budget of the policy or nil, if a revocation is pending.
func (p *policyState) applyRevocation(b *budget) {
	at, isPending := p.pendingRevocation(b)
	if !isPending {
		return
	}
	if b.HasUnspent() { // Wait until all leases have expired.
		at += clock.Millis(b.maxLeaseTTL) + clock.Resolution
	}
	b.Shorten(at)
	b.maxLeaseTTL = 0
}

// applyMarks brings b, a budget of the policy or nil, up to date with the commands that have only marked the policy.
func (p *policyState) applyMarks(b *budget) {
	p.applyRevocation(b)
	p.applyRelease(b)
}

// withMarks is like applyMarks, but leaves b unchanged and returns a budget for reading.
func (p *policyState) withMarks(b *budget) *budget {
	if _, isPending := p.pendingRevocation(b); !isPending && !p.lacksRelease(b) {
		return b
	}
	marked := *b
	p.applyMarks(&marked)
	return &marked
}

// applyAllRevocations applies the pending revocations to all budgets. It must precede a clock step and a
// recovery, after which their times would be wrong.
func (e *ledgerEngine) applyAllRevocations() {
	revoked := make(map[uint32]*policyState)
	for _, p := range cow.All(e.m.policies) { // any order: the result is a map
		if p.revocations != nil && p.countOwner == "" {
			revoked[p.id] = &policyState{revocations: p.revocations}
		}
	}
	if len(revoked) > 0 {
		cow.EditAllLater(e.budgets, func(b *budget) { revoked[b.policy].applyRevocation(b) })
	}
	cow.EditIf(e.m.policies, func(p *policyState) bool { return p.revocations != nil }, func(p *policyState) { p.revocations = nil })
}

func appendRevocation(b []byte, r *revocation) []byte {
	return appendNumbers(appendNumbers(b, r.before), r.at)
}

func (r *reader) revocation() revocation { return revocation{r.versionStamp(), r.millis()} }

// mayHaveFleetLeases reports whether Fleet clients may hold credits of the budget's window. A ledger counts a
// Fleet lease as untracked credits. If the key had no ledger at the time, the sketch has counted the lease,
// and it is part of the ledger's debt.
func (b *budget) mayHaveFleetLeases() bool { return b.Untracked() > 0 || b.debtHasFleetLeases }

// stretch extends the window when the cluster clock steps from before to after, so that its leases
// keep their remaining lifetime. A revoked window no longer records the TTL of its leases, so it
// keeps its whole remaining duration.
func (b *budget) stretch(before, after clock.Millis) {
	maxTTL := clock.Millis(b.maxLeaseTTL)
	if maxTTL == 0 {
		maxTTL = escrow.MaxPeriod
	}
	b.ExtendWindow(clock.Stretch(b.Window().End, before, after, maxTTL))
}

// recoverFrom extends the recovery holds for revoked windows, and carries over the usage of windows
// that have not ended. old is the engine, and before is the cluster clock, in the state that is
// being recovered.
func (e *ledgerEngine) recoverFrom(old *ledgerEngine, before clock.Millis) {
	e.holdRevoked(old.budgets, before)
	e.keepBudgets(old.budgets)
}

// holdRevoked extends the recovery hold of each policy that had revoked windows, for as long as
// holders may still spend credits of those windows. A revoked window may belong to an earlier
// cadence, so policyState.maxSpendTime does not cover its leases.
func (e *ledgerEngine) holdRevoked(budgets *cow.Table[budget], before clock.Millis) {
	// left is the longest remaining lifetime of a revoked window, in ms, by policy ID.
	left := make(map[uint32]clock.Millis)
	for _, b := range cow.Sorted(budgets) {
		if b.isRevoked() {
			left[b.policy] = max(left[b.policy], b.Window().End-before)
		}
	}
	cow.EditAll(e.m.policies, func(p *policyState) {
		if remaining := left[p.id]; remaining > 0 {
			e.m.startHold(p, remaining)
		}
	})
}

// keepBudgets carries over the usage that the state before the recovery had recorded for windows
// that have not ended, with their Fleet leases, debt and adjustments. Leased credits count as assumed,
// because their holders can no longer report or return them. An ended window becomes an ended period of its key.
func (e *ledgerEngine) keepBudgets(before *cow.Table[budget]) {
	for key, b := range cow.Sorted(before) {
		if b.Window().End <= e.m.now {
			e.keepEnded(e.m.owner(b.policy), key, b)
			continue
		}
		p := e.m.editPolicy([]byte(e.m.names[b.policy]))
		if w, ok := p.recoveryWindow(e.m.now); ok {
			b = p.withMarks(b)
			limit := e.m.keys.limitOf(p, []byte(key[4:]), policy.Requested{}, e.m.now)
			kept := cow.Put(e.budgets, []byte(key), &budget{
				Ledger: b.CopySpent(recoveredWindow(w, b.Window().End), b.adjustments().Capacity(limit.credits(p))), policy: p.id,
				maxLeaseTTL: uint32(p.maxLeaseTTL(e.m.settings)), corrected: b.corrected,
				version: e.m.currentVersion(), debtHasFleetLeases: b.debtHasFleetLeases, hasKeyRecord: b.hasKeyRecord,
			})
			p.Counters.add(&kept.Ledger)
			if a, leased := b.assumption(), b.Unspent(); b.assumed() != nil || leased > 0 {
				kept.storeAssumption(nil) // The sums do not have it yet.
				e.setAssumption(p, kept, assumption{units: a.units, released: a.released, inLedger: a.inLedger}.add(leased, leased))
			}
		}
	}
}

// successorOf returns the ledger in which a recovery has kept the key's ledger id, or zero. old is the engine in the state that
// was recovered.
func (e *ledgerEngine) successorOf(old *ledgerEngine, key string, id ledgerID) ledgerID {
	tableKey := newTableKey(id.count, key)
	before, kept := cow.Get(old.budgets, tableKey), cow.Get(e.budgets, tableKey)
	if kept == nil || before == nil || before.id() != id {
		return ledgerID{}
	}
	return kept.id()
}
