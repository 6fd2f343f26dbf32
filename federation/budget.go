package federation

import (
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/forecast"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// A limitID identifies a budget or a concurrency limit.
type limitID struct{ policy, key string }

// A budget is what the leader remembers about the demand for one key. From time to time the leader
// reviews each budget: it decides whether to request credits, to return some, or to forget the key.
// All instants are on the region's clock.
type budget struct {
	limitID
	// shortfall is the number of credits that requests needed and did not get since the last review.
	shortfall escrow.Credits
	// waiting is true if a request was told to wait for the parent since the last review.
	waiting bool

	// fromHolder is true if the newest demand came from a holder, and not from a check or a debit.
	fromHolder bool
	// reportOnly is true if the newest demand was a holder's report that needed no credits.
	reportOnly bool
	// demandEnded is true if the holders have reported that they expect no demand and have no
	// unspent credits, and either other holders of the parent may need the region's surplus or the
	// window has ended. The region then keeps no spare credits. New demand resets the flag.
	demandEnded bool

	retryState

	// direct forecasts the demand of the checks and debits that the region decides, and of the
	// requests that waited at its holders; see fsm.Demand.Cost.
	direct forecast.Demand
	// directCost is the total cost, in credits, of the requests that direct covers, since
	// trackedSince.
	directCost escrow.Credits

	// trackedSince is when the leader began to track the key, and lastDemandAt is when it last saw
	// demand for the key. askedAt is when it last asked the parent about the key, and grantedAt is
	// when the grant last grew. Before noPrefetchUntil, the leader asks for more credits only if a
	// request waits.
	trackedSince, lastDemandAt, askedAt, grantedAt, noPrefetchUntil clock.Millis
	// lastReport is the newest report of the region's totals to which the parent has replied.
	lastReport escrow.Report
	// grantedBefore is the total that had been granted when the newest lease request was made.
	grantedBefore escrow.Credits

	heapHandle deadline.Handle // the position in Leader.schedule
}

const (
	// maxBudgets bounds the number of keys that a leader tracks, at about 300 bytes each. Beyond
	// the bound, it tracks only keys for which a request waits, up to twice as many.
	maxBudgets = 1 << 20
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
	}
	return b
}

// recordBudgetDemand records demand for a budget, and schedules the budget for review.
func (l *Leader) recordBudgetDemand(now clock.Millis, d *fsm.Demand) {
	x := limitID{d.Policy, d.Key}
	if len(l.budgets) >= maxBudgets && l.budgets[x] == nil && (!d.Waits || len(l.budgets) >= 2*maxBudgets) {
		return
	}
	b := l.budgetOf(x, now)
	if !b.busy {
		b.busy, b.busySince = true, now
	}
	b.fromHolder = d.Holder != 0
	b.reportOnly = b.fromHolder && d.Shortfall == 0 && d.Cost == 0 && !d.Waits
	b.demandEnded = b.demandEnded && b.reportOnly
	b.lastDemandAt, b.waiting = now, b.waiting || d.Waits
	if now < b.retryAt {
		// Waiting requests repeat their demand until retryAt, so only the largest shortfall counts,
		// and not the sum.
		b.shortfall = max(0, b.shortfall-d.Shortfall)
	}
	b.shortfall, b.directCost = min(b.shortfall+d.Shortfall, escrow.MaxCredits), min(b.directCost+d.Cost, 1<<62)
	if b.waiting {
		now = 0 // A budget with waiting requests is reviewed before all others.
	}
	l.scheduleBy(b, now)
}

// dueBudgets removes the budgets that are due from the schedule, as many as fit into one request.
func (l *Leader) dueBudgets(now clock.Millis) (due []*budget) {
	for bytes := 0; l.schedule.Due(now) && len(due) < fsm.MaxLeaseRequests && bytes < maxRequestBytes; {
		_, b := l.schedule.Pop()
		due, bytes = append(due, b), bytes+len(b.policy)+len(b.key)+leaseRequestBytes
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
	return b.viewAt(e, now, l.estimateRootClock(m, now), l.avgRTT), true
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

// surplusToReturn returns the command that gives up the credits that the region does not need.
// Nothing is returned while the parent does not reply, because then no cluster could use those
// credits.
func (l *Leader) surplusToReturn(m *fsm.Machine, due []*budget, now clock.Millis) (surplus fsm.ReturnCredits) {
	if l.failingSince != 0 || l.lastReplyAt == 0 {
		return surplus
	}
	for _, b := range due {
		if v, ok := l.viewOf(m, b, now); ok && !v.ended && (!b.waiting || v.Recalled) && v.spare > v.creditsToKeep() {
			surplus.Returns = append(surplus.Returns, fsm.CreditReturn{
				Policy: b.policy,
				Key:    b.key,
				Window: v.Window.Start,
				Keep:   v.creditsToKeep(),
			})
		}
	}
	return surplus
}

// addLeaseRequests reviews the due budgets. It adds a lease request to q for each budget that needs
// one. Each of the others is scheduled for another review, or forgotten if it is idle or its policy
// is gone.
func (l *Leader) addLeaseRequests(m *fsm.Machine, q *Request, due []*budget) {
	now := q.SentAt
	for _, b := range due {
		v, ok := l.viewOf(m, b, now)
		if !ok {
			delete(l.budgets, b.limitID)
			continue
		}
		if early := v.Window.End + l.rootClockMargin(m, now) - l.estimateRootClock(m, now); v.ended && early > 0 && v.Window.End != 0 {
			l.scheduleBy(b, now+early) // An earlier request could be answered for the old window.
			continue
		}
		if now < b.retryAt && !v.ended {
			l.scheduleBy(b, b.retryAt)
			continue
		}
		a, asks := v.leaseRequest()
		b.shortfall, b.waiting = 0, false
		if asks {
			q.Leases, b.grantedBefore = append(q.Leases, a), v.Granted
			b.askedAt, b.mayRetry = now, v.Federated && b.fromHolder && a.Want > 0
		} else {
			l.scheduleReview(&v)
		}
	}
}

// rootClockMargin estimates by how many ms the root's clock may be behind the result of
// Leader.estimateRootClock. The newest request may have been slower than the next one will be, and
// clocks drift.
func (l *Leader) rootClockMargin(m *fsm.Machine, now clock.Millis) clock.Millis {
	age := min(now-m.Parent().SentAt, maxHeartbeat)
	return min(l.lastRTT-l.minRTT, l.minRTT/2) + m.Rates().MaxElapsed(age) - age + clock.Resolution
}

// scheduleReview schedules the next review of a budget, or forgets the budget if it is idle.
func (l *Leader) scheduleReview(v *view) {
	v.busy = v.rate > 0
	switch {
	case v.ended && v.rate >= hotRate && v.Outstanding > 0:
		l.scheduleBy(v.budget, max(v.noPrefetchUntil, v.now+v.grace()))
	case !v.ended && v.retryAt != 0:
		l.scheduleBy(v.budget, max(v.askedAt+maxRetryTime, v.now+returnTime))
	case v.ended, v.rate == 0 && v.spare <= 0 && (v.directCost == 0 || v.now > v.lastDemandAt+forecastMemory):
		delete(l.budgets, v.limitID)
	case v.rate == 0:
		l.scheduleBy(v.budget, min(max(v.lastDemandAt+v.timeLeft/reviewsPerWindow, v.now+v.grace()), v.now+v.timeLeft))
	default:
		l.scheduleBy(v.budget, v.now+min(max(min(v.timeLeft, horizon)/reviewsPerWindow, v.grace()/2), v.timeLeft))
	}
}

// recordLeaseResponse updates a budget after the parent's response to its lease request has been
// committed.
func (l *Leader) recordLeaseResponse(m *fsm.Machine, req *fsm.LeaseRequest, a *fsm.LeaseResponse, now clock.Millis) {
	b := l.budgetOf(limitID{req.Policy, req.Key}, now)
	if a.Err != nil {
		b.noPrefetchUntil = now + refusalTTL
		if errors.Is(a.Err, region.ErrPending) {
			// The parent is a region that is waiting for its own parent.
			b.noPrefetchUntil = now + minHeartbeat
		}
		l.scheduleBy(b, b.noPrefetchUntil)
		l.recordRefusal(b.limitID, a.Err, now)
		return
	}
	l.scheduleBy(b, now)
	b.lastReport = (escrow.Report{Window: req.Window, Used: req.Used, Returned: req.Returned})
	if a.Window.Start != req.Window {
		b.grantedBefore = 0
	}
	if a.TTL > 0 && a.TTL < a.Window.End-m.Parent().Root.Latest-clock.Resolution {
		l.heartbeat = max(min(l.heartbeat, a.TTL/3), minHeartbeat)
	}
	v, ok := l.viewOf(m, b, now)
	b.noPrefetchUntil = 0
	if a.Granted > b.grantedBefore {
		b.grantedAt = now
	}
	switch {
	case !ok:
	case v.ended:
		b.noPrefetchUntil = now + clock.Resolution
	case a.Granted < req.Want || !v.Current || v.Recalled:
		b.noPrefetchUntil = now + v.prefetchPause()
	}
}

// scheduleBy makes a budget due for review at the given instant, unless it is already due earlier.
func (l *Leader) scheduleBy(b *budget, at clock.Millis) { l.schedule.Advance(&b.heapHandle, at, b) }
