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
	firstPause = 10 * time.Millisecond
	longPause  = time.Second
)

// run talks to the coordinator until ctx ends or the edge is halted.
func (e *Edge) run(ctx context.Context) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for ctx.Err() == nil {
		asked, err := e.attempt(ctx)
		switch {
		case err != nil:
			timer.Reset(e.pause())
			select {
			case <-timer.C:
			case <-ctx.Done():
			}
		case !asked:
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
func (e *Edge) attempt(ctx context.Context) (asked bool, err error) {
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
func (e *Edge) beginAttempt() *batch {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.build(e.now())
}

// endAttempt applies the response to b, or its error. sent is the edge's clock from before the request
// was sent. givenUp is true if the attempt was canceled because the edge is closing.
func (e *Edge) endAttempt(b *batch, res *tkcoordv1.ExchangeResponse, err error, sent clock.Nanos, givenUp bool) error {
	now := e.now()
	if mutant.Active(mutant.ReadLate) {
		sent = now
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	e.greet.Do(func() { close(e.greeted) })
	return e.finish(b, res, err, sent, now, givenUp)
}

// finish handles the answer to a batch, or that there was none. givenUp says that this is
// because the edge ends. mu is held.
func (e *Edge) finish(b *batch, res *tkcoordv1.ExchangeResponse, err error, sent, now clock.Nanos, givenUp bool) error {
	if err == nil {
		err = e.settle(b, res, sent, now)
	}
	if err != nil {
		e.putBack(b)
		if !givenUp {
			e.failed(err, sent, now)
		}
		return err
	}
	waited := clock.Nanos(res.WaitedMs) * clock.NanosPerMilli
	e.recovered(min(sent+waited, now), now)
	return nil
}

// recovered notes that the coordinator answered.
func (e *Edge) recovered(sent, now clock.Nanos) {
	took := now - sent
	e.answeredAt = now
	if e.rtt == 0 {
		e.rtt = took
	}
	e.rtt += (took - e.rtt) / 8
	if e.away.Swap(false) {
		e.log.Info("the coordinator answers again", "attempts", e.fails)
	}
	e.fails = 0
	e.resume(now)
}

// putBack returns the keys of a batch without answers to the front of the queue.
func (e *Edge) putBack(b *batch) {
	e.unpark(never)
	back := make([]*Key, 0, len(b.keys)+len(e.pending))
	for _, k := range b.keys {
		k.unsure = true
		k.state.Store(queued)
		back = append(back, k)
	}
	e.pending = append(back, e.pending...)
	e.putBackUses(b)
	e.queue.rush() // somebody may wait for them
}

// failed handles an attempt without answers.
func (e *Edge) failed(err error, sent, now clock.Nanos) {
	if e.sessionOver(err, now) {
		return
	}
	if s, ok := strange(err); ok {
		if e.met(s) {
			return
		}
		err = s
	}
	e.failures++
	if e.fails == 0 {
		e.failingFrom = sent
	}
	e.fails++
	if now-e.failingFrom < clock.Nanos(e.cfg.Patience) || e.retiring {
		return
	}
	e.hello = true // keeps asking, also when nobody waits for an answer, until there is one
	absence := fmt.Errorf("%w: %w", ErrUnavailable, err)
	e.absence.Store(&absence)
	if !e.away.Swap(true) {
		e.log.Warn("the coordinator is away: keys without credits are left to the fail policy", "fail", e.cfg.Fail, "err", err)
		e.everyOccupancy(func(o *occupancy) { o.review(now) })
	}
	e.collect()
	for _, k := range e.pending {
		k.wake(absence, math.MaxInt64)
	}
}

// requeue puts one key of a batch back.
func (e *Edge) requeue(k *Key) {
	k.state.Store(queued)
	e.pending = append(e.pending, k)
	e.queue.rush()
}

// pause returns how long to wait after a failed attempt. If only the session
// had ended, that is 0. It ends when Patience does, so that requests learn then
// that the coordinator is away.
func (e *Edge) pause() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.fails == 0 {
		return 0
	}
	pause := time.Duration(e.draw(int64(min(firstPause<<min(e.fails-1, 20), longPause))))
	if e.reports.any() && e.now()-e.answeredAt < clock.Nanos(concurrency.MaxShareTTL)*clock.NanosPerMilli {
		pause = min(pause, time.Duration(e.draw(int64(reportPause))))
	}
	if left := time.Duration(e.failingFrom-e.now()) + e.cfg.Patience; left > 0 {
		pause = min(pause, left)
	}
	return pause
}
