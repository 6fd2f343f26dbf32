package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// This file implements keyCounter for policies whose keys have ledgers of their own. It also has the
// operations on leases that the engine of fair shares needs for the same purpose, and the
// copies of a key's ledger for tools and for delegations.

// A ledgerID tells the ledgers of one key apart. The zero value is no ledger.
type ledgerID struct {
	count uint32       // policyState.id
	start clock.Millis // of the window
}

func (b *budget) id() ledgerID {
	return ledgerID{b.policy, max(0, b.Window().Start)}
}

// spent returns the credits that the key has spent in the budget's window. Fleet leases count as spent,
// because they never come back. Usage that a holder reported beyond its grant does not, because it took
// no credits.
func (b *budget) spent() escrow.Credits {
	return min(b.Used()+b.Untracked(), b.Outstanding()) + b.debt()
}

// stillCounted returns how many of n reserved credits the budget counts. That is all of them, unless the
// estimates of an unlimited key have saturated its debt. Their sum may then even have overflowed.
func (b *budget) stillCounted(n escrow.Credits) escrow.Credits {
	counted := b.adjustments().Counted(b.spent())
	if n < 0 {
		return counted
	}
	return min(n, counted)
}

// maxTaken is the number of outstanding credits above which the cluster counts its own charges as debt. The two
// are equivalent under a limit. For an unlimited key, which ignores its debt, the bound keeps half of the
// ledger free.
const maxTaken = escrow.MaxCredits / 2

// count adds a cost to the budget, whose capacity must be that of its supply, from. The part of the cost that
// the ledger has no room for becomes debt.
func (b *budget) count(sums *counters, from *supply, cost escrow.Credits) {
	taken := min(cost, b.Left(), max(0, maxTaken-b.Outstanding()))
	b.Take(taken)
	sums.outstanding.add(taken)
	sums.used.add(taken)
	if taken == cost {
		return
	}
	b.setCorrections(corrections{min(b.debt()+cost-taken, escrow.MaxCredits), b.adjustments()})
	if !from.unlimited {
		lost := min(cost-taken, b.Capacity())
		b.SetCapacity(b.Capacity() - lost)
		sums.capacity.sub(lost)
	}
}

// uncount removes up to n of the credits that count has added, and returns how many it removed. If the debt
// falls, the caller must update the capacity.
func (b *budget) uncount(sums *counters, n escrow.Credits) escrow.Credits {
	taken, _ := b.WithoutHolder()
	taken = min(n, taken)
	repaid := min(n-taken, b.debt())
	sums.remove(&b.Ledger)
	b.Untake(taken)
	sums.add(&b.Ledger)
	b.setCorrections(corrections{b.debt() - repaid, b.adjustments()})
	return taken + repaid
}

// rebase subtracts the same amount from the forgiven and the spent credits if they are about to saturate; see
// escrow.Adjustments.NeedsRebase. It keeps the reserved credits, which their settlements may give back, and the
// credits of holders and Fleet leases. The caller must update the capacity.
func (b *budget) rebase(sums *counters, from *supply, reserved escrow.Credits) {
	a, limit := b.adjustments(), from.limit
	if from.unlimited {
		limit = 0 // Its capacity is always saturated, and maxTaken keeps room in its ledger.
	}
	if !a.NeedsRebase(limit) {
		return
	}
	taken, _ := b.WithoutHolder()
	a.Forgiven -= b.uncount(sums, min(a.Forgiven, max(0, taken+b.debt()-reserved)))
	a.Rebases++
	b.setCorrections(corrections{b.debt(), a})
}

// usageOf implements keyCounter.
func (e *ledgerEngine) usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage {
	b := e.budgetOf(p, k.key)
	from := e.supplyOf(p, k, b, now)
	u := KeyUsage{Limit: from.limit, Used: from.prior, Assumed: from.prior, Remaining: from.remaining(b), ResetAt: from.End}
	if from.live {
		u.Used, u.Leased, u.Adjustments = b.adjustments().Counted(b.spent()), b.Unspent(), b.shownAdjustments()
		u.Assumed, u.Released, u.draws = b.assumedUnits(), b.assumption().released, b.draws()
	}
	return u
}

// keysInUse implements keyCounter.
func (e *ledgerEngine) keysInUse(p *policyState) iter.Seq[string] { return keysWithID(e.budgets, p.id) }

// describe implements keyCounter.
func (*ledgerEngine) describe(p *policyState, _ *resolvedKey, _ clock.Millis, s *KeyStatus) {
	s.HasOverdraft = p.Overdraft
}

// holdersOf implements keyCounter. It lists those that have used or leased credits in the window that contains now.
func (e *ledgerEngine) holdersOf(p *policyState, key []byte, now clock.Millis) []KeyHolder {
	if b := e.budgetOf(p, key); b != nil && now < b.Window().End {
		return e.describeHolders(&b.Ledger, b.assumption().regions.totalOf)
	}
	return nil
}

// describeHolders returns the holders that have used or leased credits of a ledger.
func (e *ledgerEngine) describeHolders(l *escrow.Ledger, assumedBy assumedByHolder) (all []KeyHolder) {
	l.Each(func(h escrow.HolderID, a escrow.Allotment) {
		if a.Used > 0 || a.Unspent() > 0 {
			used, assumed := assumedBy.splitUsed(h, a)
			holder := newKeyHolder(e.m.sessions.edgeIDOf(h), used, max(0, a.Unspent()))
			holder.Assumed = assumed
			all = append(all, holder)
		}
	})
	return all
}

// unspentCredits returns the credits of a key that holders have leased and not reported as used, in
// the window that contains now. It may run concurrently with itself.
func (e *ledgerEngine) unspentCredits(p *policyState, key []byte, now clock.Millis) escrow.Credits {
	if b := e.budgetOf(p, key); b != nil && now < b.Window().End {
		return b.Unspent()
	}
	return 0
}

// adjust implements keyCounter.
func (e *ledgerEngine) adjust(p *policyState, k *resolvedKey, c *AdjustKey, reserved escrow.Credits) (escrow.Credits, *Wait, error) {
	at := e.locate(p, k.key)
	b := e.editBudgetAt(p, at, e.m.tableKey(p.id, k.key))
	from := e.supplyWithoutHold(p, k, b)
	if err := p.checkBalanceAdjustment(c.Kind, from.End, e.m.now); err != nil {
		return 0, nil, err
	}
	adjustments, spent := escrow.Adjustments{}, from.prior
	if from.live {
		// Reserved credits are not forgiven, because their settlement may give them back.
		reserved = b.stillCounted(reserved)
		adjustments, spent = b.adjustments(), b.spent()-reserved
	}
	if c.needsReports(adjustments.Counted(spent)) {
		if wait := e.recallForAdjustment(p, k.key); wait != nil {
			return 0, wait, nil
		}
	}
	amount, err := c.applyTo(&adjustments, from.limit, spent)
	if amount == 0 {
		return 0, nil, err
	}
	if b == nil {
		if err := e.checkRoomForAdjustment(p, k.key); err != nil {
			return 0, nil, fmt.Errorf("%w; a key that has a record always has room", err)
		}
	}
	if !from.live {
		b = e.openWindow(p, at, e.m.tableKey(p.id, k.key), b, &from)
	}
	b.setCorrections(corrections{b.debt(), adjustments})
	e.limitAssumed(p, b, adjustments.Counted(spent))
	b.rebase(e.sumsOf(p), &from, reserved)
	e.updateCapacity(p, k, b)
	if c.changesTopUps() {
		e.recallLeases(p, k.key) // Holders learn what remains only from a lease response.
	}
	return amount, nil, nil
}

// checkRoomForAdjustment returns an error that wraps ErrExhausted if an adjustment cannot create the budget of a key. A prepaid
// balance is exempt from maxKeys here, so that keys which have never paid cannot lock out one that does.
func (e *ledgerEngine) checkRoomForAdjustment(p *policyState, key []byte) error {
	if p.IsBalance() && !e.m.keys.guaranteesRoom(p, key, e.m.now) {
		return e.m.bounds.checkRoomForCounts(p, key, 1)
	}
	return e.m.checkKeyCapacity(p, key)
}

// limitChanged implements keyCounter.
func (e *ledgerEngine) limitChanged(p *policyState, key []byte, _ *keyLimit) {
	if e.liveBudget(p, key) != nil {
		e.updateCapacity(p, e.m.plainKey(p, key), e.editBudget(p, key))
		e.recallLeases(p, key)
	}
}

// moveEnd moves the end of a key's open window. The key must have no leases, and end must be after the start of its ledger.
func (e *ledgerEngine) moveEnd(p *policyState, key []byte, end clock.Millis) {
	b := e.editBudget(p, key)
	b.Shorten(end)
	b.ExtendWindow(end)
	cow.NoteExpiry(e.budgets, e.locate(p, key), end)
}

// limitAssumedOf is like limitAssumed, for the budget of a tenant whose account has been adjusted.
func (e *ledgerEngine) limitAssumedOf(p *policyState, key []byte, counted escrow.Credits) {
	if e.liveBudget(p, key) != nil {
		e.limitAssumed(p, e.editBudget(p, key), counted)
	}
}

// updateCapacity sets the capacity of b, the budget of a key in the current window, to that of its supply.
func (e *ledgerEngine) updateCapacity(p *policyState, k *resolvedKey, b *budget) {
	if from := e.supplyWithoutHold(p, k, b); from.live {
		e.sumsOf(p).remove(&b.Ledger)
		b.SetCapacity(from.capacity)
		e.sumsOf(p).add(&b.Ledger)
	}
}

// recallLeases recalls the unspent credits of a key, if holders have any.
func (e *ledgerEngine) recallLeases(p *policyState, key []byte) {
	if b := e.liveBudget(p, key); b != nil && b.Unspent() > 0 {
		e.recallReturns(p, key)
	}
}

// recallForAdjustment recalls the unspent credits of a key, and returns the wait until all holders have
// answered or have had the time to. It returns nil if no holder can tell more than the ledger knows.
func (e *ledgerEngine) recallForAdjustment(p *policyState, key []byte) *Wait {
	b := e.liveBudget(p, key)
	if b == nil || e.m.recallableAtMost(p, &b.Ledger) == 0 {
		return nil
	}
	end := b.Window().End
	return p.newWait(key, escrow.MaxCredits, min(e.recallReturns(p, key), end), true)
}

// ownsLedgers reports whether p, which may be nil, is a live policy whose ledgers this cluster counts.
func (p *policyState) ownsLedgers() bool { return p.isLive() && p.hasLedgers && !p.inherited }

// ledgerWindowID returns the ID of the window whose ledger has the given start. A start may be 0, but an ID is positive.
func ledgerWindowID(start clock.Millis) clock.Millis { return max(0, start) + 1 }

// windowOf implements windowCounter.
func (e *ledgerEngine) windowOf(p *policyState, key []byte, now clock.Millis) clock.Millis {
	if b := e.budgetOf(p, key); b != nil && now < b.Window().End {
		return ledgerWindowID(b.Window().Start)
	}
	return 0
}

// giveBack implements windowCounter. The units go to the key's balance first, as far as the window has drawn on it.
func (e *ledgerEngine) giveBack(p *policyState, k *resolvedKey, n escrow.Credits) {
	b := e.editBudget(p, k.key)
	debt, d := b.debt(), b.draws()
	credits := d.take(n, false)
	b.setDraws(d)
	b.uncount(e.sumsOf(p), b.stillCounted(n-credits))
	if b.debt() != debt {
		e.updateCapacity(p, k, b)
	}
	e.returnToBalance(&d, k.key, credits)
}

// collectKeys appends the keys that have a budget to the lists of their policies.
func (e *ledgerEngine) collectKeys(into keyLists) { collectKeys(e.budgets, into) }

// A BudgetState is a copy of the stored state of one budget, for tests and tools. Its Window is on
// the cluster clock, and may have ended if the sweep has not removed the budget yet.
type BudgetState struct {
	Policy, Key string
	Window      escrow.Window
	MaxLeaseTTL clock.Millis // in ms; 0 once the window is revoked
	Capacity    escrow.Credits
	// Peak is the highest Capacity that the window has had.
	Peak              escrow.Credits
	Outstanding, Used escrow.Credits
	// Taken and Untracked are the parts of Outstanding that no holder has. Taken was spent by the
	// cluster itself, for requests that it has decided, and is included in Used.
	// Untracked was granted as Fleet leases.
	Taken, Untracked escrow.Credits
	// Debt is the cost that was charged in this window after its credits ran out. It
	// is not part of Outstanding.
	Debt escrow.Credits
	escrow.Adjustments
	// History holds the expected demand and the number of holders of the previous window, which
	// are 0 if unknown.
	History escrow.Outlook
	// Recall and LeaseCost are the values of escrow.Ledger.LatestRecall and LeaseCost.
	Recall    escrow.Recall
	LeaseCost escrow.Credits
	Holders   []HolderState
}

// A HolderState holds one holder's totals for a budget.
type HolderState struct {
	Holder escrow.HolderID
	escrow.Allotment
	// Expect is how many credits the holder expects to need in the window, or 0 if it gave no
	// estimate. The estimate was capped at the budget's capacity when it was recorded.
	Expect escrow.Credits
	Status escrow.HolderStatus
	// LeaseEnd is the value of escrow.Ledger.LeaseEnd.
	LeaseEnd clock.Millis
}

func (s *BudgetState) fill(policy string, b *budget) {
	s.Policy, s.Window, s.MaxLeaseTTL = policy, b.Window(), clock.Millis(b.maxLeaseTTL)
	s.Capacity, s.Peak, s.Outstanding, s.Used = b.Capacity(), b.Peak(), b.Outstanding(), b.Used()
	s.Taken, s.Untracked = b.WithoutHolder()
	s.History, s.Debt, s.Adjustments = b.History(), b.debt(), b.adjustments()
	s.Recall, s.LeaseCost = b.LatestRecall(), b.LeaseCost()
	b.Each(func(h escrow.HolderID, a escrow.Allotment) {
		s.Holders = append(s.Holders, HolderState{h, a, b.Expected(h), b.StatusOf(h), b.LeaseEnd(h)})
	})
}

// Budgets calls f for each stored budget, in the order in which a snapshot lists them, until f
// returns false. It does not visit a region's escrows.
func (v *View) Budgets(f func(BudgetState) bool) {
	names := v.policyNames()
	for k, b := range v.ledgers.all(&v.state) {
		s := BudgetState{Key: k[4:]}
		s.fill(names[b.policy], b)
		if !f(s) {
			return
		}
	}
}

// exportUsage stores the window and the usage of a key in l, for a delegation. It reports false if the window is revoked
// or has Fleet leases.
func (e *ledgerEngine) exportUsage(p *policyState, k *resolvedKey, l *homeLimit) bool {
	b := e.budgetOf(p, k.key)
	from := e.supplyOf(p, k, b, e.m.now)
	if from.draining || (from.live && b.mayHaveFleetLeases()) {
		return false
	}
	u := e.usageOf(p, k, e.m.now)
	l.window, l.secondEnd = from.Window, p.nextWindow(k.limit.period, from.End, from.End).End
	l.exact.units, l.assumed, l.toppedUp, l.forgiven = u.Used, min(u.Assumed, escrow.MaxCredits), u.ToppedUp, u.Forgiven
	if h := e.periodsOf(p, k.key, e.m.now); !h.isEmpty() {
		for i, x := range h.ended {
			if x != nil {
				h.ended[i] = &endedPeriod{PeriodUsage: e.usageInPeriod(x)} // Holders report only to the root.
			}
		}
		l.periods = &h
	}
	return true
}

// adoptWindow prepares the ledger of a delegated key for the usage that its home has counted in the current window w. If the key
// has no ledger yet and isUsed is true, it opens one that ends with w, because a new time zone takes effect only then.
func (e *ledgerEngine) adoptWindow(p *policyState, k *resolvedKey, w escrow.Window, isUsed bool) {
	at := e.locate(p, k.key)
	b := e.editBudgetAt(p, at, e.m.tableKey(p.id, k.key))
	hadLeases := b != nil && b.HasLeased() && !b.HasUnspent()
	if hadLeases && b.Window().Start < w.Start {
		// A clock step may have extended the previous window for the leases that the key once had. The home has not followed.
		b.Shorten(e.m.now)
		cow.NoteExpiry(e.budgets, at, e.m.now)
	}
	if from := e.supplyOf(p, k, b, e.m.now); !from.live && !from.onHold && isUsed {
		from.End = min(w.End, e.m.now+escrow.MaxPeriod)
		e.m.newKeys++
		e.openWindow(p, at, e.m.tableKey(p.id, k.key), b, &from)
	}
}
