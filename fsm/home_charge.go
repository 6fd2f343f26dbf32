package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A request for a key that is at home passes through the same stages as at the root. Only the key's usage, record and penalty
// come from its heldKey, and its time is region.ParentState.HomeTime.

// limitAt returns the state of a held key under the limit p, in the window that contains now. The result shares the states of the
// strategy with the record, and is only for reading.
func (k *resolvedKey) limitAt(p *policyState, now clock.Millis) homeLimit {
	l := *k.held.limitUnder(p)
	l.advance(p, now)
	return l
}

// supply returns the supply of a key with fixed windows. It is that of a key without a ledger whose earlier usage is known.
func (l *homeLimit) supply(p *policyState, limit *keyLimit) supply {
	s := supply{Window: l.window, limit: limit.credits(p), unlimited: limit.Unlimited, prior: l.exact.units - l.toppedUp}
	s.capacity = escrow.Adjustments{ToppedUp: l.toppedUp}.Capacity(s.limit)
	s.subtractDebt(l.exact.units)
	return s
}

// test is like counter.test for a part whose key is held. The decision comes from the exact usage.
func (e *homeEngine) test(x *part, now clock.Millis) {
	l := x.limitAt(x.policy, now)
	e.testLimit(x, &l, now)
}

// testLimit sets the decision of a part from the exact usage in l.
func (e *homeEngine) testLimit(x *part, l *homeLimit, now clock.Millis) {
	if x.policy.rate != nil {
		x.policy.rateOf(&x.limit, nil).testPart(x, &l.exact.rate, now)
		return
	}
	e.m.ledgers.testSupply(x, nil, l.supply(x.policy, &x.limit), now)
}

// applyHalf is the stage of a charging that follows Machine.testPart at a home. If the part does not fit the home's half, applyHalf
// sets x.homeFinding to exceedsHalf or, while the root is unreachable, denies the part.
func (e *homeEngine) applyHalf(x *part, now clock.Millis) {
	p, l, parent := x.policy, x.limitAt(x.policy, now), e.m.Parent()
	fits, retry := l.test(x, min(x.unitsAtOnce(), l.ceiling), now)
	// The next charge drops the entries that have expired, and each of the others has at least one unit.
	entries := min(l.exact.rate.Entries(), int(l.exact.inUse(p, &x.limit, now)))
	// NB: A home must not merge entries to save room, because strategy.Halves.Merge needs its exact usage.
	isFull := entries >= maxHistory/len(x.held.limits) || (entries >= minHistory && !e.m.bounds.hasRoomForHistory(x.held.policy))
	// If the window is used up, then so is the root's half, and the root need not learn of more costs.
	isExhausted := p.rate == nil && l.exact.units >= max(x.unitsAtOnce(), l.ceiling)+l.toppedUp
	switch {
	case fits && !isFull, isExhausted && !x.Allowed:
	case !parent.Unreachable, isFull && x.owesCost():
		x.homeFinding = exceedsHalf
		e.askForRenewal(x)
	case x.fits():
		x.denyForOtherHalf(retry, e.m.now-parent.LastReplyAt)
	}
	overdrawsHalf := x.owesCost() && !fits && !isExhausted
	hasHigherLimit := !x.isTest() && x.unitsAtOnce() > l.ceiling
	if overdrawsHalf || hasHigherLimit {
		x.held.needsRenewal = true
	}
}

// count is like counter.count for a part whose key is held.
func (e *homeEngine) count(x *part, now clock.Millis) {
	p, h := x.policy, x.held
	l := h.limitUnder(p)
	l.advance(p, now)
	if p.rate != nil {
		p.rateOf(&x.limit, nil).addCost(x, &l.exact.rate, now)
	} else {
		x.describeCounted(nil, l.supply(p, &x.limit), now)
		l.exact.add(p, &x.limit, x.cost, now)
	}
	l.charge(x, now)
	e.countAttempt(x, l, now)
	if hasRoom, _ := l.test(x, min(x.unitsAtOnce(), l.ceiling), now); !hasRoom {
		e.askForRenewal(x)
	}
	if p.WindowOf == "" {
		h.chargedAt, h.cost, h.requested, h.hasNews = now, x.cost, x.requested, true
		h.countCharge(e.m.now)
	}
}

// askForRenewal tells the leader that the home's half has no room for a request like x, if new halves would. The leader then asks the
// root to recall the key. That saves the next request a round trip, for which it may have no time. The home does not return the key
// unasked, because it would lose the key for the whole outage if the link had just failed.
func (e *homeEngine) askForRenewal(x *part) {
	requests := int64(2)
	if x.policy.rate != nil {
		requests = minFreeRequests
	}
	if x.isTest() || !e.m.wantResults {
		return
	}
	if isWorthRenewal := x.Remaining >= requests*max(1, x.cost); isWorthRenewal && !e.m.Parent().Unreachable {
		renewal := AskedKey{Policy: x.held.policy, Key: string(x.key), Replaces: x.held.index}
		e.m.outcome.Demands = append(e.m.outcome.Demands, Demand{Ask: Ask{renewal}})
	}
}

// blockKey is like penaltyEngine.blockKey for a held key.
func (h *heldKey) blockKey(p *policyState, retryAfter, now clock.Millis) (until clock.Millis) {
	if now < h.penalty.retryAt {
		return 0
	}
	h.penalty, h.hasNews = p.newBlock(retryAfter, now), true
	h.forgetAttempts()
	return h.penalty.until
}

// usageOf is like keyCounter.usageOf for a held key.
func (*homeEngine) usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage {
	l := k.limitAt(p, now)
	if p.rate != nil {
		return p.rateOf(&k.limit, nil).usageOf(p, &k.limit, &l.exact.rate, now)
	}
	from := l.supply(p, &k.limit)
	return KeyUsage{
		Limit: from.limit, Used: l.exact.units, Adjustments: escrow.Adjustments{ToppedUp: l.toppedUp, Forgiven: l.forgiven},
		Assumed: min(l.assumed, l.exact.units), Remaining: from.remaining(nil), ResetAt: from.End,
	}
}

// forecast is like rateEngine.forecast for a held key.
func (*homeEngine) forecast(p *policyState, k *resolvedKey, cost int64, now clock.Millis) strategy.Forecast {
	return p.rateOf(&k.limit, nil).forecast(&k.held.limitUnder(p).exact.rate, cost, now)
}

// timeOfKey returns the time at which a key is evaluated when the cluster clock shows now. ok is false if the policy is inherited
// and the key is not at home here. timeOfKey may run concurrently with itself.
func (m *Machine) timeOfKey(p *policyState, key []byte, now clock.Millis) (at clock.Millis, ok bool) {
	if !p.inherited {
		return now, true
	}
	return m.HomeTime(now), m.homes.findUsable(p, key) != nil
}

// A home that is cut off spends its half before the key reaches its limit, so the exact usage would never begin a block under
// blockFor. Such a home therefore counts the key's attempts: the exact usage, plus the costs that it has refused only for its half.
// That is the usage that a central limiter would have, and the request that does not fit it begins the block. The attempts
// never travel to the root, and are the reason for no other denial.

// testAttempts is the stage of a charging that follows homeEngine.applyHalf, for a part that fits the exact usage of its key.
// It sets x.homeFinding, and denies the part if it must begin a block.
func (c *charging) testAttempts(x *part) {
	// A part with the finding exceedsHalf goes to the root, so it is no attempt. In a cut, only an incurred cost gets that finding.
	isAttempt := !x.isTest() && x.cost != 0
	if !isAttempt || x.homeFinding == exceedsHalf || !c.m.Parent().Unreachable {
		return
	}
	owner, l, trial := c.parts[x.owner].policy, x.limitAt(x.policy, c.homeNow), *x
	trial.Allowed = true
	if l.attempts != nil && owner.BlockFor > 0 {
		l.exact = *l.attempts
		c.m.homes.testLimit(&trial, &l, c.homeNow)
	}
	// As in hasExceededLimit, a request that has lowered its own limit, or has put an enforced policy into shadow mode, blocks no key.
	isDecidedAsPolicy := x.ownLimit == 0 && (!x.isShadow || owner.Shadow)
	mayBeginBlock := isDecidedAsPolicy && c.homeNow >= x.held.penalty.retryAt
	isOverLimit := !trial.Allowed && trial.Reason == strategy.ReasonLimit
	switch {
	case trial.Allowed && !x.fits():
		x.homeFinding = lacksOnlyHalf
	case mayBeginBlock && isOverLimit:
		x.homeFinding = exceedsAttempts
		if x.fits() {
			x.denyForOtherHalf(clock.Millis(trial.RetryAfter), 0)
		}
	}
}

// countRefusals adds the cost of each held part that was not counted to the attempts of its key, if the part would have been counted
// without the halves.
func (c *charging) countRefusals() {
	awaitsRoot := c.needsRoot && c.isAdmitted
	if awaitsRoot || !slices.ContainsFunc(c.parts, func(x part) bool { return x.homeFinding == lacksOnlyHalf }) {
		return
	}
	wouldPass := func(owner *part) bool {
		return !slices.ContainsFunc(c.parts, func(x part) bool {
			isEnforcedLimit := x.owner == owner.owner && !owner.policy.isTrial(x.policy)
			fitsWithoutHalves := x.fits() || x.homeFinding == lacksOnlyHalf
			return isEnforcedLimit && !fitsWithoutHalves
		})
	}
	if !c.admits(func(x *part) bool { return x.isShadow || wouldPass(x) }) {
		return
	}
	for i := range c.parts {
		x := &c.parts[i]
		owner := &c.parts[x.owner]
		mayBlock := x.held != nil && owner.policy.BlockFor > 0 && !owner.policy.isTrial(x.policy)
		isRefused := x.cost != 0 && !x.isCounted
		if !mayBlock || !isRefused || !wouldPass(owner) {
			continue
		}
		l := x.held.limitUnder(x.policy)
		l.advance(x.policy, c.homeNow)
		if l.attempts == nil {
			l.attempts = new(l.exact.clone())
		}
		c.m.homes.countAttempt(x, l, c.homeNow)
	}
}

// countAttempt adds the cost of a part to the attempts under the limit l, if those are being counted. l must have been advanced to now.
// If the root is reachable again, countAttempt forgets the attempts instead.
func (e *homeEngine) countAttempt(x *part, l *homeLimit, now clock.Millis) {
	switch {
	case l.attempts == nil:
	case !e.m.Parent().Unreachable:
		l.attempts = nil
	// NB: Merging the entries of a sliding window to save room could begin a block too early.
	case l.attempts.rate.Entries() < minHistory || e.m.bounds.hasRoomForHistory(x.held.policy):
		l.attempts.add(x.policy, &x.limit, x.cost, now)
	}
}

// forgetAttempts makes the attempts under each limit equal to the exact usage again.
func (h *heldKey) forgetAttempts() {
	for i := range h.limits {
		h.limits[i].attempts = nil
	}
}

// appendAttempts appends the attempts under each limit of h.
func appendAttempts(b []byte, h *heldKey) []byte {
	for i := range h.limits {
		attempts := h.limits[i].attempts
		b = appendBool(b, attempts != nil)
		if attempts != nil {
			b = appendUsage(b, attempts)
		}
	}
	return b
}

// attempts reads the attempts under each limit of h.
func (r *reader) attempts(h *heldKey) {
	for i := range h.limits {
		if r.bool() {
			h.limits[i].attempts = new(r.usage())
		}
	}
}
