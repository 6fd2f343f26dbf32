package sim

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file checks G8. The oracle knows what was really admitted, and which holders really had trouble
// answering, so it does not rely on the owner's record of a recall.

const (
	// promptly is the time within which a healthy system commits an entry, delivers a notice and completes
	// an exchange. A holder for which all of these are prompt can answer a recall in time.
	promptly = 150 * time.Millisecond
	// recoverWithin is how long after its last trouble a holder may still have recalled credits. It covers
	// the SDK's backoff and the replacement of a Watch stream.
	recoverWithin = 4 * time.Second
	// denialLifetime is how long an edge may repeat a denial, on its own clock.
	denialLifetime = time.Second
)

// A holding is the oracle's copy of one holder's totals at the owner.
type holding struct {
	edge   *edge
	holder escrow.HolderID
	escrow.Allotment
	// incarnation is that of the edge when it was granted the credits.
	incarnation uint64
	// spent is what the holder has really admitted, whether or not it has reported that.
	spent escrow.Credits
	// leaseEnd is when the holder's lease ends, on the cluster clock without its steps.
	leaseEnd millis
}

// A session is the oracle's record of the latest exchange of an edge that the owner has accepted.
type session struct {
	holder escrow.HolderID
	// seenAt is the time of the exchange, on the cluster clock without its steps.
	seenAt millis
}

// recordTotals enters the totals of a lease request that the owner has accepted, and its grant. now excludes the clock's steps.
func (o *window) recordTotals(c *call, i int, holder escrow.HolderID, a *fsm.LeaseResponse, now millis) {
	k := slices.IndexFunc(o.holders, func(h holding) bool { return h.holder == holder })
	if k < 0 && a.Granted == 0 {
		return
	}
	if k < 0 {
		k, o.holders = len(o.holders), append(o.holders, holding{edge: c.edge, holder: holder, incarnation: c.request.Incarnation})
	}
	h := &o.holders[k]
	h.Granted, h.leaseEnd = max(h.Granted, a.Granted), max(h.leaseEnd, now+a.TTL+1)
	if q := c.request.LeaseRequests[i]; millis(q.WindowStartMs) == o.start {
		h.Used, h.Returned = max(h.Used, escrow.Credits(q.Used)), max(h.Returned, escrow.Credits(q.Returned))
	}
}

// mayBeWrittenOff reports whether the holder's session and lease may both have ended at the cluster time now.
func (b *oracle) mayBeWrittenOff(h *holding, now millis) bool {
	now -= b.stepped // A step postpones the ends of leases and sessions.
	s := b.sessions[h.edge]
	return now >= h.leaseEnd && (s.holder != h.holder || now-s.seenAt > b.w.cfg.SessionIdle)
}

// couldNotAnswer reports whether anything may have kept a holder from answering a recall lately.
func (h *holding) couldNotAnswer() bool {
	e, w := h.edge, h.edge.w
	return e.steps.Holder().Incarnation != h.incarnation || e.fails > 0 ||
		e.inFlight != nil && w.now-e.inFlight.began > promptly ||
		w.now-max(w.troubledAt, e.troubledAt, e.pausedUntil, e.replacedUntil) < recoverWithin
}

// recordDecision enters the result of a strict check at the cluster time now, and checks the reason of a
// denial. A check that waits for a recall has not been decided yet.
func (b *oracle) recordDecision(c *strictCheck, res *fsm.Result, now millis, e *entry) {
	if res.Err != nil || res.Wait != nil {
		return
	}
	w, d, id := b.w, &res.Decisions[0], c.account.id
	w.res.Checks++
	if d.Allowed {
		b.admitStrictly(id, c.cost, d, now, e)
		return
	}
	w.res.Denials++
	w.record("deny", id, int64(d.Reason), int64(c.cost), d.ResetAt)
	var admitted, stuck, ended escrow.Credits
	if o := b.open[id]; o != nil && o.end == b.finalEnd(id, millis(d.ResetAt)) {
		admitted = o.admitted
		for i := range o.holders {
			h := &o.holders[i]
			if h.couldNotAnswer() {
				stuck += h.Unspent()
			}
			if b.mayBeWrittenOff(h, now) {
				ended += h.Granted - h.Returned - h.spent // admitted already has the rest of the write-off.
			}
		}
	}
	limit, opens := escrow.Credits(d.Limit), b.opens[c.account.policy]
	continuesLost := b.reopened && now-b.stepped < w.policyOf(c.account.policy).Cadence.At(b.at).End
	switch {
	case d.Reason == strategy.ReasonTooLarge && c.cost > limit:
	case d.Reason == strategy.ReasonRecovering && now < opens:
	case d.Reason == strategy.ReasonLimit && admitted+ended+c.cost > limit:
	case d.Reason == strategy.ReasonLeasedElsewhere && stuck > 0 && admitted+stuck+c.cost > limit:
	case (d.Reason == strategy.ReasonLimit || d.Reason == strategy.ReasonLeasedElsewhere) && continuesLost:
		// The window continues one of the lost cluster, and also counts what that cluster had granted.
	default:
		w.fail("budget %d: a cost of %d is denied with the reason %v; %d of %d were admitted, and holders in trouble have %d (G8)",
			id, c.cost, d.Reason, admitted, limit, stuck)
	}
}

// A denial is one that an edge has received from the owner.
type denial struct {
	cost   escrow.Credits
	reason strategy.Reason
	// until is the real time at which the edge must have stopped repeating the denial. An edge that has
	// lost its cluster may repeat a denial with the reason LIMIT until retryAt.
	until, retryAt time.Duration
}

// rememberDenial notes a denial that the owner decided at the real time made.
func (a *account) rememberDenial(cost escrow.Credits, d strategy.Decision, made, now time.Duration) {
	onSlowClock := func(d time.Duration) time.Duration { return made + d + d/40 } // An edge's clock is at most 2 % slow.
	next := denial{cost, d.Reason, onSlowClock(denialLifetime), onSlowClock(time.Duration(d.RetryAfter) * time.Millisecond)}
	if d.Reason != strategy.ReasonTooLarge {
		next.until = min(next.until, next.retryAt)
	}
	a.denials = slices.DeleteFunc(a.denials, func(old denial) bool { return max(old.until, old.retryAt) < now })
	a.denials = append(a.denials, next)
}

// checkRepeatedDenial checks that a denial which an edge gave by itself repeats a recent denial of the
// owner, for the same cost or a lower one.
func (w *world) checkRepeatedDenial(e *edge, a *account, cost escrow.Credits, reason strategy.Reason) {
	if reason.Undecided() {
		return
	}
	w.res.Denials++
	cutOff := reason == strategy.ReasonLimit && e.fails > 0
	if !slices.ContainsFunc(a.denials, func(d denial) bool {
		return d.reason == reason && d.cost <= cost && (w.now <= d.until || cutOff && w.now <= d.retryAt)
	}) {
		w.fail("budget %d: edge %d denies a cost of %d with the reason %v by itself; the owner's recent denials are %+v (G8)",
			a.id, e.id, cost, reason, a.denials)
	}
}
