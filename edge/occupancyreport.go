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
	// abortDivisor: work has one part in so many of a ttl to stop after it was fenced.
	abortDivisor = 8
	// heartbeatPhases is at how many instants of a heartbeat edges report.
	heartbeatPhases = 5
	// lingerPerHolder is how long an urgent report may wait for those of other edges, for each of them.
	lingerPerHolder = clock.NanosPerMilli / 50
	// idleHeartbeats is after how many heartbeats without a request a key is forgotten.
	idleHeartbeats = 6
	// sampleReportInterval is how often all edges together report only so that an adaptive limit can grow.
	sampleReportInterval = 50 * clock.NanosPerMilli
)

func (o *guardKey) heartbeat() clock.Nanos {
	if o.config.Heartbeat == 0 {
		return clock.Nanos(errorCacheTTL)
	}
	return clock.Nanos(o.config.Heartbeat) * clock.NanosPerMilli
}

// nextHeartbeat returns when the next heartbeat is. All keys of an edge have theirs at the same time, so
// that they share an exchange, and so does one edge in heartbeatPhases.
func (o *guardKey) nextHeartbeat(now clock.Nanos) clock.Nanos {
	every := o.heartbeat()
	phase := every / heartbeatPhases
	now += phase // the present one may have been so early
	return o.edge.grid.alignDown(now-now%every+every, phase)
}

// onHeartbeat makes a report due, and begins the next span of the demand.
func (o *guardKey) onHeartbeat(now clock.Nanos) {
	peak, busy := o.peak.Swap(0), o.count().InUse()+o.wanted
	if peak+busy+o.permits > 0 || o.tickets > 0 {
		o.usedAt = now
	}
	o.demand.Observe(peak)
	o.demand.Rotate(busy)
	o.renew, o.heartbeatAt = true, o.nextHeartbeat(now)
}

// want returns how large a share the edge would like.
func (o *guardKey) want() int64 {
	if o.permitModeSince != 0 {
		return 0
	}
	o.demand.Observe(max(o.peak.Load(), o.count().InUse()+o.wanted+o.refused))
	return min(o.demand.Want(), o.localEstimate.Load(), concurrency.MaxMaxLimit)
}

// urgentAt returns from when a report would help somebody, never if it would only renew the share.
func (o *guardKey) urgentAt(now clock.Nanos) clock.Nanos {
	h, want, holders := o.load(), o.want(), o.lastShare.Load().Holders
	switch {
	case o.problem != nil, o.parentUnreachable:
	case now >= h.Deadline:
		return o.sentAt + min(o.sentAt, sampleReportInterval)
	case h.OwesReport(), h.LastReport.UsesSlots != (o.permitModeSince != 0):
		return now
	case h.WantsMore(want) && h.LastReport.Want < o.attainableShare(now): // else it has asked for all that it can get
		return o.sentAt + h.ReportDelay(want, holders)
	case want > h.Word.Share() && o.samples.fresh.Load():
		return o.sentAt + clock.Nanos(holders)*sampleReportInterval
	}
	return never
}

// scheduleReport lists the occupancy for the next exchange if a report is due, and sets the timer.
func (o *guardKey) scheduleReport(now clock.Nanos) {
	next := o.heartbeatAt
	switch at := o.urgentAt(now); {
	case o.reportQueued: // the answer brings the next review
	case o.renew || at <= now:
		o.reportQueued = true
		o.edge.reports.add(o)
		o.edge.queue.flushNow()
	default:
		next = min(next, at)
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

// onTimer is called by the timer. That may be too early by Config.Monotonic.
func (o *guardKey) onTimer() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.timerAt = 0
	o.review(o.edge.now())
}

// buildReport returns the use for an exchange of a holder, and whether somebody waits for the answer.
func (o *guardKey) buildReport(holder *escrow.Holder, now clock.Nanos) (u *tkcoordv1.ConcurrencyReport, urgent bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	u = &tkcoordv1.ConcurrencyReport{Policy: o.guard.policy, Key: o.key}
	o.evictIfIdle(now)
	if o.endErr != nil {
		u.Leave = true
		return u, errors.Is(o.endErr, ErrClosed)
	}
	urgent = o.urgentAt(now) <= now
	want, h := o.want(), o.load()
	h.Holder = holder.Session // 0 in its first exchange
	report := h.Report(holder.Seq, want)
	h.LastReport.UsesSlots = o.permitModeSince != 0
	u.Applied, u.InUse, u.Want, u.UsesPermits, u.Waiting = uint64(report.Applied), report.InUse, report.Want, h.LastReport.UsesSlots,
		min(o.wanted, share.MaxShare)
	o.samples.fillReport(u)
	o.renew, o.refused, o.sentAt = false, 0, now
	return u, urgent
}

// evictIfIdle forgets a key that was not used for a while. The key "" stays, so that TryAcquire finds a
// share after a quiet time.
func (o *guardKey) evictIfIdle(now clock.Nanos) {
	w := o.count()
	idle := now-o.usedAt >= idleHeartbeats*o.heartbeat() && w.InUse()+o.peak.Load()+o.wanted+o.permits == 0 && o.tickets == 0
	// NB: one step sees that nothing is in flight and takes the share away.
	if o.endErr == nil && o.key != "" && idle && o.word.CompareAndSwap(uint64(w), 0) {
		o.end(errKeyEvicted)
		o.guard.forget(o)
	}
}

// applyResponse handles the answer to the newest report, which was sent at the reading sent.
func (o *guardKey) applyResponse(wire *tkcoordv1.Share, holder *escrow.Holder, rates clock.Rates, sent clock.Nanos) {
	o.applyUpdate(func(now clock.Nanos) {
		o.reportQueued, o.problem = false, nil
		reason := wire.Problem.GetReason()
		o.parentUnreachable = reason == tkcoordv1.Reason_REASON_PARENT_UNREACHABLE
		if o.parentUnreachable || reason == tkcoordv1.Reason_REASON_PENDING {
			return // the share is not renewed
		}
		if p := wire.Problem; p != nil {
			o.problem = fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason))
			return
		}
		if terms := configOf(wire.Terms); terms != o.config {
			o.config = terms
			o.heartbeatAt = min(o.heartbeatAt, o.nextHeartbeat(now))
			o.samples.configure(o, terms)
		}
		s, h := shareOf(wire), o.load()
		h.Holder = holder.Session
		h.ApplyResponse(s, holder.Seq, sent, share.Margins{Rates: rates, AbortTime: clock.Nanos(s.TTL) * clock.NanosPerMilli / abortDivisor})
		o.publish()
		o.lastShare.Store(&s)
	})
}

// applyPush handles a share that the cluster sent by itself.
func (o *guardKey) applyPush(s share.Share) {
	o.applyUpdate(func(clock.Nanos) {
		if s.Holder != 0 && o.load().ApplyPush(s) {
			o.publish()
			o.lastShare.Store(&s)
		}
	})
}

// applyUpdate handles news from the cluster, or that there is none.
func (o *guardKey) applyUpdate(update func(now clock.Nanos)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.endErr != nil {
		return
	}
	now := o.edge.now()
	o.fence(now) // NB: first. After a pause of the process the timer may come later than an answer.
	update(now)
	o.chooseMode(now)
	o.serveWaiters(now)
	o.pruneWaiters(now)
	o.review(now)
}

func shareOf(s *tkcoordv1.Share) share.Share {
	return share.Share{
		Holder: escrow.HolderID(s.GetSession()), Generation: share.Generation(s.GetGeneration()), Share: s.GetShare(),
		Recalls: s.GetRecalls(),
		TTL:     clock.Millis(s.GetTtlMs()), Limit: s.GetLimit(), Holders: s.GetHolders(), Others: s.GetOthersInUse(),
	}
}

// configOf has the defaults for what an edge is not told.
func configOf(t *tkcoordv1.ShareTerms) concurrency.Config {
	c := concurrency.DefaultConfig()
	c.Heartbeat, c.MinLimit, c.InitialLimit, c.MaxLimit = clock.Millis(t.GetHeartbeatMs()), int(t.GetMinLimit()),
		int(t.GetMinLimit()), int(t.GetMaxLimit())
	if x := t.GetEstimator(); x != nil {
		c.InitialLimit, c.Algorithm, c.RTTWindow = int(x.InitialLimit), concurrency.Algorithm(x.Algorithm), int(x.RttWindow)
		c.Smoothing, c.Tolerance, c.BackoffRatio = x.Smoothing, x.Tolerance, x.BackoffRatio
		c.Recalibration = concurrency.Recalibration{
			Every:   clock.Millis(x.ProbeEveryMs),
			Limit:   int(x.ProbeLimit),
			Samples: int(x.ProbeSamples),
		}
		c.Aggregate, c.LocalOnly = concurrency.Aggregate(x.Aggregate), x.LocalOnly
	}
	return c
}

// isValidShare reports whether s can be the answer to a use of that session.
func isValidShare(u *tkcoordv1.ConcurrencyReport, s *tkcoordv1.Share, session uint64) bool {
	if s.GetProblem() != nil || u.Leave {
		return true
	}
	terms := configOf(s.GetTerms())
	return terms.Validate() == nil && s.Session == session && s.Generation >= max(1, u.Applied) &&
		s.Share >= 0 && s.Share <= concurrency.MaxMaxLimit && s.TtlMs > 0 && s.TtlMs <= int64(terms.ShareTTL())
}
