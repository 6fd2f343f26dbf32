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
	// abortShare: work has one part in so many of a ttl to stop after it was fenced.
	abortShare = 8
	// beatPhases is at how many instants of a heartbeat edges report.
	beatPhases = 5
	// patiencePerHolder is how long an urgent report may wait for those of other edges, for each of them.
	patiencePerHolder = clock.NanosPerMilli / 50
	// idleBeats is after how many heartbeats without a request a key is forgotten.
	idleBeats = 6
	// samplePause is how often all edges together report only so that an adaptive limit can grow.
	samplePause = 50 * clock.NanosPerMilli
)

func (o *occupancy) heartbeat() clock.Nanos {
	if o.terms.Heartbeat == 0 {
		return clock.Nanos(longQuiet)
	}
	return clock.Nanos(o.terms.Heartbeat) * clock.NanosPerMilli
}

// nextBeat returns when the next heartbeat is. All keys of an edge have theirs at the same time, so
// that they share an exchange, and so does one edge in beatPhases.
func (o *occupancy) nextBeat(now clock.Nanos) clock.Nanos {
	every := o.heartbeat()
	phase := every / beatPhases
	now += phase // the present one may have been so early
	return o.edge.grid.before(now-now%every+every, phase)
}

// beat makes a report due, and begins the next span of the demand.
func (o *occupancy) beat(now clock.Nanos) {
	peak, busy := o.peak.Swap(0), o.count().InUse()+o.wanted
	if peak+busy+o.permits > 0 || o.tickets > 0 {
		o.usedAt = now
	}
	o.demand.Observe(peak)
	o.demand.Rotate(busy)
	o.renew, o.beatAt = true, o.nextBeat(now)
}

// want returns how large a share the edge would like.
func (o *occupancy) want() int64 {
	if o.queuesAt != 0 {
		return 0
	}
	o.demand.Observe(max(o.peak.Load(), o.count().InUse()+o.wanted+o.refused))
	return min(o.demand.Want(), o.own.Load(), concurrency.MaxMaxLimit)
}

// urgentAt returns from when a report would help somebody, never if it would only renew the share.
func (o *occupancy) urgentAt(now clock.Nanos) clock.Nanos {
	h, want, holders := o.load(), o.want(), o.fleet.Load().Holders
	switch {
	case o.problem != nil, o.cutOff:
	case now >= h.Deadline:
		return o.sentAt + min(o.sentAt, samplePause)
	case h.OwesReport(), h.LastReport.UsesSlots != (o.queuesAt != 0):
		return now
	case h.WantsMore(want) && h.LastReport.Want < o.prospect(now): // else it has asked for all that it can get
		return o.sentAt + h.ReportDelay(want, holders)
	case want > h.Word.Share() && o.samples.fresh.Load():
		return o.sentAt + clock.Nanos(holders)*samplePause
	}
	return never
}

// plan lists the occupancy for the next exchange if a report is due, and sets the timer.
func (o *occupancy) plan(now clock.Nanos) {
	next := o.beatAt
	switch at := o.urgentAt(now); {
	case o.listed: // the answer brings the next review
	case o.renew || at <= now:
		o.listed = true
		o.edge.reports.add(o)
		o.edge.queue.rush()
	default:
		next = min(next, at)
	}
	if until := o.holding.Deadline; until > now {
		next = min(next, until)
	}
	switch {
	case o.timer == nil:
		o.timer = time.AfterFunc(time.Duration(next-now), o.ring)
	case next != o.timerAt:
		o.timer.Reset(time.Duration(next - now))
	}
	o.timerAt = next
}

// ring is called by the timer. That may be too early by Config.Monotonic.
func (o *occupancy) ring() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.timerAt = 0
	o.review(o.edge.now())
}

// report returns the use for an exchange of a holder, and whether somebody waits for the answer.
func (o *occupancy) report(as *escrow.Holder, now clock.Nanos) (u *tkcoordv1.ConcurrencyReport, urgent bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	u = &tkcoordv1.ConcurrencyReport{Policy: o.guard.policy, Key: o.key}
	o.leave(now)
	if o.over != nil {
		u.Leave = true
		return u, errors.Is(o.over, ErrClosed)
	}
	urgent = o.urgentAt(now) <= now
	want, h := o.want(), o.load()
	h.Holder = as.Session // 0 in its first exchange
	told := h.Report(as.Seq, want)
	h.LastReport.UsesSlots = o.queuesAt != 0
	u.Applied, u.InUse, u.Want, u.UsesPermits, u.Waiting = uint64(told.Applied), told.InUse, told.Want, h.LastReport.UsesSlots,
		min(o.wanted, share.MaxShare)
	o.samples.report(u)
	o.renew, o.refused, o.sentAt = false, 0, now
	return u, urgent
}

// leave forgets a key that was not used for a while. The key "" stays, so that TryAcquire finds a
// share after a quiet time.
func (o *occupancy) leave(now clock.Nanos) {
	w := o.count()
	idle := now-o.usedAt >= idleBeats*o.heartbeat() && w.InUse()+o.peak.Load()+o.wanted+o.permits == 0 && o.tickets == 0
	// NB: one step sees that nothing is in flight and takes the share away.
	if o.over == nil && o.key != "" && idle && o.word.CompareAndSwap(uint64(w), 0) {
		o.end(errLeft)
		o.guard.forget(o)
	}
}

// answered handles the answer to the newest report, which was sent at the reading sent.
func (o *occupancy) answered(wire *tkcoordv1.Share, as *escrow.Holder, rates clock.Rates, sent clock.Nanos) {
	o.hear(func(now clock.Nanos) {
		o.listed, o.problem = false, nil
		reason := wire.Problem.GetReason()
		o.cutOff = reason == tkcoordv1.Reason_REASON_PARENT_UNREACHABLE
		if o.cutOff || reason == tkcoordv1.Reason_REASON_PENDING {
			return // the share is not renewed
		}
		if p := wire.Problem; p != nil {
			o.problem = fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason))
			return
		}
		if terms := termsOf(wire.Terms); terms != o.terms {
			o.terms = terms
			o.beatAt = min(o.beatAt, o.nextBeat(now))
			o.samples.follow(o, terms)
		}
		s, h := shareOf(wire), o.load()
		h.Holder = as.Session
		h.ApplyResponse(s, as.Seq, sent, share.Margins{Rates: rates, AbortTime: clock.Nanos(s.TTL) * clock.NanosPerMilli / abortShare})
		o.publish()
		o.fleet.Store(&s)
	})
}

// pushed handles a share that the cluster sent by itself.
func (o *occupancy) pushed(s share.Share) {
	o.hear(func(clock.Nanos) {
		if s.Holder != 0 && o.load().ApplyPush(s) {
			o.publish()
			o.fleet.Store(&s)
		}
	})
}

// hear handles news from the cluster, or that there is none.
func (o *occupancy) hear(news func(now clock.Nanos)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.over != nil {
		return
	}
	now := o.edge.now()
	o.fence(now) // NB: first. After a pause of the process the timer may come later than an answer.
	news(now)
	o.chooseMode(now)
	o.serve(now)
	o.sift(now)
	o.review(now)
}

func shareOf(s *tkcoordv1.Share) share.Share {
	return share.Share{
		Holder: escrow.HolderID(s.GetSession()), Generation: share.Generation(s.GetGeneration()), Share: s.GetShare(),
		Recalls: s.GetRecalls(),
		TTL:     clock.Millis(s.GetTtlMs()), Limit: s.GetLimit(), Holders: s.GetHolders(), Others: s.GetOthersInUse(),
	}
}

// termsOf has the defaults for what an edge is not told.
func termsOf(t *tkcoordv1.ShareTerms) concurrency.Config {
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

// possibleShare reports whether s can be the answer to a use of that session.
func possibleShare(u *tkcoordv1.ConcurrencyReport, s *tkcoordv1.Share, session uint64) bool {
	if s.GetProblem() != nil || u.Leave {
		return true
	}
	terms := termsOf(s.GetTerms())
	return terms.Validate() == nil && s.Session == session && s.Generation >= max(1, u.Applied) &&
		s.Share >= 0 && s.Share <= concurrency.MaxMaxLimit && s.TtlMs > 0 && s.TtlMs <= int64(terms.ShareTTL())
}
