package edge

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// Failed exchanges are retried with exponential backoff and full jitter. The upper bound of the
// delay starts at minBackoff and doubles up to maxBackoff.
const (
	minBackoff = 10 * time.Millisecond
	maxBackoff = time.Second
)

// backoffLimit returns the upper bound of the delay after a failure that follows n earlier ones.
func backoffLimit(n int) time.Duration { return min(minBackoff<<min(n, 20), maxBackoff) }

// run is the exchange loop. It sends one exchange at a time to the cluster, until ctx ends.
func (e *Edge) run(ctx context.Context) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for ctx.Err() == nil {
		attempted, err := e.attempt(ctx)
		switch {
		case err != nil:
			timer.Reset(e.backoff())
			select {
			case <-timer.C:
			case <-ctx.Done():
			}
		case !attempted:
			timer.Reset(e.idleTime())
			select {
			case <-timer.C:
			case <-e.queue.wake:
			case <-ctx.Done():
			}
		}
	}
}

// attempt sends one exchange to one node and applies the response. attempted is false if there was
// nothing to send. If the exchange fails, its keys are queued again, and the next attempt sends
// their totals as of that time.
func (e *Edge) attempt(ctx context.Context) (attempted bool, err error) {
	b := e.beginAttempt()
	if b == nil {
		return false, nil
	}
	actx, cancel := context.WithTimeout(ctx, e.cfg.AttemptTimeout)
	defer cancel()
	// Read the clock before sending, because lease deadlines are counted from this time. With a
	// later time, the edge could spend credits after their window has ended at the cluster.
	sent := e.now()
	res, err := e.exchange(actx, b.req)
	return true, e.endAttempt(b, res, err, sent, ctx.Err() != nil)
}

// idleTime returns how long the loop can sleep if no request arrives.
func (e *Edge) idleTime() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.idleFor(e.now())
}

// beginAttempt returns the next exchange, or nil if there is nothing to send.
func (e *Edge) beginAttempt() *exchangeBatch {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.buildExchange(e.now())
}

// endAttempt applies the response to b, or its error. sent is the time on the edge's clock just
// before the request was sent. canceled is true if the attempt was canceled because the edge is
// closing.
func (e *Edge) endAttempt(b *exchangeBatch, res *tkcoordv1.ExchangeResponse, err error, sent clock.Nanos, canceled bool) error {
	now := e.now()

	e.mu.Lock()
	defer e.mu.Unlock()
	err = e.finishExchange(b, res, err, sent, now, canceled)
	if !canceled {
		e.recordContact(err)
	}
	return err
}

// finishExchange applies the response to b or, if the exchange failed, queues its keys again. A
// canceled exchange does not count as a failure of the cluster. e.mu must be held.
func (e *Edge) finishExchange(b *exchangeBatch, res *tkcoordv1.ExchangeResponse, err error, sent, now clock.Nanos, canceled bool) error {
	if err == nil {
		err = e.applyResponse(b, res, sent, now)
	}
	if err != nil {
		e.requeueBatch(b)
		if !canceled {
			e.recordFailure(err, sent, now)
		}
		return err
	}
	waited := clock.Nanos(res.WaitedMs) * clock.NanosPerMilli
	e.recordSuccess(min(sent+waited, now), now)
	return nil
}

// recordSuccess records a successful exchange. It updates the round-trip time, marks the cluster as
// reachable, and resumes postponed returns of credits. sent is when the exchange was sent, on the
// edge's clock, plus the time for which the leader delayed it on purpose.
func (e *Edge) recordSuccess(sent, now clock.Nanos) {
	took := now - sent
	e.lastReplyAt = now
	if e.rtt == 0 {
		e.rtt = took
	}
	e.rtt += (took - e.rtt) / 8
	if e.unreachable.Swap(false) {
		e.log.Info("the cluster is reachable again", "attempts", e.consecutiveFailures)
	}
	if e.rejection.Swap(nil) != nil {
		e.log.Info("the cluster accepts this edge again", "attempts", e.consecutiveFailures)
	}
	e.consecutiveFailures = 0
	e.resumePostponed(now)
}

// requeueBatch puts the keys of a failed exchange back at the front of the queue.
func (e *Edge) requeueBatch(b *exchangeBatch) {
	back := make([]*Key, 0, len(b.keys)+len(e.pending))
	for _, k := range b.keys {
		k.outcomeUnknown, k.mustReport = k.outcomeUnknown || k.wantsInFlight, true
		k.state.Store(stateQueued)
		back = append(back, k)
	}
	e.pending = append(back, e.pending...)
	e.requeueConcurrencyReports(b)
	e.queue.flushNow() // A recall may be waiting for these keys, so the retry must not be delayed.
}

// recordFailure handles a failed exchange. Once exchanges have been failing for
// Config.UnavailableAfter, it marks the cluster as unreachable, unless the edge is closing.
// An error that handleSessionError handles, or that
// makes the edge switch to a new cluster, does not count as a failure.
func (e *Edge) recordFailure(err error, sent, now clock.Nanos) {
	if e.handleSessionError(err, now) {
		return
	}
	if s, ok := asOtherCluster(err); ok {
		if e.handleOtherCluster(s) {
			return
		}
		err = s
	}
	e.failures++
	if e.consecutiveFailures == 0 {
		e.failingSince = sent
	}
	e.consecutiveFailures++
	e.retryHint = retryHint(err)
	if why := reason.Of(err); why == reason.Exhausted || why == reason.Forbidden {
		e.recordRejection(err, now)
		return
	}
	if now-e.failingSince < clock.Nanos(e.cfg.UnavailableAfter) || e.closing {
		return
	}
	e.forceExchange = true // Keep retrying until the cluster responds, even if no caller is waiting.
	cause := unavailableError(err)
	e.unreachableErr.Store(&cause)
	e.rejection.Store(nil)
	if !e.unreachable.Swap(true) {
		e.log.Warn("the cluster is unreachable: the fail policy decides requests that have no credits", "fail", e.cfg.Fail, "err", err)
		e.eachConcurrencyKey(func(o *concurrencyKey) { o.review(now) })
	}
}

// recordRejection handles an exchange that the cluster rejected as a whole, because the edge's
// identity has reached its part of a bound or lacks a permission. That is not an outage. If the fail
// policy applied, a caller could switch its limits off by exhausting its own sessions.
func (e *Edge) recordRejection(err error, now clock.Nanos) {
	e.failingSince = now // The cluster has responded, so an outage can begin only from here.
	if e.closing {
		return
	}
	e.forceExchange = true // Keep retrying until the cluster accepts the edge.
	cause, _ := classifyError(err)
	if e.rejection.Swap(&cause) == nil {
		e.log.Error("the cluster rejects the exchanges of this edge: it gets no leases or shares", "err", cause)
	}
	e.unreachable.Store(false)
	e.eachConcurrencyKey(func(o *concurrencyKey) { o.review(now) })
}

// requeue queues one key of a finished exchange again, for an immediate retry.
func (e *Edge) requeue(k *Key) {
	k.mustReport = true
	k.state.Store(stateQueued)
	e.pending = append(e.pending, k)
	e.queue.flushNow()
}

// backoff returns how long to wait after a failed attempt. It returns 0 if no attempt since the
// last success has counted as a failure, for example if the session has merely ended. The delay
// does not extend past the end of Config.UnavailableAfter, so that waiting callers learn on time
// that the cluster is unreachable. The time that an overloaded node has asked for is added to it.
func (e *Edge) backoff() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.consecutiveFailures == 0 {
		return 0
	}
	pause := time.Duration(e.randN(int64(max(e.retryHint, backoffLimit(e.consecutiveFailures-1)))))
	// Retry sooner while a concurrency share may still be renewed in time.
	if e.reports.hasDue() && e.now()-e.lastReplyAt < clock.Nanos(concurrency.MaxShareTTL)*clock.NanosPerMilli {
		pause = min(pause, time.Duration(e.randN(int64(maxReportBackoff))))
	}
	if left := time.Duration(e.failingSince-e.now()) + e.cfg.UnavailableAfter; left > 0 {
		pause = min(pause, left)
	}
	return e.retryHint + pause
}
