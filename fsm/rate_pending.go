package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A strategy without fixed windows has no window in which leased or reserved units could be counted. They
// are pending instead, until a report, a settlement or an expiry charges them or gives them back; see
// strategy.Pending. This file stores the pending units of each key, and rate_lease.go leases them.

// A pendingKey holds the pending units of one key. It is stored only while the key has leases or
// reservations.
type pendingKey struct {
	// Ledger has the holders' totals, and the state of recalls. Its window is always ledgerWindow. Its
	// capacity depends on the time, so it is valid only after the current command has called pendingKey.setFree.
	escrow.Ledger
	// terms has one element for each holder in Ledger, sorted by holder.
	terms leaseTerms
	// reserved is the sum of the estimated costs of the key's open reservations.
	reserved escrow.Credits
	// expiryCheckAt is when expireLeases next examines the key, on the cluster clock. No term expires before
	// then. It is 0 if there are no terms.
	expiryCheckAt clock.Millis
	policy        uint32 // policyState.statesID
}

// ledgerWindow is the window of the ledger of every pendingKey.
var ledgerWindow = escrow.Window{End: clock.MaxInstant}

// A leaseTerm is the period in which one holder's totals count. To the holder it looks like a window of its
// own, whose end moves with each renewal. Both times are on the cluster clock.
type leaseTerm struct {
	holder escrow.HolderID
	// start identifies the term. It is later than the start of the holder's previous term.
	start clock.Millis
	// expiresAt is when the holder's unspent credits are charged, and the term ends.
	expiresAt clock.Millis
	// assumed is the latest LeaseRequest.Assumed of a holder that is a region.
	assumed escrow.Credits
}

// leaseTerms holds one term for each holder of a ledger, sorted by holder.
type leaseTerms []leaseTerm

// assumedBy is the assumedByHolder of the ledger to which the terms belong.
func (terms leaseTerms) assumedBy(h escrow.HolderID) escrow.Credits {
	if i, found := terms.find(h); found {
		return terms[i].assumed
	}
	return 0
}

// recordAssumed notes the lease request a in the term of its holder, and returns the result of a.newlyAssumed.
func (terms leaseTerms) recordAssumed(a *locatedRequest) escrow.Credits {
	i, found := terms.find(a.holder)
	if !found {
		return 0
	}
	n := a.newlyAssumed(terms[i].assumed)
	terms[i].assumed += n
	return n
}

// find returns the index of the holder's term, or the index at which to insert one.
func (terms leaseTerms) find(h escrow.HolderID) (i int, found bool) {
	return slices.BinarySearchFunc(terms, h, func(t leaseTerm, h escrow.HolderID) int { return cmp.Compare(t.holder, h) })
}

// supplyOf returns the supply for a holder at now. Its window is the holder's term, or a term that
// would begin now. Its end lies beyond every TTL, because the holder can always renew the lease.
func (terms leaseTerms) supplyOf(h escrow.HolderID, now clock.Millis) supply {
	from := supply{Window: escrow.Window{Start: now, End: min(now+2*escrow.MaxPendingLease, clock.MaxInstant)}}
	if i, found := terms.find(h); found {
		from.Start, from.live = terms[i].start, true
	}
	return from
}

// shift moves all expiries later by the size of a clock step.
func (terms leaseTerms) shift(step clock.Millis) {
	for i := range terms {
		terms[i].expiresAt = min(terms[i].expiresAt+step, clock.MaxInstant)
	}
}

// check returns an error if the terms do not match the holders of l at now.
func (terms leaseTerms) check(l *escrow.Ledger, now clock.Millis) error {
	if len(terms) != l.Holders() {
		return fmt.Errorf("%d terms for %d holders", len(terms), l.Holders())
	}
	for i, t := range terms {
		isInOrder := i == 0 || t.holder > terms[i-1].holder
		hasValidTimes := t.start <= now && t.start < t.expiresAt
		if !l.HasHolder(t.holder) || !isInOrder || !hasValidTimes {
			return fmt.Errorf("term %+v at %d is empty, out of order, or has no account", t, now)
		}
	}
	return nil
}

func appendLeaseTerms(b []byte, terms leaseTerms) []byte {
	return appendStructs(b, terms, func(b []byte, t *leaseTerm) []byte {
		return appendNumbers(appendNumbers(appendNumbers(b, t.holder), t.start, t.expiresAt), t.assumed)
	})
}

// leaseTerms reads the terms of the holders of l.
func (r *reader) leaseTerms(l *escrow.Ledger) leaseTerms {
	return readStructs(r, uint64(l.Holders()), func(r *reader) leaseTerm {
		return leaseTerm{escrow.HolderID(r.uvarint()), r.millis(), r.millis(), r.credits()}
	})
}

// units returns the key's pending units. x may be nil.
func (x *pendingKey) units() strategy.Pending {
	if x == nil {
		return strategy.Pending{}
	}
	return strategy.Pending{Leased: int64(x.Unspent()), Reserved: int64(x.reserved)}
}

// setFree makes Ledger.Left return the number of units that can be handed out now.
func (x *pendingKey) setFree(free escrow.Credits) {
	x.SetCapacity(min(x.Outstanding()+max(0, free), escrow.MaxCredits))
}

// firstExpiry returns the earliest end of a term. There must be a term.
func (x *pendingKey) firstExpiry() clock.Millis {
	return slices.MinFunc(x.terms, func(a, b leaseTerm) int { return cmp.Compare(a.expiresAt, b.expiresAt) }).expiresAt
}

// pendingTable describes the table of pending units. The sweep removes a record only if its policy has dropped
// its statesID and the record has no leases. expireLeases removes such records that still have leases.
var pendingTable = tableSpec[pendingKey]{
	name: "pending key", record: recordPendingKey, shards: edgeShards,
	clone: func(x *pendingKey) { x.Ledger, x.terms = x.Clone(), slices.Clone(x.terms) },
	table: func(s *state) **cow.Table[pendingKey] { return &s.rates.pending },
	append: func(b []byte, key string, x *pendingKey) []byte {
		b = appendNumbers(appendBudget(appendString(b, key), &budget{Ledger: x.Ledger}), x.reserved)
		return appendNumbers(appendLeaseTerms(b, x.terms), x.expiryCheckAt)
	},
	read: func(l *loader, r *reader) ([]byte, *pendingKey) {
		key, id := l.idKey(r)
		b := r.budget(id)
		if r.err != nil {
			return nil, nil
		}
		x := &pendingKey{Ledger: b.Ledger, policy: id, reserved: r.credits()}
		x.terms = r.leaseTerms(&x.Ledger)
		x.expiryCheckAt = clock.Millis(r.count(uint64(clock.MaxInstant + 2*escrow.MaxPendingLease)))
		return key, x
	},
	validate: func(m *Machine, key string, x *pendingKey) error {
		if p := m.owner(x.policy); p != nil && (p.statesID != x.policy || p.rate == nil) || x.policy >= m.nextPolicy {
			return fmt.Errorf("pending key %q belongs to no policy with a rate strategy", key[4:])
		}
		if err := x.check(m.now); err != nil {
			return fmt.Errorf("pending key %q: %w", key[4:], err)
		}
		return nil
	},
	size:        (*pendingKey).size,
	attribution: func(x *pendingKey) attribution { return attributeToID(x.policy) },
	expiresAt: func(m *Machine, x *pendingKey) clock.Millis {
		if m.isOrphaned(x.policy) && len(x.terms) == 0 {
			return 0
		}
		return math.MaxInt64
	},
	onRemove: func(*Machine, *pendingKey) {},
	onClockStep: func(x *pendingKey, before, now clock.Millis) {
		if len(x.terms) > 0 {
			x.terms.shift(now - before)
			x.expiryCheckAt += now - before
		}
	},
	encodedInImage: true,
	hooks: hooks{
		rarelyExpires: true, expiresWithPolicy: true,
		rebuild: func(m *Machine) { m.rates.rebuildPending() },
		shift:   func(m *Machine, step clock.Millis) { m.rates.expiries.shift(step) },
		check:   func(m *Machine) error { return m.rates.checkPending() },
	},
}

// check returns an error if the record is empty, or if its terms do not match its ledger at now.
func (x *pendingKey) check(now clock.Millis) error {
	hasTerms := len(x.terms) > 0
	if isEmpty := !hasTerms && x.reserved == 0; isEmpty || x.Window() != ledgerWindow {
		return fmt.Errorf("%d terms, %d holders and %d reserved units in window %v", len(x.terms), x.Holders(), x.reserved, x.Window())
	}
	isCheckedLate := hasTerms && x.firstExpiry() < min(x.expiryCheckAt, clock.MaxInstant)
	if hasTerms != (x.expiryCheckAt != 0) || isCheckedLate {
		return fmt.Errorf("the terms %+v are next examined at %d", x.terms, x.expiryCheckAt)
	}
	return errors.Join(x.Check(), x.terms.check(&x.Ledger, now))
}

// leaseDeadlines yields the table key and the expiryCheckAt of each key that has terms.
func (e *rateEngine) leaseDeadlines(yield func(string, clock.Millis) bool) {
	for key, x := range cow.All(e.pending) {
		if len(x.terms) > 0 && !yield(key, x.expiryCheckAt) {
			return
		}
	}
}

// scheduleExpiry makes expireLeases examine x, the record with the given table key, when its first term expires.
func (e *rateEngine) scheduleExpiry(tableKey string, x *pendingKey) {
	x.expiryCheckAt = x.firstExpiry()
	e.expiries.set(tableKey, x.expiryCheckAt)
}

// rebuildPending recomputes the state that is derived from the table of pending units.
func (e *rateEngine) rebuildPending() {
	e.expiries.rebuild(e.leaseDeadlines)
	hasPending := func(p *policyState) bool { return p.pendingKeys != 0 }
	cow.EditIf(e.m.policies, hasPending, func(p *policyState) { p.pendingKeys, p.statelessKeys = 0, 0 })
	for key, x := range cow.All(e.pending) {
		if e.m.isOrphaned(x.policy) {
			continue
		}
		p := e.m.editPolicy([]byte(e.m.names[x.policy]))
		p.pendingKeys++
		e.countIfStateless(p, []byte(key), 1)
	}
}

// countIfStateless updates policyState.statelessKeys when a key's pendingKey is added (n is 1) or removed (n is -1).
func (e *rateEngine) countIfStateless(p *policyState, tableKey []byte, n int) {
	if cow.Get(e.states, tableKey) == nil {
		p.statelessKeys += n
	}
}

// countIfPending updates policyState.statelessKeys when a key's rate state is added (n is 1) or removed (n is -1).
func (e *rateEngine) countIfPending(tableKey []byte, n int) {
	if e.pending.Len() == 0 {
		return
	}
	if x := cow.Get(e.pending, tableKey); x != nil && !e.m.isOrphaned(x.policy) {
		e.m.editPolicy([]byte(e.m.names[x.policy])).statelessKeys -= n
	}
}

// checkPending returns an error if the state that is derived from the table of pending units does not match it.
func (e *rateEngine) checkPending() error {
	stateless := make(map[uint32]int)
	for key, x := range cow.All(e.pending) {
		if cow.Get(e.states, []byte(key)) == nil {
			stateless[x.policy]++
		}
	}
	for name, p := range cow.All(e.m.policies) { // any order: each mismatch is an error
		if want := stateless[p.statesID]; p.statelessKeys != want {
			return fmt.Errorf("policy %q counts %d pending keys without a state, and has %d", name, p.statelessKeys, want)
		}
	}
	return e.expiries.check(e.leaseDeadlines)
}

// pendingOf returns the pending units of a key for reading, or nil. It may run concurrently with
// itself, and on a View.
func (e *rateEngine) pendingOf(p *policyState, key []byte) *pendingKey {
	if p.pendingKeys == 0 {
		return nil
	}
	var buf [4 + MaxKeyLen]byte
	return cow.Get(e.pending, appendTableKey(buf[:0], p.statesID, key))
}

// allPending iterates over the pending units of all keys, for reading. It may run on a View.
func (e *rateEngine) allPending() iter.Seq2[string, *pendingKey] { return cow.Sorted(e.pending) }

// editPending returns the pending units of a key for writing, and creates the record if necessary. The
// caller must call releasePending if the record may be empty afterwards.
func (e *rateEngine) editPending(p *policyState, key []byte) *pendingKey {
	tableKey := e.m.tableKey(p.statesID, key)
	if x := cow.Edit(e.pending, tableKey); x != nil {
		return x
	}
	p.pendingKeys++
	e.countIfStateless(p, tableKey, 1)
	x := &pendingKey{Ledger: escrow.Open(ledgerWindow, 0), policy: p.statesID}
	return cow.PutAt(e.pending, cow.Locate(e.pending, tableKey), tableKey, x, clock.MaxInstant)
}

// releasePending removes x, the record of a key, if the key has neither leases nor reservations.
func (e *rateEngine) releasePending(p *policyState, key []byte, x *pendingKey) {
	if len(x.terms) > 0 {
		return
	}
	tableKey := e.m.tableKey(p.statesID, key)
	e.expiries.remove(string(tableKey))
	x.expiryCheckAt = 0
	if x.reserved == 0 {
		cow.Delete(e.pending, tableKey)
		p.pendingKeys--
		e.countIfStateless(p, tableKey, -1)
	}
}

// orphanPending forgets the pending units of a policy that drops its statesID. The sweep or expireLeases
// removes their records later, and their holders get new terms with their next requests.
func (*rateEngine) orphanPending(p *policyState) {
	p.pendingKeys, p.statelessKeys = 0, 0
}

// chargeSettled charges units that are no longer pending to a key at the instant at, which must not
// be later than the cluster clock. It cannot refuse: the key may go into debt, and gets a rate
// state in the place that it has held within maxKeys; see policyState.statelessKeys.
// It returns how many of the units count, which is less than all of them if the strategy has capped the debt.
func (e *rateEngine) chargeSettled(p *policyState, k *resolvedKey, units escrow.Credits, at clock.Millis) (counted escrow.Credits) {
	if units == 0 {
		return 0
	}
	r := e.rateFor(p, k)
	k.at = e.locate(p, k.key)
	c := cow.EditAt(e.states, k.at, e.m.tableKey(p.statesID, k.key))
	if c == nil {
		initial, _ := e.stateOfNewKey(p, k, r, at)
		e.assumeEstimate(p, k, r, &initial, at)
		c = e.addState(p, k, &rateState{State: initial, policy: p.statesID}, at)
		e.m.newKeys++
	}
	if r.unlimited {
		strategy.CountUnlimited(r.counter, &c.State, int64(at), strategy.Cost(int64(units)))
	} else {
		units = escrow.Credits(strategy.ConsumeUnits(r.counter, &c.State, int64(at), int64(units)))
	}
	e.updateWithheld(p, k.key, r, &c.State, int64(units), at)
	e.limitHistory(p, &c.State)
	cow.NoteExpiry(e.states, k.at, c.removableAt())
	return units
}

// canReserve reports whether the estimate of an allowed part can be kept as pending units. Otherwise it is
// charged at once.
func (e *rateEngine) canReserve(x *part) bool {
	return x.policy.Strategy != strategy.Leaky && e.pendingOf(x.policy, x.key).units().Total()+x.cost <= strategy.MaxCost
}

// reservePart adds the estimate of an allowed part to the pending units of its key, and charges the
// rest of its cost.
func (e *rateEngine) reservePart(x *part) {
	e.editPending(x.policy, x.key).reserved += escrow.Credits(x.estimated)
	e.chargeSettled(x.policy, &x.resolvedKey, escrow.Credits(x.cost-x.estimated), e.m.now)
	x.isPending, x.Remaining = true, max(0, x.Remaining-x.cost)
	e.recallEarly(x.policy, x.key, &x.Decision)
}

// settleReserved removes an estimate from the pending units of a key, and charges cost at the instant at. It returns the
// result of chargeSettled.
func (e *rateEngine) settleReserved(p *policyState, k *resolvedKey, estimate, cost escrow.Credits, at clock.Millis) escrow.Credits {
	x := e.editPending(p, k.key)
	x.reserved -= estimate
	e.releasePending(p, k.key, x)
	counted := e.chargeSettled(p, k, cost, at)
	if cost > estimate {
		p.Counters.addWithoutHolder(cost-estimate, 0)
		if e.freeUnits(p, k) < 0 { // The key is in debt, so its holders must stop admitting requests.
			e.recallLeases(p, k.key)
		}
	}
	return counted
}

// reservedByKey returns the reserved units of every key that has any.
func (e *rateEngine) reservedByKey() map[countID]escrow.Credits {
	all := make(map[countID]escrow.Credits)
	for key, x := range cow.All(e.pending) {
		if x.reserved != 0 && !e.m.isOrphaned(x.policy) {
			all[countID{table: string(sketchID(x.policy)), key: key[4:]}] = x.reserved
		}
	}
	return all
}

// nextLeaseExpiry returns a time before which no lease expires, or clock.MaxInstant if there are none.
func (e *rateEngine) nextLeaseExpiry() clock.Millis { return e.expiries.next() }

// expireLeases ends the terms that have expired by until. It stops once it has examined about
// maxRecords terms, and returns their number.
func (e *rateEngine) expireLeases(until clock.Millis, maxRecords int) (examined int) {
	for examined < maxRecords && e.expiries.isDue(until) {
		examined += e.expireLeasesOf(e.expiries.first(), until)
	}
	return examined
}

// expireLeasesOf ends the terms of one key that have expired by until, and charges their unspent credits, which
// the holders may have spent. Each is charged at the instant of its expiry, so that the result does not depend on
// when the next entry is applied. expireLeasesOf returns how many terms the key had.
func (e *rateEngine) expireLeasesOf(tableKey string, until clock.Millis) (terms int) {
	x := cow.Edit(e.pending, []byte(tableKey))
	terms = len(x.terms)
	if e.m.isOrphaned(x.policy) {
		e.expiries.remove(tableKey)
		cow.Delete(e.pending, []byte(tableKey))
		return terms
	}
	p := e.m.editPolicy([]byte(e.m.names[x.policy]))
	k := e.m.plainKey(p, []byte(tableKey[4:]))
	var expired []leaseTerm
	x.terms = slices.DeleteFunc(x.terms, func(t leaseTerm) bool {
		if t.expiresAt <= until {
			expired = append(expired, t)
		}
		return t.expiresAt <= until
	})
	x.terms = bound.Shrink(x.terms)
	slices.SortStableFunc(expired, func(a, b leaseTerm) int { return cmp.Compare(a.expiresAt, b.expiresAt) })
	for _, t := range expired {
		unspent := x.Drop(t.holder).Unspent()
		e.assume(p, k, e.chargeSettled(p, k, unspent, t.expiresAt), t.expiresAt)
	}
	if len(x.terms) > 0 {
		e.scheduleExpiry(tableKey, x)
	}
	e.releasePending(p, k.key, x)
	return terms
}

// resetForImage moves each expiryCheckAt to the first expiry, so that the model checker does not distinguish
// states that differ only in that field.
func (e *rateEngine) resetForImage() {
	if e.pending.Len() == 0 {
		return
	}
	cow.EditIf(e.pending, func(x *pendingKey) bool { return len(x.terms) > 0 }, func(x *pendingKey) { x.expiryCheckAt = x.firstExpiry() })
	e.expiries.rebuild(e.leaseDeadlines)
}
