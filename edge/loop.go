package edge

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// Pauses between attempts that fail: full jitter below 10 ms, doubled each time,
// up to a second.
const (
	minBackoff = 10 * time.Millisecond
	maxBackoff = time.Second
)

// run talks to the coordinator until ctx ends or the edge is halted.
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

// attempt makes one exchange with one node and handles the answers. asked is
// false if there was nothing to ask. If it fails, the keys stay queued, and the
// next attempt sends their totals as they are then.
func (e *Edge) attempt(ctx context.Context) (attempted bool, err error) {
	b := e.beginAttempt()
	if b == nil {
		return false, nil
	}
	actx, cancel := context.WithTimeout(ctx, e.cfg.AttemptTimeout)
	defer cancel()
	// NB: read the clock before sending. Deadlines are counted from this reading;
	// with a later one credits could be spent after the window has ended at the
	// cluster.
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

// endAttempt applies the response to b, or its error. sent is the edge's clock from before the request
// was sent. givenUp is true if the attempt was canceled because the edge is closing.
func (e *Edge) endAttempt(b *exchangeBatch, res *tkcoordv1.ExchangeResponse, err error, sent clock.Nanos, canceled bool) error {
	now := e.now()
	if mutant.Active(mutant.ReadLate) {
		sent = now
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	e.firstAttemptOnce.Do(func() { close(e.firstAttemptDone) })
	return e.finishExchange(b, res, err, sent, now, canceled)
}

// finishExchange handles the answer to a batch, or that there was none. givenUp says that this is
// because the edge ends. mu is held.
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

// recordSuccess notes that the coordinator answered.
func (e *Edge) recordSuccess(sent, now clock.Nanos) {
	took := now - sent
	e.lastReplyAt = now
	if e.rtt == 0 {
		e.rtt = took
	}
	e.rtt += (took - e.rtt) / 8
	if e.unreachable.Swap(false) {
		e.log.Info("the coordinator answers again", "attempts", e.consecutiveFailures)
	}
	e.consecutiveFailures = 0
	e.resumePostponed(now)
}

// requeueBatch returns the keys of a batch without answers to the front of the queue.
func (e *Edge) requeueBatch(b *exchangeBatch) {
	e.unpark(never)
	back := make([]*Key, 0, len(b.keys)+len(e.pending))
	for _, k := range b.keys {
		k.outcomeUnknown = true
		k.state.Store(stateQueued)
		back = append(back, k)
	}
	e.pending = append(back, e.pending...)
	e.requeueConcurrencyReports(b)
	e.queue.flushNow() // somebody may wait for them
}

// recordFailure handles an attempt without answers.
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
	if now-e.failingSince < clock.Nanos(e.cfg.UnavailableAfter) || e.closing {
		return
	}
	e.forceExchange = true // keeps asking, also when nobody waits for an answer, until there is one
	cause := fmt.Errorf("%w: %w", ErrUnavailable, err)
	e.unreachableErr.Store(&cause)
	if !e.unreachable.Swap(true) {
		e.log.Warn("the coordinator is away: keys without credits are left to the fail policy", "fail", e.cfg.Fail, "err", err)
		e.eachGuardKey(func(o *guardKey) { o.review(now) })
	}
	e.drainQueue()
	for _, k := range e.pending {
		k.wake(cause, math.MaxInt64)
	}
}

// requeue puts one key of a batch back.
func (e *Edge) requeue(k *Key) {
	k.state.Store(stateQueued)
	e.pending = append(e.pending, k)
	e.queue.flushNow()
}

// backoff returns how long to wait after a failed attempt. If only the session
// had ended, that is 0. It ends when Patience does, so that requests learn then
// that the coordinator is away.
func (e *Edge) backoff() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.consecutiveFailures == 0 {
		return 0
	}
	pause := time.Duration(e.randN(int64(min(minBackoff<<min(e.consecutiveFailures-1, 20), maxBackoff))))
	if e.reports.hasDue() && e.now()-e.lastReplyAt < clock.Nanos(concurrency.MaxShareTTL)*clock.NanosPerMilli {
		pause = min(pause, time.Duration(e.randN(int64(maxReportBackoff))))
	}
	if left := time.Duration(e.failingSince-e.now()) + e.cfg.UnavailableAfter; left > 0 {
		pause = min(pause, left)
	}
	return pause
}
