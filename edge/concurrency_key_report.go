package edge

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
)

const (
	// abortDivisor sets how long work has to stop after its share was fenced: 1/abortDivisor of the
	// share's TTL.
	abortDivisor = 8
	// heartbeatPhases is the number of instants in each heartbeat interval at which edges send
	// their reports.
	heartbeatPhases = 5
	// lingerPerHolder, multiplied by the number of holders, is how long the leader may delay an
	// urgent report in order to commit it together with those of other edges.
	lingerPerHolder = clock.NanosPerMilli / 50
	// idleHeartbeats is the number of heartbeat intervals without a request after which a non-empty
	// key is evicted.
	idleHeartbeats = 6
	// sampleReportInterval is the average interval, over all edges together, between reports whose
	// only purpose is to deliver latency samples so that an adaptive limit can grow. It also serves
	// as the pause between the reports of a key that has no valid share.
	sampleReportInterval = 50 * clock.NanosPerMilli
	// The average interval between an edge's reports of a changed need is intervalPerHolder times the
	// number of holders, and at least minReportInterval. All edges together therefore send at most
	// 2,000 such reports a second. An edge that has been quiet may send reportBurst of them at once.
	intervalPerHolder = clock.NanosPerMilli / 2
	minReportInterval = 25 * clock.NanosPerMilli
	reportBurst       = 4
)

// heartbeatInterval returns the time between two regular reports of the key. Until the cluster has
// sent the policy's settings, it is errorCacheTTL.
func (o *concurrencyKey) heartbeatInterval() clock.Nanos {
	if o.config.Heartbeat == 0 {
		return clock.Nanos(errorCacheTTL)
	}
	return clock.Nanos(o.config.Heartbeat) * clock.NanosPerMilli
}

// nextHeartbeat returns the time of the key's next heartbeat, on the edge's clock. All keys of an
// edge with the same interval have their heartbeats at the same time, so that they share an
// exchange. The time is aligned to the cluster clock, so that about one in heartbeatPhases edges
// reports at the same instant.
func (o *concurrencyKey) nextHeartbeat(now clock.Nanos) clock.Nanos {
	every := o.heartbeatInterval()
	phase := every / heartbeatPhases
	// Alignment may have moved the current heartbeat up to one phase earlier, so skip past its
	// nominal time.
	now += phase
	return o.edge.grid.alignDown(now-now%every+every, phase)
}

// onHeartbeat marks a report as due, and starts a new measurement interval of the key's demand.
func (o *concurrencyKey) onHeartbeat(now clock.Nanos) {
	peak, busy := o.peak.Swap(0), o.count().InUse()+o.wanted
	if peak+busy+o.permits > 0 || o.tickets > 0 {
		o.usedAt = now
	}
	o.demand.Observe(peak)
	o.demand.Rotate(busy)
	o.renew, o.heartbeatAt = true, o.nextHeartbeat(now)
}

// want returns the size of the share that the edge requests for this key.
func (o *concurrencyKey) want() int64 {
	if o.permitModeSince != 0 {
		return 0
	}
	o.demand.Observe(max(o.peak.Load(), o.count().InUse()+o.wanted+o.refused))
	return min(o.demand.Want(), o.localEstimate.Load(), concurrency.MaxMaxLimit)
}

// need returns the part of want that the edge cannot spare: its requests in flight and waiting.
func (o *concurrencyKey) need(want int64) int64 {
	if o.usedTryAcquire {
		return want
	}
	return min(want, o.count().InUse()+o.wanted)
}

// reportInterval returns the average time between two reports of a changed need.
func (o *concurrencyKey) reportInterval() clock.Nanos {
	return max(minReportInterval, clock.Nanos(o.lastShare.Load().Holders)*intervalPerHolder)
}

// urgentAt returns the time, on the edge's clock, at which the key should send a report ahead of
// its heartbeat, for example to get a larger share or to confirm a smaller one. It returns the
// constant never if an early report would not help.
func (o *concurrencyKey) urgentAt(now clock.Nanos) clock.Nanos {
	h, want, holders := o.loadHolding(), o.want(), o.lastShare.Load().Holders
	need, last, inUse := o.need(want), &h.LastReport, h.Word.InUse()
	paced := o.pacedUntil - (reportBurst-1)*o.reportInterval()
	isLimiting := want > h.Word.Share() || want >= o.lastShare.Load().Limit
	switch {
	case o.problem != nil, o.parentUnreachable:
		// An early report would fail again, so wait for the heartbeat.
	case now >= h.Deadline:
		// The key has no valid share. Its first report (sentAt is 0) is due immediately, and later
		// ones after a short pause.
		return o.sentAt + min(o.sentAt, sampleReportInterval)
	case h.OwesReport(), h.LastReport.UsesSlots != (o.permitModeSince != 0):
		return now
	case need > max(h.Word.Share(), last.Need()) && (!o.full || need > 2*last.Need()):
		// The edge needs more. At a full limit, only a large increase changes its fair part.
		return paced
	case o.contendedAt != 0 && last.InUse > max(inUse, h.Word.Share()):
		return paced // Capacity that the cluster has recalled has become free.
	case o.contendedAt != 0 && need < last.Need() && need < h.Word.Share():
		return paced // Other edges may need the idle part of the share.
	case need > h.Word.Share() && o.wanted > 0 && !o.full:
		// The cluster knows the need, but has neither met it nor said that the limit is full.
		return max(paced, o.sentAt+o.gracePeriod())
	case o.full && need <= h.Word.Share() && last.Need() > h.Word.Share():
		// Withdraw the unmet need, unless more calls are about to be rejected.
		return max(paced, o.refusedAt+o.reportInterval())
	case isLimiting && o.samples.fresh.Load():
		return o.sentAt + clock.Nanos(holders)*sampleReportInterval
	}
	return never
}

// scheduleReport queues the key for the next exchange if a report is due, and sets the timer for
// the next review.
func (o *concurrencyKey) scheduleReport(now clock.Nanos) {
	next := o.heartbeatAt
	switch at := o.urgentAt(now); {
	case o.reportQueued: // The response to the queued report triggers the next review.
	case o.renew || at <= now:
		o.reportQueued = true
		o.edge.reports.add(o)
		o.edge.queue.flushNow()
	default:
		next = min(next, at)
	}
	if c := o.firstExcessWaiter(); c != nil && o.full {
		next = min(next, c.Value.(*slotWaiter).since+o.gracePeriod())
	}
	if until := o.holding.Deadline; until > now {
		next = min(next, until)
	}
	switch {
	case o.timer == nil:
		o.timer = time.AfterFunc(time.Duration(next-now), o.onTimer)
	case next != o.timerAt:
		o.timer.Reset(time.Duration(next - now))
	}
	o.timerAt = next
}

// onTimer is the timer's callback. The timer may fire early according to Config.Monotonic, so
// onTimer clears timerAt to make review set the timer again.
func (o *concurrencyKey) onTimer() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.timerAt = 0
	o.review(o.edge.now())
}

// buildReport returns the key's concurrency report for the exchange that holder is about to send.
// urgent is true if the leader should delay the response only briefly; see lingerPerHolder.
func (o *concurrencyKey) buildReport(holder *escrow.Holder, now clock.Nanos) (u *tkcoordv1.ConcurrencyReport, urgent bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	u = &tkcoordv1.ConcurrencyReport{Policy: o.limiter.policy, Key: o.key}
	o.evictIfIdle(now)
	if o.endErr != nil {
		u.Leave = true
		return u, errors.Is(o.endErr, ErrClosed)
	}
	urgent = o.urgentAt(now) <= now
	want, h := o.want(), o.loadHolding()
	h.Holder = holder.Session // The session is 0 in the holder's first exchange.
	report := h.Report(holder.Seq, want)
	h.LastReport.UsesSlots = o.permitModeSince != 0
	u.Applied, u.InUse, u.Want, u.UsesPermits, u.Waiting = uint64(report.Applied), report.InUse, report.Want, h.LastReport.UsesSlots,
		min(o.wanted, share.MaxShare)
	u.Spare = max(0, report.Want-max(o.need(want), report.InUse))
	h.LastReport.Spare = u.Spare
	o.samples.fillReport(u, now)
	o.full = o.full && h.LastReport.Need() > h.Word.Share()
	// Heartbeats and acknowledgements are never delayed, so bound the debt that they can run up.
	o.pacedUntil = min(max(o.pacedUntil, now)+o.reportInterval(), now+reportBurst*o.reportInterval())
	o.renew, o.refused, o.sentAt = false, 0, now
	return u, urgent
}

// evictIfIdle evicts the key if it has been unused for idleHeartbeats heartbeat intervals. The
// empty key is never evicted, so that TryAcquire still finds a share after an idle period.
func (o *concurrencyKey) evictIfIdle(now clock.Nanos) {
	w := o.count()
	idle := now-o.usedAt >= idleHeartbeats*o.heartbeatInterval() && w.InUse()+o.peak.Load()+o.wanted+o.permits == 0 && o.tickets == 0
	if o.endErr != nil || o.key == "" || !idle {
		return
	}
	// A single compare-and-swap both confirms that no request is in flight and sets the share to 0.
	if o.word.CompareAndSwap(uint64(w), 0) {
		o.end(errKeyEvicted)
		o.limiter.forget(o)
	}
}

// applyResponse applies the cluster's response to the key's latest report, which was sent at time
// sent on the edge's clock.
func (o *concurrencyKey) applyResponse(wire *tkcoordv1.Share, holder *escrow.Holder, rates clock.Rates, sent clock.Nanos) {
	o.applyUpdate(func(now clock.Nanos) {
		o.reportQueued, o.problem = false, nil
		reason := wire.Problem.GetReason()
		o.parentUnreachable = reason == tkcoordv1.Reason_REASON_PARENT_UNREACHABLE
		if o.parentUnreachable || reason == tkcoordv1.Reason_REASON_NO_ESCROW {
			return // The region has no share to grant yet, so the edge's share is not renewed.
		}
		if p := wire.Problem; p != nil {
			o.problem = fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason))
			return
		}
		o.limiter.isPerKey.Store(wire.Terms.GetPerKey())
		if terms := configOf(wire.Terms); terms != o.config {
			o.config = terms
			o.heartbeatAt = min(o.heartbeatAt, o.nextHeartbeat(now))
			o.samples.configure(o, terms)
		}
		s, h := shareOf(wire), o.loadHolding()
		h.Holder = holder.Session
		h.ApplyResponse(s, holder.Seq, sent, share.Margins{
			Rates:     rates,
			AbortTime: clock.Nanos(s.TTL) * clock.NanosPerMilli / abortDivisor,
		})
		o.publish()
		o.lastShare.Store(&s)
		if s.Generation == h.Applied {
			o.blocked = s.Blocked
		}
		o.repliedAt, o.full = now, s.Full && s.Share >= h.Word.Share() // A push may have overtaken the response.
		if s.Contended {
			o.contendedAt = now
		} else if sent > o.contendedAt {
			o.contendedAt = 0
		}
	})
}

// applyPush applies a share that the cluster pushed over the Watch stream.
func (o *concurrencyKey) applyPush(s share.Share) {
	o.applyUpdate(func(now clock.Nanos) {
		if s.Contended {
			o.contendedAt = now
		}
		if before := o.count().Share(); s.Holder != 0 && o.loadHolding().ApplyPush(s) {
			o.full, o.blocked = o.full && s.Share <= before, s.Blocked
			// A fixed limit is part of the settings, which only a response brings.
			if !o.config.Adaptive() && s.Limit != o.lastShare.Load().Limit {
				o.renew = true
			}
			o.publish()
			o.lastShare.Store(&s)
		}
	})
}

// applyUpdate locks the key and calls update, which applies a message from the cluster. It then
// serves or rejects the waiters according to the new state.
func (o *concurrencyKey) applyUpdate(update func(now clock.Nanos)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.endErr != nil {
		return
	}
	now := o.edge.now()
	// Fence before the update. After a process pause, a response may be handled before the timer
	// fires, and must not hide that the share had expired.
	o.fence(now)
	update(now)
	o.chooseMode(now)
	o.serveWaiters(now)
	o.redirectWaiters(now)
	o.review(now)
}

func shareOf(s *tkcoordv1.Share) share.Share {
	return share.Share{
		Holder: escrow.HolderID(s.GetSession()), Generation: share.Generation(s.GetGeneration()), Share: s.GetShare(),
		Recalls: s.GetRecalls(), Contended: s.GetContended(), Full: s.GetFull(), Blocked: s.GetBlocked(),
		TTL: clock.Millis(s.GetTtlMs()), Limit: s.GetLimit(), Holders: s.GetHolders(), Others: s.GetOthersInUse(),
	}
}

// configOf converts the concurrency settings that the cluster sent. Settings that the cluster does
// not send to edges keep their defaults.
func configOf(t *tkcoordv1.ShareTerms) concurrency.Config {
	c := concurrency.DefaultConfig()
	c.Heartbeat, c.MinLimit, c.InitialLimit, c.MaxLimit = clock.Millis(t.GetHeartbeatMs()), int(t.GetMinLimit()),
		int(t.GetMinLimit()), int(t.GetMaxLimit())
	c.LocalOnly = t.GetLocalOnly()
	if x := t.GetEstimator(); x != nil {
		c.InitialLimit, c.Algorithm, c.RTTWindow = int(x.InitialLimit), concurrency.Algorithm(x.Algorithm), int(x.RttWindow)
		c.Smoothing, c.Tolerance, c.BackoffRatio = x.Smoothing, x.Tolerance, x.BackoffRatio
		c.Aggregate = concurrency.Aggregate(x.Aggregate)
	}
	return c
}

// isValidShare reports whether s is a plausible response to the concurrency report u of the given
// session.
func isValidShare(u *tkcoordv1.ConcurrencyReport, s *tkcoordv1.Share, session uint64) bool {
	if s.GetProblem() != nil || u.Leave {
		return true
	}
	terms := configOf(s.GetTerms())
	if terms.Validate() != nil {
		return false
	}
	answersReport := s.Session == session && s.Generation >= max(1, u.Applied)
	hasValidSize := s.Share >= 0 && s.Share <= concurrency.MaxMaxLimit
	hasValidTTL := s.TtlMs > 0 && s.TtlMs <= int64(terms.ShareTTL())
	return answersReport && hasValidSize && hasValidTTL
}
