package fsm

import (
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A ledger counts some units although nobody has reported them as admitted: written-off credits, Fleet leases, the credits that were
// leased before a recovery, the half of a lost home, and a sketch's estimate. They are ordinary spent credits for every decision. An
// assumption only remembers how many they are, so that no view shows them as used, and an operator can release them.

// An assumption describes the assumed units of one window of a key. All amounts are in [0, escrow.MaxCredits].
type assumption struct {
	// units count against the limit. released are the units that ReleaseAssumed has added to escrow.Adjustments.Forgiven.
	units, released escrow.Credits
	// inLedger is how many credits of escrow.Ledger.Used were assumed, including those that no longer count.
	inLedger escrow.Credits
	// version is the policy version at the latest change.
	version versionStamp
	// writtenOff has the latest holders that were written off, and can still report. The units of the first releasedHolders of them
	// are among released, and those of the others among units. It is never modified in place.
	writtenOff      []awaitedHolder
	releasedHolders int
	regions         regionAssumptions
}

// maxWrittenOff bounds assumption.writtenOff, which would otherwise grow with each crash during a long window.
const maxWrittenOff = 16

// regionAssumptions has the latest LeaseRequest.Assumed of each region that has reported any. It is never modified in place.
type regionAssumptions []regionAssumption

type regionAssumption struct {
	holder escrow.HolderID
	total  escrow.Credits
}

// totalOf returns the total of a holder, or 0.
func (all regionAssumptions) totalOf(h escrow.HolderID) escrow.Credits {
	if i := slices.IndexFunc(all, func(x regionAssumption) bool { return x.holder == h }); i >= 0 {
		return all[i].total
	}
	return 0
}

// with returns all with another total for a holder. A total of 0 removes the holder.
func (all regionAssumptions) with(h escrow.HolderID, total escrow.Credits) regionAssumptions {
	all = slices.DeleteFunc(slices.Clone(all), func(x regionAssumption) bool { return x.holder == h })
	if total > 0 {
		all = append(all, regionAssumption{h, total})
	}
	return all
}

// withReport returns all after the lease request a, and how many of the credits that a newly reports as used are only assumed.
func (all regionAssumptions) withReport(a *locatedRequest) (_ regionAssumptions, assumed escrow.Credits) {
	before := all.totalOf(a.holder)
	assumed = a.newlyAssumed(before)
	if assumed == 0 {
		return all, 0
	}
	return all.with(a.holder, before+assumed), assumed
}

// An assumedByHolder returns how many credits a holder of one ledger has reported as assumed. Only regions report any.
type assumedByHolder func(escrow.HolderID) escrow.Credits

// splitUsed divides a.Used, of the holder h, into the credits that are known to have been admitted and those that are assumed.
func (assumedBy assumedByHolder) splitUsed(h escrow.HolderID, a escrow.Allotment) (used, assumed escrow.Credits) {
	assumed = min(assumedBy(h), a.Used)
	return a.Used - assumed, assumed
}

// newlyAssumed returns how many of the credits that a newly reports as used are only assumed. before is the sum of the earlier results
// for the same holder and window.
func (a *locatedRequest) newlyAssumed(before escrow.Credits) escrow.Credits {
	return max(0, min(a.assumed-before, a.used-a.have.Used))
}

// assumed returns the budget's assumption for reading, or nil.
func (b *budget) assumed() *assumption { return b.stored().assumed }

// assumption returns a copy of the budget's assumption.
func (b *budget) assumption() assumption {
	if a := b.assumed(); a != nil {
		return *a
	}
	return assumption{}
}

// storeAssumption replaces the budget's assumption, without updating any sums. a may be nil.
func (b *budget) storeAssumption(a *assumption) {
	s := b.stored()
	s.assumed = a
	b.store(s)
}

// assumedUnits returns how many of the units that count against the key's limit are assumed.
func (b *budget) assumedUnits() escrow.Credits {
	return min(b.assumption().units, b.adjustments().Counted(b.spent()))
}

// shownAdjustments returns the budget's adjustments without the released units, which no reset or refund has given back.
func (b *budget) shownAdjustments() escrow.Adjustments {
	a := b.adjustments()
	a.Forgiven = max(0, a.Forgiven-b.assumption().released)
	return a
}

// setAssumption replaces the assumption of b, a budget of p that lacks no release, and updates the sums of the policy.
func (e *ledgerEngine) setAssumption(p *policyState, b *budget, a assumption) {
	sums := e.sumsOf(p)
	sums.countAssumption(b.assumed(), -1)
	a.version = e.m.currentVersion()
	b.storeAssumption(&a)
	sums.countAssumption(b.assumed(), 1)
}

// add notes that n spent credits are assumed. inLedger is how many of them count in escrow.Ledger.Used.
func (a assumption) add(n, inLedger escrow.Credits) assumption {
	a.units, a.inLedger = min(a.units+n, escrow.MaxCredits), min(a.inLedger+inLedger, escrow.MaxCredits)
	return a
}

// assume notes that n credits that b has just counted are assumed, as assumption.add does.
func (e *ledgerEngine) assume(p *policyState, b *budget, n, inLedger escrow.Credits) {
	if n > 0 {
		e.setAssumption(p, b, b.assumption().add(n, inLedger))
	}
}

// assumeCounted notes that the n units that were last counted for a key are assumed.
func (e *ledgerEngine) assumeCounted(p *policyState, key []byte, n escrow.Credits) {
	if b := e.editBudget(p, key); b != nil {
		e.assume(p, b, n, min(n, max(0, b.Used()-b.assumption().inLedger)))
	}
}

// assumeReported records the assumed credits in a region's lease request, whose totals b has just recorded, and returns their number.
func (e *ledgerEngine) assumeReported(a *locatedRequest, b *budget) escrow.Credits {
	x := b.assumption()
	regions, n := x.regions.withReport(a)
	if n > 0 {
		x.regions = regions
		e.setAssumption(a.state, b, x.add(n, n))
	}
	return n
}

// assumeWrittenOff records the accounts that a write-off has removed from b.
func (e *ledgerEngine) assumeWrittenOff(p *policyState, b *budget, holders []awaitedHolder) {
	a := b.assumption()
	for i, h := range holders {
		holders[i].assumed, a.regions = a.regions.totalOf(h.id), a.regions.with(h.id, 0)
		a = a.add(h.Unspent(), h.Unspent())
	}
	if p.hasLedgers { // A tenant's account would not follow a late report.
		a.writtenOff = slices.Concat(a.writtenOff, holders)
		excess := max(0, len(a.writtenOff)-maxWrittenOff)
		a.writtenOff, a.releasedHolders = slices.Clone(a.writtenOff[excess:]), max(0, a.releasedHolders-excess)
	}
	e.setAssumption(p, b, a)
}

// limitAssumed lowers the assumed units of b to at most counted, the number of units that still count after a reset or a refund. A
// refund thus gives back the known units before the assumed ones.
func (e *ledgerEngine) limitAssumed(p *policyState, b *budget, counted escrow.Credits) {
	if a := b.assumption(); a.units > counted {
		// A late report could no longer tell which of its units still count.
		a.units, a.writtenOff = counted, a.writtenOff[:a.releasedHolders]
		e.setAssumption(p, b, a)
	}
}

// settleWrittenOff processes a lease request from the ended session of a holder. If the holder was written off, the credits that it
// reports as used are no longer assumed, and those that it has returned are free. The rest stays assumed, because the request may be an
// old one.
//
// NB: Nothing proves who has sent the request. That gives a caller no new power, because it may lease the key's credits and report
// anything about those.
func (e *ledgerEngine) settleWrittenOff(holder escrow.HolderID, a *locatedRequest) {
	p := a.state
	if !p.ownsLedgers() {
		return
	}
	a.caller = caller{holder: holder}
	b := e.liveBudget(p, a.key)
	if b == nil || b.Window().Start != a.window {
		e.recordLateReport(a)
		return
	}
	x := b.assumption()
	i := slices.IndexFunc(x.writtenOff, func(h awaitedHolder) bool { return h.id == holder })
	if i < 0 || e.m.delegations.isDelegated(p, a.key) { // The halves of a delegated key rest on its usage at the delegation.
		return
	}
	x.writtenOff = slices.Clone(x.writtenOff)
	news := x.writtenOff[i].addReport(a)
	if news == (reportedCredits{}) {
		return
	}
	b = e.editBudget(p, a.key)
	c, resolved := b.corrections(), news.used+news.returned
	if i < x.releasedHolders { // Released units count again if they were admitted.
		x.released, c.Forgiven = max(0, x.released-resolved), max(0, c.Forgiven-resolved)
	} else {
		x.units = max(0, x.units-resolved)
	}
	x.inLedger = max(0, x.inLedger-resolved)
	e.setAssumption(p, b, x)
	b.setCorrections(c)
	b.uncount(e.sumsOf(p), b.stillCounted(news.returned))
	p.Counters.usedTotal = saturatingAdd(p.Counters.usedTotal, news.used)
	if news.returned > 0 {
		e.m.reportKeyChange(p, string(a.key))
	}
}

// lacksRelease reports whether a ReleaseAssumed was not applied to b, a budget of the policy or nil. p is nil if b is an orphan.
func (p *policyState) lacksRelease(b *budget) bool {
	if b == nil || b.assumed() == nil || p == nil {
		return false
	}
	return b.assumed().units > 0 && b.assumed().version < p.releasedBefore
}

// applyRelease forgives the assumed units of b, a budget of the policy or nil, if it lacks a release. The command has already taken
// them out of the policy's sums. The ledger's capacity follows when the ledger is next used, as after a new limit.
func (p *policyState) applyRelease(b *budget) {
	if !p.lacksRelease(b) {
		return
	}
	a, c := b.assumption(), b.corrections()
	n := min(b.assumedUnits(), escrow.MaxCredits-c.Forgiven)
	c.Forgiven += n
	b.setCorrections(c)
	a.units, a.released, a.releasedHolders = 0, min(a.released+n, escrow.MaxCredits), len(a.writtenOff)
	b.storeAssumption(&a)
}

// countAssumption adds a, which may be nil, to the sums if sign is 1, and subtracts it if sign is -1.
func (c *counters) countAssumption(a *assumption, sign escrow.Credits) {
	if a == nil {
		return
	}
	c.assumed.units.addSigned(sign * a.units)
	c.assumed.inLedgers.addSigned(sign * a.inLedger)
	c.assumed.keys += int64(sign * min(a.units, 1))
}

// checkAssumedSums returns an error if the sums of a policy do not match the assumptions of its budgets.
func (e *ledgerEngine) checkAssumedSums() error {
	want := make(map[uint32]counters)
	for _, b := range cow.All(e.budgets) { // any order: the results are sums
		sums := want[b.policy]
		sums.countAssumption(e.m.owner(b.policy).withMarks(b).assumed(), 1)
		want[b.policy] = sums
	}
	for name, p := range cow.Sorted(e.m.policies) {
		if have := e.m.countOwnerOf(p).Counters.assumed; have != want[p.id].assumed {
			return fmt.Errorf("policy %q counts the assumed units %+v, and its budgets have %+v", name, have, want[p.id].assumed)
		}
	}
	return nil
}

func appendAssumption(b []byte, a *assumption) []byte {
	b = appendNumbers(appendNumbers(b, a.units, a.released, a.inLedger), a.version)
	b = appendNumbers(appendStructs(b, a.writtenOff, appendAwaitedHolder), a.releasedHolders)
	return appendRegionAssumptions(b, a.regions)
}

func (r *reader) assumption() *assumption {
	a := &assumption{units: r.credits(), released: r.credits(), inLedger: r.credits(), version: r.versionStamp()}
	a.writtenOff = readStructs(r, maxWrittenOff, (*reader).awaitedHolder)
	a.releasedHolders, a.regions = int(r.count(uint64(len(a.writtenOff)))), r.regionAssumptions()
	return a
}

func appendRegionAssumptions(b []byte, all regionAssumptions) []byte {
	return appendStructs(b, all, func(b []byte, x *regionAssumption) []byte { return appendNumbers(appendNumbers(b, x.holder), x.total) })
}

func (r *reader) regionAssumptions() regionAssumptions {
	return readStructs(r, math.MaxInt32, func(r *reader) regionAssumption {
		return regionAssumption{escrow.HolderID(r.uvarint()), r.credits()}
	})
}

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
