package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Whatever uses a delegated key at the root recalls it. A request is admitted from the root's half if it fits, and otherwise
// waits for the return. Leases, reservations, resets, refunds and revocations of top-ups need the whole key.

// ErrHomeUnreachable refuses a reset, a refund or a revocation for a key whose home has not returned it in time.
var ErrHomeUnreachable = errors.New("only the key's home region knows its usage, and that region does not answer")

// quietPeriod is for how many ms no other site must have used a key before the root delegates it again.
const quietPeriod clock.Millis = 60_000

// regionOwnerPrefix begins the name of a region as the caller of a command.
const regionOwnerPrefix = "region "

// RegionOwner returns the caller for the commands that the named region forwards; see OnBehalf. The root tells by it which
// site uses a key.
func RegionOwner(name string) bound.Owner { return bound.Named(regionOwnerPrefix + name) }

func isRegionOwner(o bound.Owner) bool { return strings.HasPrefix(string(o), regionOwnerPrefix) }

// currentSite returns the name of the region that has forwarded the current command, or "".
func (e *delegationEngine) currentSite() string {
	name, isRegion := strings.CutPrefix(string(e.m.bounds.currentCaller().Root()), regionOwnerPrefix)
	if r := e.m.regionNamed(name); isRegion && r != nil {
		return r.Name
	}
	return ""
}

// noteSite records that a site, which is a region or "", uses the key at now.
func (d *delegation) noteSite(site string, now clock.Millis) {
	if site != d.lastSite {
		d.noteOtherSite(d.lastUseAt)
		d.keepUntil(d.leasedUntil)
	}
	d.lastSite, d.lastUseAt = site, now
}

// noteOtherSite records that a site other than the key's latest user has used the key at the given time.
func (d *delegation) noteOtherSite(usedAt clock.Millis) {
	d.sharedUntil = min(max(d.sharedUntil, usedAt+quietPeriod), clock.MaxInstant)
}

func (d *delegation) keepUntil(t clock.Millis) {
	d.keptUntil = min(max(d.keptUntil, t), clock.MaxInstant)
}

// renews reports whether the root would delegate the key to its home again, if the key returned at now.
func (d *delegation) renews(now clock.Millis) bool {
	isNeededAtRoot := d.isAwaited || now < max(d.keptUntil, d.sharedUntil, d.leasedUntil)
	return d.lastSite == d.home && !isNeededAtRoot
}

// markRecalled recalls a delegation that is not recalled yet, in the next replies to its home.
func (e *delegationEngine) markRecalled(tableKey string, d *delegation) {
	d.recalledAt, d.waitUntil = max(1, e.m.now), e.m.now
	if home := e.m.regionNamed(d.home); home != nil && !e.m.isSilent(home) {
		// The return takes two round trips if the notice is lost or overtakes the delegation.
		d.waitUntil = e.m.after(escrow.RecallTimeout + min(2*home.RoundTrip, escrow.RecallTimeout))
	}
	e.indexRecall(tableKey, d)
}

// recall calls markRecalled and sends the home a notice, unless the delegation is recalled already.
func (e *delegationEngine) recall(d *delegation, key []byte) {
	if d.recalledAt != 0 {
		return
	}
	e.markRecalled(string(delegationKey(nil, d.policy, key)), d)
	e.m.outcome.Recalls = append(e.m.outcome.Recalls, Recall{
		Policy: d.policy, Key: string(key), EdgeID: RegionEdgeID(d.home), Delegation: d.index, Renews: d.renews(e.m.now),
	})
}

// awaitReturn recalls a delegation, and returns the wait for it. It returns nil if the home has had enough time to answer.
func (e *delegationEngine) awaitReturn(d *delegation, key []byte) *Wait {
	if d.recalledAt == 0 || e.m.now < d.waitUntil {
		d.isAwaited = true
	}
	e.recall(d, key)
	if e.m.now >= d.waitUntil {
		return nil
	}
	return newKeyWait(d.policy, key, d.waitUntil)
}

// newKeyWait returns the Wait for a key that is on its way between its home and the root.
func newKeyWait(policyName string, key []byte, deadline clock.Millis) *Wait {
	return &Wait{
		Budget: BudgetID(delegationKey(nil, policyName, key)), Policy: policyName, Key: string(key), Cost: 1, Deadline: deadline,
	}
}

// isReturning reports whether a key has been recalled from its home.
func (e *delegationEngine) isReturning(p *policyState, key []byte) bool {
	d := e.find(p, key)
	return d.isActive() && d.recalledAt != 0
}

// keepAtRoot prevents the next delegation of a part's key for a while, if the key is delegated or has recently been.
func (e *delegationEngine) keepAtRoot(x *part) {
	if d := e.edit(x.policy, x.key); d != nil {
		d.keepUntil(e.m.now + quietPeriod)
	}
}

// applyHalf is the stage of a charging that follows Machine.testPart at the root. If the part's key is delegated, it denies the
// part unless that fits the root's half, and recalls the key. needsWholeKey is true if no half may pay for the part.
// hasNothingLeftAtHome is true if the key's home has forwarded the request and reports no remaining units.
func (e *delegationEngine) applyHalf(x *part, needsWholeKey, hasNothingLeftAtHome bool) {
	d, now := e.edit(x.policy, x.key), e.m.now
	if d == nil {
		return
	}
	d.noteSite(e.currentSite(), now)
	if needsWholeKey {
		d.keepUntil(now + quietPeriod)
	}
	if !d.isActive() {
		return
	}
	x.delegation, x.hasLeases = d, true
	h := d.halfUnder(e.m.countOwnerOf(x.policy))
	fits, retry := h.test(x, x.unitsAtOnce(), now)
	fits = fits && !needsWholeKey
	// The home may have used more than half of a lower limit, and a reachable home can tell.
	hasLowerLimit := x.unitsAtOnce() < h.ceiling
	// The home can also tell whether it has blocked the key. A home that only needs new halves has tested for a block before it
	// forwarded the request. But the home forwards the request despite a block if the blocked part, such as an alternative, cannot
	// deny the request by itself.
	mayBeBlocked := x.policy.BlockFor > 0 && (!d.renews(now) || hasNothingLeftAtHome)
	needsHome := !fits || hasLowerLimit || mayBeBlocked
	if x.fits() && needsHome {
		x.returnWait = e.awaitReturn(d, x.key)
	}
	e.recall(d, x.key)
	needsOtherHalf := !fits || x.returnWait != nil
	if x.fits() && needsOtherHalf {
		x.denyForOtherHalf(retry, now-d.recalledAt)
	}
}

// testHalf takes the place of applyHalf in ModeTest, and may run concurrently with itself. It assumes that a return would make
// room, unless the key's home has already failed to answer a recall by now.
func (e *delegationEngine) testHalf(x *part, now clock.Millis) {
	d := e.find(x.policy, x.key)
	if !d.isActive() {
		return
	}
	x.hasLeases = true
	isHomeSilent := d.recalledAt != 0 && now >= d.waitUntil
	if !x.fits() || !isHomeSilent {
		return
	}
	scratch := delegation{halves: slices.Clone(d.halves)}
	if fits, retry := scratch.halfUnder(e.m.countOwnerOf(x.policy)).test(x, x.unitsAtOnce(), now); !fits {
		x.denyForOtherHalf(retry, now-d.recalledAt)
	}
}

// chargeHalf charges the cost of a counted part to the root's half.
func (e *delegationEngine) chargeHalf(x *part) {
	h := x.delegation.halfUnder(e.m.countOwnerOf(x.policy))
	h.charge(x, e.m.now)
	e.m.bounds.limitHistory(x.policy.delegatedName(), &h.doubled.rate)
	h.charged = min(h.charged+escrow.Credits(x.cost), escrow.MaxCredits)
	if x.policy.keepsPeriods() {
		h.costs.add(min(h.window.End, clock.MaxInstant), escrow.Credits(x.cost))
	}
}

// awaitReturns makes a charge with incurred costs wait if the root's half cannot decide one of them, and reports whether it has.
// Nothing is counted then. Only the whole usage tells whether such a cost exceeds the limit, and whether it begins a block. The same
// holds for what a balance must pay; see charging.awaitCredits.
func (c *charging) awaitReturns(res *Result) bool {
	if !c.hasIncurredCost || c.noWait {
		return false
	}
	mayWait := func(q requestedPart) bool {
		awaitsLeases := q.policy.Then != "" && c.m.hasCreditsElsewhere(q.policy, q.key, c.now)
		return q.isIncurred && (awaitsLeases || c.m.delegations.isDelegated(q.policy, q.key))
	}
	if !slices.ContainsFunc(c.requested, mayWait) {
		return false
	}
	var denial strategy.Decision
	ahead := make(map[keyOfPolicy]int64)
	for i := range c.requested {
		q := &c.requested[i]
		if !mayWait(*q) {
			continue
		}
		id := keyOfPolicy{q.policy, string(q.key)}
		c.addPart(q).ahead = ahead[id]
		ahead[id] = min(ahead[id]+q.cost, strategy.MaxCost)
		c.addWindows()
		for j := range c.parts {
			x := &c.parts[j]
			c.testPart(x)
			if x.delegation != nil && x.policy.BlockFor > 0 { // A home forwards an incurred cost even if it has blocked the key.
				x.returnWait = c.m.delegations.awaitReturn(x.delegation, x.key)
			}
			if x.returnWait != nil {
				res.Wait, denial = x.returnWait, x.Decision
			}
		}
		c.dropParts()
	}
	for i := 0; res.Wait != nil && i < len(c.requested); i++ {
		c.report(res, i, denial, Balance{})
	}
	return res.Wait != nil
}

// recallForLease notes that a holder at a site wants credits of a key, and reports whether it must wait because the key is
// delegated. A silent holder could spend its credits after the halves were renewed, so a delegated key is never leased.
func (e *delegationEngine) recallForLease(p *policyState, key []byte, site string) bool {
	d := e.edit(p, key)
	if d == nil {
		return false
	}
	d.noteSite(site, e.m.now)
	d.leasedUntil = e.m.after(quietPeriod)
	if d.isActive() {
		e.recall(d, key)
	}
	return d.isActive()
}

// recallForChange recalls a key that was paused or whose record has changed, so that its home does not go on without the change.
func (e *delegationEngine) recallForChange(p *policyState, key []byte, liftsPenalty bool) {
	if d := e.edit(p, key); d.isActive() {
		d.isChanged, d.liftsPenalty = true, d.liftsPenalty || liftsPenalty
		e.recall(d, key)
	}
}

// topUpHalf gives the root's half all n credits of a top-up, and recalls the key.
func (e *delegationEngine) topUpHalf(p *policyState, k *resolvedKey, n escrow.Credits) {
	if d := e.edit(p, k.key); d.isActive() {
		h := d.halfUnder(e.m.countOwnerOf(p))
		h.advance(p, e.m.now)
		h.ownTopUps = min(h.ownTopUps+n, escrow.MaxCredits)
		e.recallForChange(p, k.key, false)
	}
}

// recallForAdjustment returns the wait for the key of any AdjustKey but a top-up, if the key is delegated. It fails with
// ErrHomeUnreachable if the command cannot wait any longer.
func (e *delegationEngine) recallForAdjustment(p *policyState, c *AdjustKey) (*Wait, error) {
	d := e.edit(p, []byte(c.Key))
	if !d.isActive() || c.Kind == TopUp {
		return nil, nil
	}
	if wait := e.awaitReturn(d, []byte(c.Key)); wait != nil && !c.NoWait {
		return wait, nil
	}
	advice := "raise the key's limit"
	if c.Kind == RevokeTopUp {
		advice = "block the key"
	}
	return nil, fmt.Errorf("region %q: %w; nothing has changed, so try again when it is back, or %s", d.home, ErrHomeUnreachable, advice)
}

// A recovered root does not know which keys the lost root has delegated, and no delegation expires. A home stops deciding its
// keys when it meets the new generation, and returns them. Until every region has done so or was declared destroyed, the root
// delegates nothing, and its recovery holds begin anew at least every holdExtension.

// holdExtension is the least time, in ms, for which a hold lasts after policyDelegation.homesAwaitedAt.
const holdExtension clock.Millis = 1000

// awaitsHomes reports whether a region may still decide keys that a lost generation of this cluster has delegated.
func (s *state) awaitsHomes() bool {
	return s.recovery.At != 0 && slices.ContainsFunc(s.Regions(), func(r RegionState) bool { return r.MayHoldLostKeys })
}

// beginAwaitingHomes prepares the recovery of a root whose clock will start at the given time. It needs the delegations of the state
// that is being recovered.
func (m *Machine) beginAwaitingHomes(at clock.Millis) {
	m.review, m.holdsExtendedAt = review{}, 0
	hasHomes := m.regions.markLostKeys(m.DelegatedKeys)
	cow.EditAll(m.policies, func(p *policyState) {
		hadHomes := p.homesAwaitedAt != 0 || m.bounds.delegationsOf(cmp.Or(p.WindowOf, p.Name)) > 0
		p.policyDelegation = policyDelegation{}
		if hasHomes && hadHomes { // The policy may no longer be one that delegates.
			p.homesAwaitedAt = at
		}
	})
}

// continueHoldsForHomes extends the holds before they can end.
func (m *Machine) continueHoldsForHomes() {
	if m.now >= m.holdsExtendedAt+holdExtension {
		m.extendHoldsForHomes()
	}
}

// extendHoldsForHomes makes the hold of each policy that may have lost delegations count from now, if the root still waits for
// a region.
func (m *Machine) extendHoldsForHomes() {
	if !m.awaitsHomes() {
		return
	}
	m.holdsExtendedAt = m.now
	var onHold []string
	for name, p := range cow.Sorted(m.policies) {
		owner := m.lookUpPolicy([]byte(p.delegatedName()))
		mayHaveHomes := p.homesAwaitedAt != 0 || (owner != nil && owner.Delegates())
		if p.hasHalves() && mayHaveHomes && !m.hasEndedHoldOf(p) {
			onHold = append(onHold, name)
		}
	}
	// The state of a key with incurred costs includes the usage that the hold has assumed so far, and must follow the hold.
	incurred := m.rates.takeStatesOf(onHold)
	for _, name := range onHold {
		p := m.editPolicy([]byte(name))
		p.homesAwaitedAt = m.now
		p.notBefore = max(p.notBefore, m.holdEnd(p, 0))
		m.setUsageAfterRecovery(p)
	}
	m.rates.chargeIncurred(incurred)
}

// mergeLostKey takes back a key that the lost root has delegated. The key gets the higher of the home's usage and the recovered
// one, from which it continues if its policy is reopened.
func (ops delegator) mergeLostKey(k *DelegatedKey) {
	m, owner := ops.m, ops.m.editPolicy([]byte(k.Policy))
	if owner == nil || !owner.isListed() {
		return
	}
	at := max(m.now, k.chargedAt) // The recovery may have set the clock back.
	for _, p := range owner.limitsOf(m.editPolicy) {
		home := k.limitUnder(p)
		if home == nil || !p.hasHalves() {
			continue
		}
		limit := k.resolveLimit(p, []byte(k.Key), k.requested, at)
		home.advance(p, at)
		ops.mergePeriods(p, []byte(k.Key), home, &windowCosts{})
		ops.raiseUsage(p, ops.resolveAtRoot(p, k.Key, k.requested), home.exact.inUse(p, &limit, at)-home.assumed)
	}
}
