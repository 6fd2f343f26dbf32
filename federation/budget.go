package federation

import (
	"container/list"
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/forecast"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/fairqueue"
)

// A limitID identifies a budget or a concurrency limit.
type limitID struct{ policy, key string }

// A budget is what the leader remembers about a key that is busy, or of which the region holds
// credits. From time to time the leader reviews each budget: it decides whether to request credits,
// to report or return some, or to forget the key. All instants are on the region's clock.
type budget struct {
	limitID

	// direct forecasts the demand of checks, whether the region decides or forwards them.
	// directCost is their total cost since trackedSince.
	direct     forecast.Demand
	directCost escrow.Credits
	// typicalCost is a moving average of the cost of one request.
	typicalCost float64
	// claims holds the latest lease request of each holder that got less than it wanted, and under
	// the holder 0 a check that waits for credits.
	claims map[escrow.HolderID]claim
	admitted

	// trackedSince is when the first counted request of the key arrived, and lastDemandAt is when the
	// latest one did. askedAt is when the leader last sent a lease request for the key. Before
	// pausedUntil, it requests no more credits.
	trackedSince, lastDemandAt, askedAt, pausedUntil clock.Millis
	// lastClaimAt is when a holder last sent a lease request for the key, or 0.
	lastClaimAt clock.Millis
	// askedSeq is the sequence number of the newest request to the parent that names the key.
	askedSeq uint64
	// lastReport is the newest report of the region's totals that is in flight or was answered.
	lastReport escrow.Report
	// capped is the number of free credits that the region had after the parent last granted less than
	// the region wanted. It is 0 if the parent granted everything.
	capped escrow.Credits

	// hasPendingUnits is true if the key's credits were pending units at the latest review.
	hasPendingUnits bool

	recallState
	handover

	heapHandle deadline.Handle // the position in Leader.schedule
	// queue is the queue in which the budget has waited for its review since dueAt, or nil.
	queue *fairqueue.Queue[*budget]
	place *list.Element
	dueAt clock.Millis
}

// A claim is the part of a holder's lease request that the region could not grant.
type claim struct {
	shortfall, need, expect escrow.Credits
	at                      clock.Millis
	// isNeeded is fsm.Demand.IsNeeded.
	isNeeded bool
}

const (
	// stateBytesPerBudget is the part of the region's maximum state size for which a leader may track one key. A tracked key takes up
	// to about 1 KiB outside the state, and may soon get an escrow.
	stateBytesPerBudget = 4 << 10
	// maxRequestBytes is the approximate bound on the size of the lease requests in one request to
	// the parent, and of the policies in one fsm.Mirror command. leaseRequestBytes is the estimated
	// size of one lease request without its policy name and key.
	maxRequestBytes, leaseRequestBytes = 384 << 10, 96
)

// budgetOf returns the budget with the given id, and creates it if necessary.
func (l *Leader) budgetOf(x limitID, now clock.Millis) *budget {
	b := l.budgets[x]
	if b == nil {
		b = &budget{limitID: x, trackedSince: now, lastDemandAt: now}
		l.budgets[x] = b
		l.budgetsOf[x.policy]++
	}
	return b
}

// forgetBudget removes a budget that is neither scheduled nor queued.
func (l *Leader) forgetBudget(b *budget) {
	delete(l.budgets, b.limitID)
	l.budgetsOf[b.policy]--
	if l.budgetsOf[b.policy] == 0 {
		delete(l.budgetsOf, b.policy)
	}
}

// Adopt makes the leader track and report a key of which the region was granted credits in an earlier
// term. The earlier leader may have committed a return without reporting it.
func (l *Leader) Adopt(policy, key string) {
	now := l.log.Now()
	b := l.budgetOf(limitID{policy, key}, now)
	b.reportAt = now
	l.scheduleBy(b, now)
}

// recordBudgetDemand records demand for a budget. If the key is busy, it schedules a review.
func (l *Leader) recordBudgetDemand(now clock.Millis, d *fsm.Demand) {
	b := l.budgets[limitID{d.Policy, d.Key}]
	if b == nil {
		b = l.trackIfBusy(now, d)
	}
	if b == nil {
		return
	}
	b.lastDemandAt = now
	if d.IsNeeded {
		b.quietSince, b.lostHome = now, false
	}
	if cost := float64(max(1, d.Cost)); b.typicalCost == 0 {
		b.typicalCost = cost
	} else {
		b.typicalCost += (cost - b.typicalCost) / 8
	}
	if d.Holder == 0 {
		b.directCost = min(b.directCost+d.Cost, 1<<62)
	} else {
		b.lastClaimAt = now
	}
	if d.Forwarded {
		b.forwarded = min(b.forwarded+d.Cost, escrow.MaxCredits)
	}
	if d.Shortfall == 0 {
		delete(b.claims, d.Holder)
	} else {
		if b.claims == nil {
			b.claims = make(map[escrow.HolderID]claim)
		}
		b.claims[d.Holder] = claim{shortfall: d.Shortfall, need: d.Need, expect: d.Expect, at: now, isNeeded: d.IsNeeded}
	}
	l.scheduleBy(b, now)
}

// maxBudgets returns the number of keys that the leader may track. One policy may have only as many as are still free. Keys that
// the parent recalls are exempt.
func (l *Leader) maxBudgets() (n int) {
	l.log.Query(func(m *fsm.Machine) { n = m.Settings().MaxStateBytes / stateBytesPerBudget })
	return n
}

// hasRoomForBudget reports whether the leader may track another key of the named policy.
func (l *Leader) hasRoomForBudget(policy string) bool {
	return l.budgetsOf[policy] < l.maxBudgets()-len(l.budgets)
}

// trackIfBusy counts demand for a key without a budget. If the key is busy, it returns a new budget
// with the key's earlier demand.
func (l *Leader) trackIfBusy(now clock.Millis, d *fsm.Demand) *budget {
	if d.Holder != 0 && d.Shortfall == 0 {
		return nil
	}
	if d.Need == 0 && l.homes.expectsHome(d.Policy, d.Key, now) {
		return nil
	}
	earlier, busy := l.slow.count(now, d)
	// A holder asks for no more than it has admitted, so a large request shows that the key is busy.
	busy = busy || d.Shortfall/max(1, d.Cost) >= busyRequests
	if !busy && d.Need == 0 {
		return nil
	}
	if !l.hasRoomForBudget(d.Policy) {
		return nil
	}
	b := l.budgetOf(limitID{d.Policy, d.Key}, earlier.firstAt)
	b.directCost, b.forwarded = earlier.cost, earlier.forwarded
	return b
}

// scheduleBy makes a budget due for review at the given instant, unless it is already due earlier.
func (l *Leader) scheduleBy(b *budget, at clock.Millis) {
	if b.queue == nil {
		l.schedule.Advance(&b.heapHandle, at, b)
	}
}

// queueDueBudgets moves the budgets that are due from the schedule to their queues.
func (l *Leader) queueDueBudgets(now clock.Millis) {
	for l.schedule.Due(now) {
		at, b := l.schedule.Pop()
		b.queue, b.dueAt = &l.due, at
		if b.recalled || b.reportAt != 0 {
			b.queue = &l.dueRecalled
		}
		b.place = b.queue.Push(b.policy, b)
	}
}

// takeDueBudgets removes as many budgets from the queues as fit into one request. Recalled budgets
// come first, and within each queue the policies take turns.
func (l *Leader) takeDueBudgets() (due []*budget) {
	bytes := 0
	for _, queue := range []*fairqueue.Queue[*budget]{&l.dueRecalled, &l.due} {
		for queue.Len() > 0 && len(due) < fsm.MaxLeaseRequests && bytes < maxRequestBytes {
			policy, _ := queue.NextTurn(nil)
			b := queue.Pop(policy)
			b.queue, b.place = nil, nil
			due, bytes = append(due, b), bytes+len(b.policy)+len(b.key)+leaseRequestBytes
		}
	}
	return due
}

// viewOf returns the current view of a budget. ok is false unless the region has inherited the
// budget's policy and that policy serves leases.
func (l *Leader) viewOf(m *fsm.Machine, b *budget, now clock.Millis) (v view, ok bool) {
	e := m.Escrow(b.policy, b.key)
	if e.Limit == 0 {
		return v, false
	}
	v = b.viewAt(e, now, l.estimateRootClock(m, now), l.avgRTT)
	v.draining = m.Position().Draining
	return v, true
}

// estimateRootClock estimates what the root's clock will show when a request that is sent now
// arrives. The result is the region's upper bound on that clock or, without a clock sample from
// this term, its low estimate.
func (l *Leader) estimateRootClock(m *fsm.Machine, now clock.Millis) clock.Millis {
	p := m.Parent()
	if at, ok := p.Latest(l.term, now); ok {
		return at
	}
	return p.Earliest(now)
}

// idleCredits returns the command that gives up the free credits of the keys that are idle, and all credits of those in a handover.
// Nothing is returned while the parent does not reply, because then no cluster could use the credits.
func (l *Leader) idleCredits(m *fsm.Machine, due []*budget, now clock.Millis) (idle fsm.ReturnCredits) {
	if !l.parentReplies() {
		return idle
	}
	if m.Position().Draining {
		return l.creditsToDrain(m, due, now)
	}
	for _, b := range due {
		mayBeIdle := now-b.lastDemandAt >= horizon || b.hasPendingUnits // See view.isIdle.
		if !mayBeIdle && b.offer == nil {
			continue
		}
		v, ok := l.viewOf(m, b, now)
		isHandedOver := b.offer != nil && b.isQuiet(now)
		switch {
		case !ok || v.ended:
		case isHandedOver && v.hasUnrecalledLeases():
			idle.Returns = append(idle.Returns, fsm.CreditReturn{Policy: b.policy, Key: b.key, Recall: escrow.RecallReturns})
		case min(v.Free, v.Holding.Unspent()) > 0 && (isHandedOver || v.isIdle()):
			idle.Returns = append(idle.Returns, fsm.CreditReturn{Policy: b.policy, Key: b.key})
		}
	}
	return idle
}

// hasUnrecalledLeases reports whether the region's holders have unspent credits that the parent has not recalled.
func (v *view) hasUnrecalledLeases() bool { return v.Leased > 0 && !v.Recalled }

// addLeaseRequests reviews the due budgets. It adds a lease request to q for each budget that needs
// one. Each of the others is scheduled for another review, or forgotten.
func (l *Leader) addLeaseRequests(m *fsm.Machine, q *Request, due []*budget) {
	now := q.SentAt
	for _, b := range due {
		v, ok := l.viewOf(m, b, now)
		if !ok {
			l.forgetBudget(b)
			continue
		}
		b.recalled = v.Recalled && !v.ended
		l.reviewHandover(m, &v)
		reportsNow := b.reportAt != 0 && (now >= b.reportAt || !v.AwaitsAnswers)
		if early := v.Window.End + l.rootClockMargin(m, now) - l.estimateRootClock(m, now); v.ended && early > 0 && !reportsNow {
			l.scheduleBy(b, now+early) // An earlier request could be answered for the old window.
			continue
		}
		a, inFlight := v.Report(), b.askedSeq > l.repliedSeq && !v.isPendingDue()
		a.Expect, a.TypicalCost = v.expect, escrow.Credits(b.typicalCost)
		if !inFlight {
			a.Need, a.Want = v.totalsToRequest()
		}
		switch {
		case a.Want > 0, reportsNow, v.hasReturnToReport(), !inFlight && v.needsRefresh():
			q.Leases, b.askedAt, b.askedSeq = append(q.Leases, a), now, q.Seq
			b.lastReport = escrow.Report{Window: a.Window, Used: a.Used, Returned: a.Returned}
			if reportsNow {
				b.reportAt = 0
			}
		case !inFlight && b.reportAt == 0 && v.canForget():
			l.askForLostHome(&v)
			l.forgetBudget(b)
			continue
		}
		l.scheduleBy(b, v.nextReview())
	}
}

// rootClockMargin estimates by how many ms the root's clock may be behind the result of
// Leader.estimateRootClock. The newest request may have been slower than the next one will be, and
// clocks drift.
func (l *Leader) rootClockMargin(m *fsm.Machine, now clock.Millis) clock.Millis {
	age := min(now-m.Parent().SentAt, maxHeartbeat)
	return min(l.lastRTT-l.minRTT, l.minRTT/2) + m.Rates().MaxElapsed(age) - age + clock.Resolution
}

// recordLeaseResponse updates a budget after the parent's response to its lease request has been
// committed.
func (l *Leader) recordLeaseResponse(m *fsm.Machine, req *fsm.LeaseRequest, a *fsm.LeaseResponse, now clock.Millis) {
	b := l.budgetOf(limitID{req.Policy, req.Key}, now)
	l.scheduleBy(b, now)
	if a.Err != nil {
		b.pausedUntil, b.lastReport = now+refusalPause, escrow.Report{}
		if errors.Is(a.Err, region.ErrNoEscrow) { // The parent is a region that is asking its own parent.
			b.pausedUntil = now + minHeartbeat
		}
		return
	}
	// Heartbeats must renew a lease that ends before its window. The leases of pending units have
	// requests of their own; see nextPendingRequest.
	endsBeforeWindow := a.TTL > 0 && a.TTL < a.Window.End-m.Parent().Root.Latest-clock.Resolution
	if isPending := a.ReportWithin != 0; endsBeforeWindow && !isPending {
		l.heartbeat = max(min(l.heartbeat, a.TTL/3), minHeartbeat)
	}
	v, ok := l.viewOf(m, b, now)
	if !ok {
		return
	}
	b.recalled = v.Recalled && !v.ended
	wanted := req.Want
	if a.Window.Start != req.Window { // The parent has counted the request from 0 in a new window.
		wanted -= req.Used + req.Returned
	}
	switch {
	case v.IsPending() && a.ReportWithin > 0 && v.Window == escrow.Window{}:
		b.pausedUntil, b.lastReport = now+forgottenTermPause, escrow.Report{}
	case v.ended:
		b.pausedUntil = now + clock.Resolution
	case !v.Current || v.Recalled, a.Granted < wanted && float64(v.Free) < 2*b.typicalCost:
		b.pausedUntil, b.capped = now+min(max(shortagePause, 2*l.avgRTT), v.timeLeft), 0
	case a.Granted < wanted:
		b.pausedUntil, b.capped = now+l.avgRTT, v.Free
	case req.Want > 0:
		b.capped = 0
	}
}
