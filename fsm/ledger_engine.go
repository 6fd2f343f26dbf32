package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// ledgerEngine keeps the ledger of each key that is limited per window, except that the region
// engine keeps the ledgers of inherited policies. It settles the exchanges of edges, and it charges
// strict checks and Fleet leases to the same ledgers. The credits that a ledger grants come from a
// source, which may be another engine.
type ledgerEngine struct {
	m *Machine // nil in a View

	budgets *cow.Table[budget] // by policy ID and key

	// holders is the number of holders in the budgets with each policy ID. It is derived from budgets.
	holders map[uint32]int

	// Scratch memory, reused for each exchange.
	requests     [cow.PrefetchBatch]locatedRequest
	responseSlab []LeaseResponse // unused memory for Result.Leases; see allocFromSlab
	// discarded receives the responses when the caller of Apply does not need results.
	discarded LeaseResponse
}

func newLedgerEngine(m *Machine) ledgerEngine {
	return ledgerEngine{m: m, holders: make(map[uint32]int)}
}

// countHolders notes that a budget has n more holders. n is negative if holders were removed.
func (e *ledgerEngine) countHolders(b *budget, n int) {
	if n == 0 {
		return
	}
	e.holders[b.policy] += n
	if e.holders[b.policy] == 0 {
		delete(e.holders, b.policy)
	}
}

// holdersUnder returns the number of the holders of all budgets of a policy.
func (e *ledgerEngine) holdersUnder(p *policyState) int { return e.holders[p.id] }

// recountHolders rebuilds e.holders from the budgets.
func (e *ledgerEngine) recountHolders() {
	clear(e.holders)
	for _, b := range cow.All(e.budgets) {
		if n := b.Holders(); n > 0 {
			e.holders[b.policy] += n
		}
	}
}

// A budget is the ledger of one key of a policy. A stored budget may lack a revocation or a release, so get it through
// budgetOf or editBudget; see policyState.applyMarks.
type budget struct {
	// corrected is nil if the corrections are zero, as they are for most keys. Its target is never
	// modified, so copies of the budget share it. Use the methods corrections and setCorrections.
	corrected *storedCorrections
	escrow.Ledger
	policy uint32 // policyState.id
	// maxLeaseTTL is the maximum TTL of a lease in this window, in ms. It is 0 once the window is
	// revoked: no more leases are granted or renewed; see ledgerEngine.revokeWindows.
	maxLeaseTTL uint32
	// version is the policy version at which the window was opened.
	version versionStamp
	// debtHasFleetLeases is true if the debt may include Fleet leases that a sketch has counted.
	debtHasFleetLeases bool
	// hasKeyRecord is true if a key record has set aside the budget's room in the maximum state size. Only
	// ledgerEngine.noteKeyRecord may change it in a stored budget.
	hasKeyRecord bool
}

// corrections are what changes the capacity of a budget's window, apart from the key's limit.
type corrections struct {
	// debt is the cost that was charged in this window after the credits ran out, at
	// most escrow.MaxCredits; see budget.count. It also includes supply.prior of the time when the window was
	// opened. It lowers the capacity, so returned credits pay it off first.
	debt escrow.Credits
	// Adjustments are the top-ups, resets and refunds in this window. They are zero under a fair
	// share, whose engine keeps the key's count.
	escrow.Adjustments
}

// storedCorrections are the fields that few budgets need.
type storedCorrections struct {
	corrections
	draws   *draws      // may be nil
	assumed *assumption // nil if no units of the window were assumed
}

func (b *budget) stored() storedCorrections {
	if b.corrected == nil {
		return storedCorrections{}
	}
	return *b.corrected
}

func (b *budget) store(s storedCorrections) {
	switch {
	case s == b.stored():
	case s == storedCorrections{}:
		b.corrected = nil
	default:
		b.corrected = new(s)
	}
}

func (b *budget) corrections() corrections {
	if b.corrected == nil {
		return corrections{}
	}
	return b.corrected.corrections
}

func (b *budget) setCorrections(c corrections) {
	s := b.stored()
	s.corrections = c
	b.store(s)
}

func (b *budget) debt() escrow.Credits { return b.corrections().debt }

func (b *budget) adjustments() escrow.Adjustments { return b.corrections().Adjustments }

// budgetTable describes the table of budgets. A budget counts the credits that holders, strict
// checks and Fleet leases take from the current window of one key.
var budgetTable = tableSpec[budget]{
	name: "budget", record: recordBudget, shards: budgetShards, clone: func(b *budget) { b.Ledger = b.Clone() },
	table:  func(s *state) **cow.Table[budget] { return &s.ledgers.budgets },
	append: appendBudgetRecord,
	touch:  func(b *budget) uint32 { return uint32(b.Used()) + uint32(b.History().Holders) },
	read:   (*loader).budget, verifiesAlone: true,
	validate: func(m *Machine, key string, b *budget) error { return m.ledgers.checkBudget(key, b) },
	owner:    func(b *budget) uint32 { return b.policy },
	tally:    func(c *counters, b *budget) { c.add(&b.Ledger) },
	size:     (*budget).size,
	attribution: func(b *budget) attribution {
		return attribution{group: groupID{id: b.policy}, hasKeyRecord: b.hasKeyRecord}
	},
	expiresAt: func(m *Machine, b *budget) clock.Millis {
		if m.now >= b.Window().End { // Most budgets that the sweep looks at need no lookup of their policy.
			return b.Window().End
		}
		if p := m.owner(b.policy); p != nil {
			return p.withMarks(b).Window().End
		}
		return 0 // The budget is an orphan; see ledgerEngine.releaseCount.
	},
	onRemoveKey: func(m *Machine, key string, b *budget) { m.ledgers.forgetBudget(key, b) },
	dueAt:       func(m *Machine, b *budget) clock.Millis { return m.ledgers.nextWriteOff(b) },
	onDue:       func(m *Machine, b *budget) { m.ledgers.writeOff(b) },
	onClockStep: func(b *budget, before, now clock.Millis) {
		b.ShiftLeases(before, now)
		if b.HasLeased() || b.debtHasFleetLeases {
			b.stretch(before, now)
		}
	},
	image: images[budget](func(img *Image) []BudgetImage { return img.Budgets }),
	hooks: hooks{
		keyed: true, expiresWithPolicy: true,
		rebuild: func(m *Machine) { m.ledgers.recountHolders() },
		check:   func(m *Machine) error { return m.ledgers.checkAssumedSums() },
	},
}

// preparePolicy returns an error if a policy that needs ledgers has an invalid limit or cadence, or
// if a policy without ledgers allows Fleet leases.
func (*ledgerEngine) preparePolicy(p *policyState) error {
	switch {
	case p.hasLedgers:
		return p.checkWindows()
	case p.FleetLeases:
		return fmt.Errorf("a policy with Fleet leases counts in windows, not by %q", p.Strategy)
	}
	return nil
}

// locate implements counter.
func (e *ledgerEngine) locate(p *policyState, key []byte) cow.Location {
	return cow.Locate(e.budgets, e.m.tableKey(p.id, key))
}

// expect implements counter.
func (e *ledgerEngine) expect(at cow.Location) { cow.Expect(e.budgets, at) }

// prefetch implements counter.
func (e *ledgerEngine) prefetch() { cow.Prefetch(e.budgets) }

// budgetOf returns the budget of a key for reading, or nil. Its window may have ended. budgetOf may run
// concurrently with itself.
func (e *ledgerEngine) budgetOf(p *policyState, key []byte) *budget {
	return p.withMarks(cow.Get(e.budgets, appendTableKey(make([]byte, 0, 128), p.id, key)))
}

// editBudget is like budgetOf, for writing.
func (e *ledgerEngine) editBudget(p *policyState, key []byte) *budget {
	tableKey := e.m.tableKey(p.id, key)
	return e.editBudgetAt(p, cow.Locate(e.budgets, tableKey), tableKey)
}

// editBudgetAt is like editBudget, for a budget whose table key and location are known.
func (e *ledgerEngine) editBudgetAt(p *policyState, at cow.Location, tableKey []byte) *budget {
	e.m.journal.watch(p, tableKey[policyIDLen:])
	b := cow.EditAt(e.budgets, at, tableKey)
	p.applyMarks(b)
	return b
}

// all yields the table key and the budget of each key, for reading only. It skips orphans.
// It may run on a View.
func (e *ledgerEngine) all(s *state) iter.Seq2[string, *budget] {
	return func(yield func(string, *budget) bool) {
		names := s.policyNames()
		for key, b := range cow.Sorted(e.budgets) {
			if p := s.lookUpPolicy([]byte(names[b.policy])); p != nil && !yield(key, p.withMarks(b)) {
				return
			}
		}
	}
}

// checkWindows returns an error if the policy's limit or cadence is invalid.
func (p *policyState) checkWindows() error {
	if p.Limit < 0 || (p.Limit == 0 && p.Kind == policy.FairShare) {
		return fmt.Errorf("limit %d is too low", p.Limit)
	}
	return p.Cadence.Validate()
}

// A supply is the window and the capacity from which the ledger of one key may grant credits. A
// source provides it.
type supply struct {
	escrow.Window
	capacity escrow.Credits
	// limit is the key's limit, without its adjustments.
	limit escrow.Credits
	// limitEnd is when leases must end at the latest, as they must when the limit in the key's record expires, or 0.
	limitEnd clock.Millis
	// prior is what the key has used in a window for which its ledger is not open yet, by the sketch's
	// estimate. It is already subtracted from capacity.
	prior escrow.Credits
	// waived is the debt or the estimate of an unlimited key, which is not subtracted from capacity.
	waived escrow.Credits
	// unlimited is true if the key has no limit.
	unlimited bool
	// live is true if the key's ledger is already open for this window.
	live bool
	// draining is true if the window must grant no more leases: it was revoked, it is a stale
	// window of a fair share (see windowIsStale), or it belongs to a region's escrow whose lease
	// TTL is 0.
	draining bool
	// onHold is true during a recovery hold, when nothing is granted or admitted.
	onHold bool
}

// supplyOf returns a key's supply at now. Its capacity is the key's limit plus its adjustments,
// minus the key's debt or estimate. b is the key's budget, or
// nil if the key has none yet. During a recovery hold, the supply's window is the period of the
// hold, and its capacity is the whole limit, none of which can be granted. now is on the cluster
// clock.
func (e *ledgerEngine) supplyOf(p *policyState, k *resolvedKey, b *budget, now clock.Millis) (s supply) {
	e.setSupply(&s, p, &k.limit, b, now)
	if b == nil && !s.onHold {
		s.subtractEstimate(e.m.estimateOf(p, k, now))
	}
	return s
}

// supplyWithoutHold is like supplyOf at the time of the cluster clock, but ignores a recovery hold. Incurred costs and adjustments count
// in that window, where they remain when the hold ends.
func (e *ledgerEngine) supplyWithoutHold(p *policyState, k *resolvedKey, b *budget) supply {
	return e.supplyOf(p.withoutHold(e.m.now), k, b, e.m.now)
}

// subtractEstimate lowers the capacity of a key without a budget by the sketch's estimate. If the
// estimate includes Fleet leases of a window that ends later, the supply's window lasts as long.
func (s *supply) subtractEstimate(usage strategy.Summary) {
	s.prior = escrow.Credits(usage.Units())
	s.subtractDebt(s.prior)
	s.End = max(s.End, clock.Millis(usage.Expires()))
}

// subtractDebt lowers the capacity by credits that the key has used outside its ledger, unless the key is unlimited.
func (s *supply) subtractDebt(debt escrow.Credits) {
	if s.unlimited {
		s.waived = debt
		return
	}
	s.capacity = max(0, s.capacity-debt)
}

// setSupply overwrites s with the window and the capacity of a key at now, like ledgerEngine.supplyOf but
// without regard to the sketch. b is the key's budget, or nil.
func (e *ledgerEngine) setSupply(s *supply, p *policyState, l *keyLimit, b *budget, now clock.Millis) {
	*s = supply{limit: l.credits(p), limitEnd: l.expiresAt, unlimited: l.Unlimited}
	switch {
	case p.isOnHold(b, now):
		s.Start, s.End, s.capacity, s.onHold = p.heldAt, p.notBefore, s.limit, true
		return
	case b == nil:
		s.Window = p.nextWindow(l.period, 0, now)
	case now >= b.Window().End:
		s.Window = p.nextWindow(l.period, b.Window().End, now)
	default:
		s.Window, s.live, s.draining = b.Window(), true, b.isRevoked()
	}
	adjusted, debt := s.limit, escrow.Credits(0)
	if s.live {
		adjusted, debt = b.adjustments().Capacity(s.limit), b.debt()
	}
	s.capacity = adjusted
	s.subtractDebt(debt)
}

// left returns how many credits of the supply can still be granted. b is the key's budget, and may
// be nil unless s.live is true.
func (s *supply) left(b *budget) escrow.Credits {
	if s.onHold {
		return 0
	}
	if !s.live {
		return s.capacity
	}
	return max(0, s.capacity-b.Outstanding())
}

// remaining is like left, but includes the credits that holders may not have spent.
func (s *supply) remaining(b *budget) escrow.Credits {
	if !s.live || s.onHold {
		return s.left(b)
	}
	return max(0, s.capacity-b.Used()-b.Untracked())
}

// unspent returns how many credits of the supply holders have leased and not reported as used.
func (s *supply) unspent(b *budget) escrow.Credits {
	if !s.live {
		return 0
	}
	return b.Unspent()
}

// lowerLimit applies ownLimit, a Part.Limit or 0, to the supply, and returns the limit that then
// applies.
func (s *supply) lowerLimit(ownLimit escrow.Credits) escrow.Credits {
	limit := min(s.limit, cmp.Or(ownLimit, s.limit))
	if limit < s.limit {
		s.capacity = max(0, s.capacity-(s.limit-limit)-s.waived)
	}
	return limit
}

// openWindow opens a ledger for the window of s, and returns the key's budget for writing. b is the
// key's budget from an earlier window, or nil if the key has none.
func (e *ledgerEngine) openWindow(p *policyState, at cow.Location, key []byte, b *budget, s *supply) *budget {
	if p.keepsPeriods() {
		e.keepPreviousUntil(p, key[4:], b, s.End)
	}
	if b == nil {
		first := budget{Ledger: escrow.Open(s.Window, s.capacity), policy: p.id}
		first.hasKeyRecord = e.m.keys.isStoredBesides(nil, p, key[policyIDLen:])
		b = cow.PutAt(e.budgets, at, key, &first, s.End)
	} else {
		e.sumsOf(p).remove(&b.Ledger)
		e.countHolders(b, -b.Holders())
		e.sumsOf(p).countAssumption(b.assumed(), -1)
		b.Ledger, b.corrected = b.Next(s.Window, s.capacity), nil
	}
	b.setCorrections(corrections{debt: s.prior})
	e.assume(p, b, s.prior, 0)
	b.maxLeaseTTL, b.version = uint32(p.maxLeaseTTL(e.m.settings)), e.m.currentVersion()
	b.debtHasFleetLeases = s.prior > 0 && e.m.sketches.mayHaveFleetLeases(p.sketchID(), key[4:])
	e.sumsOf(p).add(&b.Ledger)
	return b
}

// noteKeyRecord must be called when a key gets or loses its record under p. It updates the key's budgets under all limits to which the
// record applies.
func (e *ledgerEngine) noteKeyRecord(p *policyState, key []byte, isStored bool) {
	for _, limit := range e.m.limitsWithRecordsOf(p) {
		tableKey, hasRecord := newTableKey(limit.id, key), isStored || e.m.keys.isStoredBesides(p, limit, key)
		if b := cow.Get(e.budgets, tableKey); b == nil || b.hasKeyRecord == hasRecord {
			continue
		}
		changed := *cow.Edit(e.budgets, tableKey)
		changed.hasKeyRecord = hasRecord
		// NB: Only a new value tells the table that the budget's attribution has changed.
		cow.PutAt(e.budgets, cow.Locate(e.budgets, tableKey), tableKey, &changed, changed.Window().End)
	}
}

// checkHolderCapacity returns an error if adding a holder to a budget would exceed the maximum
// number of holders or the maximum state size, or maxKeys if the budget is new. b is nil if the budget has no record yet, and
// live is true if b's ledger is open for the current window.
func (e *ledgerEngine) checkHolderCapacity(p *policyState, key []byte, b *budget, live bool) error {
	if b == nil {
		if err := e.checkRoomForBudget(p, key); err != nil {
			return err
		}
	}
	switch {
	case b == nil || !b.HasLeaseState():
		return e.m.bounds.checkRoomOfPolicy(p.nameForRoom(), forKnownKey, leaseStateBytes)
	case live:
		return e.checkHolderLimit(p, &b.Ledger)
	}
	return nil // The new window frees the leases of the ended one.
}

// checkRoomForBudget returns an error if a key that is about to be leased cannot get a budget.
func (e *ledgerEngine) checkRoomForBudget(p *policyState, key []byte) error {
	switch {
	case e.m.keys.guaranteesRoom(p, key, e.m.now):
		return nil
	case p.Kind == policy.FairShare:
		// The key already counts against the policy's maxKeys through the tenant's account, so
		// check only the maximum state size.
		return e.m.bounds.checkRoomOfPolicy(p.Name, forNewKey, budgetBytes+tableKeyBytes(policyIDLen+len(key)))
	}
	return e.m.checkKeyCapacity(p, key)
}

// checkHolderLimit returns an error if a ledger has as many holders as the settings allow, or its
// policy has no room for another one.
func (e *ledgerEngine) checkHolderLimit(p *policyState, l *escrow.Ledger) error {
	if l.Holders() >= e.m.settings.MaxHolders {
		return fmt.Errorf("key: %d edges have requested it in window %v, the maximum: %w: %w",
			l.Holders(), l.Window(), escrow.ErrTooManyHolders, ErrExhausted)
	}
	if l.Holders() == 0 { // The size of a record with a lease state includes one holder.
		return nil
	}
	return e.m.bounds.checkRoomOfPolicy(p.nameForRoom(), forKnownKey, holderBytes)
}

// forgetBudget is called when the sweep removes a budget. It subtracts the ledger from the policy's
// counters, and records the end of the budget's window in the policy, so that later windows do not
// start before that time. That matters if the window did not end on a boundary of the cadence,
// because a clock step extended it or the cadence has changed.
func (e *ledgerEngine) forgetBudget(tableKey string, b *budget) {
	e.countHolders(b, -b.Holders())
	if e.m.isOrphaned(b.policy) {
		return
	}
	p := e.m.editPolicy([]byte(e.m.names[b.policy]))
	e.sumsOf(p).remove(&b.Ledger)
	e.sumsOf(p).countAssumption(p.withMarks(b).assumed(), -1)
	e.keepEnded(p, tableKey, b)
	if end := p.withMarks(b).Window().End; end > p.notBefore {
		p.notBefore = end
		for _, name := range p.members {
			e.m.editPolicy([]byte(name)).notBefore = end
		}
	}
}

// checkBudget checks that a budget is consistent with the rest of the state. It does not check the
// ledger's own invariants.
func (e *ledgerEngine) checkBudget(key string, b *budget) error {
	w := b.Window()
	switch {
	case b.policy == 0 || b.policy >= e.m.nextPolicy:
		return fmt.Errorf("budget %q belongs to policy %d, which is unknown", key[4:], b.policy)
	case string(e.m.tableKey(b.policy, []byte(key[4:]))) != key:
		return fmt.Errorf("budget %q of policy %d is stored under another key", key[4:], b.policy)
	case b.adjustments().Forgiven > b.spent():
		return fmt.Errorf("budget %q has forgiven %d of %d spent credits", key[4:], b.adjustments().Forgiven, b.spent())
	case w.Start >= w.End || w.Start > e.m.now:
		return fmt.Errorf("budget %q: window %v at %d is empty or has not begun", key[4:], w, e.m.now)
	}
	var err error
	b.Each(func(h escrow.HolderID, _ escrow.Allotment) {
		if h == 0 || h >= e.m.nextHolder {
			err = fmt.Errorf("budget %q: holder %d was never assigned", key[4:], h)
		}
	})
	return err
}

// checkReportedUse returns an error that names every holder in the table of budgets that reported
// spending more than it was granted.
func (e *ledgerEngine) checkReportedUse() error {
	var errs []error
	for key, b := range cow.Sorted(e.budgets) {
		b.Each(func(h escrow.HolderID, a escrow.Allotment) {
			if a.Unspent() < 0 {
				errs = append(errs, fmt.Errorf("budget %q: holder %d spent more than it had: %+v", key[4:], h, a))
			}
		})
	}
	return errors.Join(errs...)
}
