package federation

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// An escrow lasts for seconds of an outage, and a home for all of it. A key that has become quiet is therefore handed over from its
// escrow to a home, in three steps:
//
//  1. The region asks whether it could be the key's home, and goes on using the escrow. Only the root knows whether other sites use
//     the key, so a shared key never gets beyond this step.
//  2. If the root makes an offer, the region recalls the credits of its holders, and returns all credits.
//  3. The request that reports the last of them asks for the key. The key thus has neither an escrow nor a home for about one round trip.
//
// Each step is an ordinary return or ask, so the limit does not depend on this file.

const (
	// A key is quiet once it has averaged fewer than quietRate requests a second for quietPeriod ms.
	quietRate                = 25
	quietPeriod clock.Millis = 60_000
	// inquiryInterval is how often, in ms, the region asks whether it could be the home of a quiet key.
	inquiryInterval clock.Millis = 10_000
	// A handover is abandoned after handoverTimeout ms plus two round trips. Until then, the region repeats its ask after a round trip
	// plus handoverPause ms.
	handoverTimeout, handoverPause = 2 * escrow.RecallTimeout, minHeartbeat
)

// A quietMeter finds out for how long a key has been quiet. It is a token bucket that gains quietRate requests a second.
type quietMeter struct {
	// quietSince is when the bucket was last overdrawn, or a holder could not do without credits.
	quietSince clock.Millis
	// allowance is the number of requests in the bucket at meteredAt.
	allowance float64
	meteredAt clock.Millis
	// meteredCredits is how many credits of the window that starts at meteredWindow were spent or leased by then.
	meteredWindow  clock.Millis
	meteredCredits escrow.Credits
}

// A handover is the part of a budget that concerns its way to a home.
type handover struct {
	quietMeter
	// stack has the keys of the latest forwarded request that had this key. Leases pay for a stack only if they cover all of its keys,
	// so these keys go to their home together.
	stack fsm.Ask
	// offer is the ask for which the root has made an offer, until the handover ends at abandonAt. Otherwise it is nil.
	offer     fsm.Ask
	abandonAt clock.Millis
	// isReleased is true during a handover while the region has no unspent credits of the key.
	isReleased bool
	// lostHome is true if the escrow has cost the key its home, and no holder has needed credits since.
	lostHome bool
	// askedForHomeAt is when the region last made an inquiry or an ask for this budget, or 0.
	askedForHomeAt clock.Millis
}

// meterRequests takes the key's requests since the previous call from its quietMeter. Leased credits count as spent until they are
// returned, because a holder may report them minutes later. In a short window, holders lease much more than they spend, so the forecast
// counts instead. In a long one, the forecast of a silent holder would last for too long.
func (v *view) meterRequests() {
	elapsed, credits := float64(v.now-max(v.meteredAt, v.trackedSince)), 0.0
	if v.Window.Start != v.meteredWindow {
		v.meteredWindow, v.meteredCredits = v.Window.Start, 0
	}
	switch {
	case !v.IsPending() && v.Window.End-v.Window.Start <= horizon:
		credits = v.rate * elapsed
	case !v.ended:
		credits, v.meteredCredits = float64(v.Spent+v.Leased-v.meteredCredits), v.Spent+v.Leased
	}
	v.meteredAt = v.now
	v.allowance = min(v.allowance+quietRate*elapsed/1000-credits/max(1, v.typicalCost), quietRate*float64(quietPeriod)/1000)
	if v.allowance < 0 {
		v.allowance, v.quietSince = 0, v.now
	}
}

// isQuiet reports whether the key should go to a home.
func (b *budget) isQuiet(now clock.Millis) bool {
	return now-max(b.quietSince, b.trackedSince) >= quietPeriod
}

// reviewHandover takes the step towards a home that is due for a budget.
func (l *Leader) reviewHandover(m *fsm.Machine, v *view) {
	v.meterRequests()
	switch {
	case v.offer == nil:
		isInquiryDue := v.now-v.askedForHomeAt >= inquiryInterval && v.lastDemandAt > v.askedForHomeAt
		if isInquiryDue && !v.IsAtHome && v.isQuiet(v.now) {
			v.askedForHomeAt = v.now
			l.inquire(m, v.budget, v.now)
		}
	case v.IsAtHome:
		l.homes.rememberHandover(v.limitID, v.now)
		v.endHandover(v.now)
	case v.now >= v.abandonAt, !v.isQuiet(v.now), l.failingSince != 0, !m.MayReplaceEscrow(v.policy, v.key):
		v.endHandover(v.now)
	default:
		l.askIfReleased(v)
	}
}

// inquire asks the root whether the region could be the home of a quiet key, together with the other keys of its stack that have
// escrows. It does nothing unless all of them could do without their escrows.
func (l *Leader) inquire(m *fsm.Machine, b *budget, now clock.Millis) {
	budgets := []*budget{b}
	for _, k := range b.stack {
		if other := l.budgets[limitID{k.Policy, k.Key}]; other != nil && !slices.Contains(budgets, other) {
			budgets = append(budgets, other)
		}
	}
	var ask fsm.Ask
	for _, x := range budgets {
		if !x.isQuiet(now) || !m.MayReplaceEscrow(x.policy, x.key) {
			return
		}
		cost := max(1, int64(x.typicalCost))
		ask = append(ask, fsm.AskedKey{Policy: x.policy, Key: x.key, Cost: cost, ReplacesEscrow: true, IsInquiry: true})
	}
	l.homes.queueAsk(ask, now)
}

// acceptOffer begins the handover of the keys of an offer, unless one of them has changed since the inquiry.
func (l *Leader) acceptOffer(m *fsm.Machine, offer fsm.Ask, now clock.Millis) {
	offer = slices.Clone(offer)
	for i := range offer {
		k := &offer[i]
		k.IsInquiry = false
		b := l.budgets[limitID{k.Policy, k.Key}]
		isUnchanged := b != nil && b.offer == nil && b.isQuiet(now)
		if !isUnchanged || !m.MayReplaceEscrow(k.Policy, k.Key) {
			return
		}
	}
	for _, k := range offer {
		b := l.budgets[limitID{k.Policy, k.Key}]
		b.offer, b.abandonAt, b.askedForHomeAt = offer, now+handoverTimeout+2*l.avgRTT, 0
		l.scheduleBy(b, now)
	}
}

// askIfReleased asks for the keys of a handover if the region has given up the credits of all of them. The parent executes the lease
// requests of an exchange before its asks.
func (l *Leader) askIfReleased(v *view) {
	v.isReleased = v.ended || v.Holding.Unspent() == 0
	if v.isReleased && !v.ended && v.HasUnreported(v.lastReport) {
		v.reportAt = v.now
	}
	isAskDue := v.now-v.askedForHomeAt >= v.roundTrip+handoverPause
	if v.isReleased && isAskDue && !l.usesEscrow(v.offer) {
		v.askedForHomeAt = v.now
		l.homes.queueAsk(v.offer, v.now)
	}
	l.scheduleBy(v.budget, v.now+handoverPause)
}

// endHandover ends a handover. If the key is not at home, it gets an escrow again, for at least quietPeriod.
func (b *budget) endHandover(now clock.Millis) {
	b.offer, b.isReleased, b.quietSince = nil, false, now
}

// askForLostHome asks for a key whose budget is about to be forgotten, if the escrow has cost the key its home. The key may be idle, so
// the ask has the form of a repeated one, which the root does not count as a use of the key.
func (l *Leader) askForLostHome(v *view) {
	if v.lostHome && !v.IsAtHome && !v.draining {
		k := fsm.AskedKey{Policy: v.policy, Key: v.key, Cost: max(1, int64(v.typicalCost)), ReplacesEscrow: true, DeferredFor: 1}
		l.homes.queueAsk(fsm.Ask{k}, v.now)
	}
}

// rememberHandover records that a key has given up its escrow. The entry shares the bound and the lifetime of the candidates.
func (t *homeTracker) rememberHandover(id limitID, now clock.Millis) {
	t.remember(^t.hashKey(id.policy, id.key), candidate{forwardedAt: now}, now)
}

// noteLostHomes handles the delegations that have ended. A key that has lost the home of a recent handover gets an escrow again,
// without earning it anew. A key that another site uses now and then would otherwise be worse off than with a permanent escrow.
func (l *Leader) noteLostHomes(ended []fsm.DelegationID, now clock.Millis) {
	for _, id := range ended {
		if b := l.budgets[limitID{id.Policy, id.Key}]; b != nil {
			b.lostHome = true
			continue
		}
		hash := l.homes.hashKey(id.Policy, id.Key)
		if _, hadEscrow := l.homes.find(^hash); !hadEscrow {
			continue
		}
		returnsSoon := l.homes.deferred[hash] != nil
		l.log.Query(func(m *fsm.Machine) { returnsSoon = returnsSoon || m.IsHomeOf(id.Policy, id.Key) })
		if !returnsSoon && l.hasRoomForBudget(id.Policy) {
			l.scheduleBy(l.budgetOf(limitID{id.Policy, id.Key}, now), now)
		}
	}
}
