package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A counter is the engine that counts the keys of a policy: the ledger engine for fixed windows, the rate engine for the
// other strategies, the fair engine for fair shares, and the concurrency engine for the permits of reservations. A counter only counts.
// It gets the key's limit with the part, and denies the part only for lack of room. Windows, holds, blocks, onMaxKeys and shadow mode
// are stages of a charging.
type counter interface {
	keyCounter

	// locate returns the location of a key's record in the counter's table.
	locate(p *policyState, key []byte) cow.Location
	// expect notes that the record at a location will be needed soon, and prefetch loads the expected records into
	// the CPU cache; see cow.Prefetch.
	expect(at cow.Location)
	prefetch()

	// hasRecord reports whether a key already counts against maxKeys.
	hasRecord(p *policyState, key []byte) bool
	// test sets x.Decision to whether x.need units fit at now, with the Remaining from before the charge. It also sets
	// x.record, x.hasLeases, and x.balance if the part is incurred. If x is a test, test changes nothing, and may
	// run concurrently with itself.
	test(x *part, now clock.Millis)
	// mayRecall reports whether a recall of leases could make room for a part that test has denied. It changes
	// nothing, and may run concurrently with itself if x is a test.
	mayRecall(x *part, now clock.Millis) bool
	// recall recalls leases if a tested part fits only with their help. It then returns what the part must wait for, and
	// sets x.Decision to the denial for a request that cannot wait. Otherwise it returns nil.
	recall(x *part) *Wait
	// count adds x.cost to the count of a tested part, even beyond its limit, and updates x.Decision and x.balance.
	// It creates a record only if x.room is getsRecord, and counts a key that overflows in the sketch if
	// policyState.sketchesOverflow is true.
	count(x *part)
	// noteDenial is called for a part that test has denied, once that denial is final, unless the part is counted.
	noteDenial(x *part)
}

// counterOf returns the counter of a policy with a limit.
func (m *Machine) counterOf(p *policyState) counter {
	switch {
	case p.hasLedgers:
		return &m.ledgers
	case p.Kind == policy.FairShare:
		return &m.fair
	case p.takesPermits():
		return &m.concurrency
	}
	return &m.rates
}

// A resolvedKey is a key together with the limit that applies to it. Machine.resolveKey creates one.
type resolvedKey struct {
	key   []byte // may point into the entry
	limit keyLimit
	// requested is what the request has asked for; see Part.Requested. limit already reflects it.
	requested policy.Requested
	// at is the location of the key's record in the table of its counter. It is set only outside ModeTest, by the
	// code that may go on to write the record.
	at cow.Location
	// sketched is the key's usage according to the sketch, if knowsSketched is true; see Machine.testPart.
	sketched      strategy.Summary
	knowsSketched bool
	// held is the key's record if this region is its home. The home engine then takes the place of the key's counter.
	held *heldKey
}

// resolveKey returns a key with its limit at now, for a request that asks for requested. It may run concurrently with
// itself.
func (m *Machine) resolveKey(p *policyState, key []byte, requested policy.Requested, now clock.Millis) resolvedKey {
	return resolvedKey{key: key, requested: requested, limit: m.keys.limitOf(p, key, requested, now)}
}

// resolveHeldKey is like Machine.resolveKey at the key's home. now is on the root's clock.
func resolveHeldKey(h *heldKey, p *policyState, key []byte, requested policy.Requested, now clock.Millis) resolvedKey {
	return resolvedKey{key: key, requested: requested, limit: h.resolveLimit(p, key, requested, now), held: h}
}

// plainKey is like resolveKey at the time of the cluster clock, for a request that names no plan, such as a lease request.
func (m *Machine) plainKey(p *policyState, key []byte) *resolvedKey {
	return new(m.resolveKey(p, key, policy.Requested{}, m.now))
}

// testPart tests a part at now in its counter, and applies recovery holds and blocks.
func (m *Machine) testPart(x *part, now clock.Millis) {
	p := x.policy
	x.setNeed()
	m.findPayer(x, now)
	if x.held != nil {
		m.homes.test(x, now)
		x.fit = fitIf(x.Allowed && !x.isBlocked())
		return
	}
	if !x.isTest() {
		x.at = m.counterOf(p).locate(p, x.key)
	}
	x.isOnHold = m.isKeyOnHold(p, x.key, now)
	if x.isOnHold && !x.owesCost() {
		if p.Kind == policy.FairShare && !x.isTest() {
			m.fair.activateOnHold(p, &x.resolvedKey)
		}
		return
	}
	if mayBeSketched := p.Kind != policy.FairShare && !p.takesPermits(); mayBeSketched && !m.sketches.isEmpty() {
		// NB: The count must start from the same estimate as the test. Counting an earlier part may raise
		// cells that this key shares, which adds nothing to this key's own usage.
		x.sketched = m.estimateOf(p, &x.resolvedKey, now)
	}
	x.knowsSketched = true
	m.counterOf(p).test(x, now)
	x.fit = fitIf(x.Allowed && !x.isBlocked() && !x.isOnHold)
}

// isKeyOnHold reports whether a recovery hold denies the requests of a key at now. A strategy without fixed windows has
// no hold, because it treats its keys as exhausted instead; see rate_recovery.go.
func (m *Machine) isKeyOnHold(p *policyState, key []byte, now clock.Millis) bool {
	switch {
	case p.rate != nil || !p.isOnHold(nil, now):
		return false
	case p.hasLedgers:
		return p.isOnHold(m.ledgers.budgetOf(p, key), now)
	}
	return true
}

// denyOnHold sets the decision of a part during a recovery hold.
func (x *part) denyOnHold(now clock.Millis) {
	limit, end := x.limitOnHold(), x.policy.notBefore
	x.Decision = strategy.Decision{Reason: strategy.ReasonRecovering, Limit: limit, ResetAt: int64(end), RetryAfter: int64(end - now)}
	x.balance = Balance{}
	// No cost is too large for a prepaid balance, which can be topped up, or if it was incurred, because then it counts anyway.
	mayBeTooLarge := !x.isIncurred && !x.policy.IsBalance() && x.policy.Then == ""
	if mayBeTooLarge && x.need-x.ahead > limit {
		x.MarkTooLarge()
	}
}

// limitOnHold returns the limit that a part reports during a recovery hold.
func (x *part) limitOnHold() int64 {
	if x.policy.takesPermits() {
		return int64(x.limit.CreditsOr(escrow.Credits(x.policy.Concurrency.MaxLimit)))
	}
	limit := int64(x.limit.credits(x.policy))
	return min(limit, cmp.Or(x.ownLimit, limit))
}

// countPart counts the cost of a tested part, which must be above 0.
func (m *Machine) countPart(x *part) {
	if len(x.policy.members) > 1 || x.sharesCount { // An earlier part may have counted the same key in the sketch.
		x.knowsSketched = false
	}
	if x.held != nil {
		m.homes.count(x, m.HomeTime(m.now))
	} else {
		m.counterOf(x.policy).count(x)
		m.drawOnBalance(x)
	}
	if x.delegation != nil {
		m.delegations.chargeHalf(x)
	}
	if !x.policy.takesPermits() {
		x.policy.Counters.addWithoutHolder(escrow.Credits(x.cost), 0)
	}
	x.isCounted = true
	if x.room == overflows {
		m.noteGap(x.policy, GapTooManyKeys, m.now)
	}
	if x.policy.FallbackOf != "" {
		m.noteFallbackUse()
	}
}

// countIncurred counts a cost that was already spent under one limit, without a decision. The cost must be above 0.
func (m *Machine) countIncurred(p *policyState, k *resolvedKey, cost escrow.Credits) {
	m.countIncurredPart(partRequest{policy: p, resolvedKey: *k, cost: int64(cost)})
}

// countIncurredPart is like countIncurred for the policy, the key and the cost of q. In shadow mode, it draws on no balance.
func (m *Machine) countIncurredPart(q partRequest) {
	q.isIncurred, q.mustBeCounted = true, true
	parts := []part{{partRequest: q}}
	m.testPart(&parts[0], m.now)
	m.applyMaxKeys(parts)
	m.countPart(&parts[0])
}

// allocDecisions returns a slice of n zero decisions.
func (m *Machine) allocDecisions(n int) []strategy.Decision {
	return allocFromSlab(&m.scratch.decisionSlab, n, 64)
}

// allocFromSlab returns a slice of n zero values from the front of *slab. If the slab is too short,
// it is replaced by a new one of at least minSlab values, so that most calls do not allocate.
func allocFromSlab[T any](slab *[]T, n, minSlab int) []T {
	if n > len(*slab) {
		*slab = make([]T, max(n, minSlab))
	}
	d := (*slab)[:n:n]
	*slab = (*slab)[n:]
	return d
}

// countInJournal calls Machine.countPart, and adds the part's lines to the journal.
func (c *charging) countInJournal(x *part) {
	if !c.m.journal.isEnabled() {
		c.m.countPart(x)
		return
	}
	cause := JournalCause{Kind: JournalCharge, Caller: c.m.bounds.currentCaller(), DrawnBy: x.policy.Name}
	if c.isReservation() {
		cause.Kind, cause.Reservation = JournalReserve, c.m.reservations.idOf(c.m.reservations.nextNumber(), c.reservation.Nonce)
	} else if x.isIncurred {
		cause.Kind = JournalIncurred
	}
	c.m.journal.begin(cause)
	c.m.countPart(x)
	c.m.journal.flush()
}
