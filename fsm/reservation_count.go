package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Under a policy with windows, an estimate is charged like any other cost. A settlement gives back the
// difference or charges the excess, but only while the same window lasts. Under a strategy without fixed
// windows, the estimate is pending, and the real cost is charged at the settlement; see rate_pending.go.

// A countID identifies the count of one key in one window.
type countID struct {
	// table is policyState.sketchID, which changes whenever a policy begins to count anew, and which the
	// policies of a pool share.
	table string
	key   string
	// window is the result of windowCounter.windowOf, or 0 under a strategy without fixed windows.
	window clock.Millis
	// allKeys is true for the sum over all keys, whose key is "". It is never true in a hold.
	allKeys bool
}

func (id countID) ofAllKeys() countID {
	return countID{table: id.table, window: id.window, allKeys: true}
}

// A windowCounter is a keyCounter that counts in windows.
type windowCounter interface {
	// windowOf returns a positive number that identifies the window in which the key's record
	// counts at now, or 0 if the key has no record for that time. It may run concurrently with
	// itself.
	windowOf(p *policyState, key []byte, now clock.Millis) clock.Millis
	// giveBack removes n units, which a reservation was charged in the current window, from the
	// key's count.
	giveBack(p *policyState, k *resolvedKey, n escrow.Credits)
}

// countOf returns the count in which a key's units count at now. It may run concurrently with itself.
func (e *reservationEngine) countOf(p *policyState, key []byte, now clock.Millis) countID {
	id := countID{table: string(p.sketchID()), key: string(key)}
	if counter, ok := e.m.keyCounterOf(p).(windowCounter); ok {
		id.window = counter.windowOf(p, key, now)
	}
	return id
}

// reservedUnits returns how many units of a key's count at now belong to open reservations. It may run
// concurrently with itself.
func (e *reservationEngine) reservedUnits(p *policyState, key []byte, now clock.Millis) escrow.Credits {
	if len(e.reserved) == 0 {
		return 0
	}
	return e.reserved[e.countOf(p, key, now)]
}

// countOpen returns the number of open reservations that have an estimate under a policy.
func (e *reservationEngine) countOpen(p *policyState) int { return e.open[p.Name] }

// markReserved gives the reason RESERVED and a short retry time to a denied part that a settlement
// could allow. Nodes and edges cache denials with other reasons. Under a strategy without fixed
// windows, strategy.Pending sets the reason, so only LEASED_ELSEWHERE is reconsidered here.
// markReserved may run concurrently with itself.
func (e *reservationEngine) markReserved(x *part, now clock.Millis) {
	p, key, needed, d := x.policy, x.key, x.need, &x.Decision
	isUsedUp := d.Reason == strategy.ReasonLimit || d.Reason == strategy.ReasonFairShare
	if len(e.reserved) == 0 || d.Reason != strategy.ReasonLeasedElsewhere && (!isUsedUp || p.rate != nil) || x.overflows {
		return
	}
	id := e.countOf(p, key, now)
	if p.Kind == policy.FairShare { // What a tenant may use depends on all other tenants.
		id = countID{table: id.table, window: e.m.fair.currentWindow(p, now), allKeys: true}
	}
	reserved := int64(e.reserved[id])
	if reserved == 0 || needed > d.Remaining+reserved {
		return
	}
	if d.Remaining == 0 && d.Reason == strategy.ReasonLimit && p.Kind != policy.FairShare {
		// The key's debt may be larger than all that its reservations can give back.
		if s := e.m.keyCounterOf(p).usageOf(p, &x.resolvedKey, now); int64(s.Used-s.ToppedUp)-reserved+needed > d.Limit {
			return
		}
	}
	d.Reason = strategy.ReasonReserved
	d.CorrectRetryAfter(min(d.RetryAfter, strategy.MaxPendingRetry))
	d.Contract.RetryAfter = 0
}

// settleHold replaces the estimate of a hold by the real cost, at the instant at, and returns how many units the hold has
// been charged in the end. It changes no count if that is gone, because its window has ended or its policy has changed.
func (e *reservationEngine) settleHold(h *hold, estimate, cost escrow.Credits, at clock.Millis) (charged escrow.Credits) {
	p := e.m.policies.Edit([]byte(h.policy))
	if p == nil || p.deleted {
		return estimate
	}
	k := new(e.m.resolveKey(p, []byte(h.count.key), h.requested, e.m.now))
	p.Counters.countSettlement(estimate, cost)
	switch current := e.countOf(p, k.key, e.m.now); {
	case !h.refundable:
	case current != h.count && (current.window == 0 || !mutant.Active(mutant.RefundInNextWindow)):
		return estimate
	case h.count.window == 0:
		return e.m.rates.settleReserved(p, k, estimate, cost, at)
	case cost < estimate:
		e.m.keyCounterOf(p).(windowCounter).giveBack(p, k, estimate-cost)
		return cost
	}
	if cost > estimate && !p.inherited && p.Serves(policy.Charge) {
		e.m.countIncurred(p, k, cost-estimate)
		return cost
	}
	return estimate
}
