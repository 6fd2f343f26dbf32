package edge

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Wait blocks until a request for n units (1 if n <= 0) of the named key is admitted, charges the
// request, and returns nil. It is meant for callers of another party's rate-limited API, and works under
// every policy that [Limiter.Check] serves. Under a leaky bucket it returns at the request's turn.
//
// The callers that wait for one key at this edge are served in order of arrival. Only the first of them
// asks the cluster, at the retry time of its denial, or earlier if the key is topped up, reset or
// unblocked, or its limit is raised. Callers that the limit covers together may proceed in any order.
// Allow and Check do not queue, and never leave units to waiting callers. The edges that wait for one
// key get about equal parts of its limit, however far they are from the cluster that owns it.
//
// Wait fails without waiting any longer:
//
//   - with [ErrNeverAllowed] if n exceeds the key's limit or prepaid balance, or the key is blocked without an end;
//   - with [ErrDeadlineTooSoon] once the retry time and the callers ahead show that the request cannot
//     be admitted before the deadline of ctx;
//   - with the error of ctx when ctx ends, and with [ErrClosed] when the edge is closed;
//   - with the errors of [Key.Check]. Wait outlasts a failover. After a longer outage it returns
//     [ErrUnavailable], or nil if [Config.Fail] admits the request.
//
// A call that fails charges nothing, unless it ends while its request is at the cluster, or after a
// leaky bucket has admitted the request and before its turn. To keep the second case rare, Wait
// joins the queue of a leaky bucket only 50 ms before its turn. It joins earlier only if a caller at this
// edge has recently lost a turn to another one. In shadow mode, Wait does not wait for the limit.
func (l *Limiter) Wait(ctx context.Context, key string, n int64) error {
	return wait(ctx, Part{Limiter: l, Key: key, Cost: n})
}

// wait implements Wait for the request p.
func wait(ctx context.Context, p Part) error {
	e := p.Limiter.edge
	if e.onDecision == nil {
		return waitForAdmission(ctx, p, nil)
	}
	start := e.now()
	last := lastCheck{at: start}
	err := waitForAdmission(ctx, p, &last)
	last.Allowed = err == nil
	part := EventPart{Policy: p.Limiter.policy, Key: keyName(p.Key), Plan: p.Plan, Cost: p.Cost}
	e.emit(singleEvent(OpCheck, part, last.Decision, err), start, last.at)
	return err
}

// A lastCheck is the latest decision on a waiting request, with its time on the edge's clock.
type lastCheck struct {
	Decision
	at clock.Nanos
}

// waitForAdmission blocks until the request p is admitted or fails. It stores each decision in last,
// unless last is nil.
func waitForAdmission(ctx context.Context, p Part, last *lastCheck) error {
	l, e := p.Limiter, p.Limiter.edge
	if err := ctx.Err(); err != nil {
		return err
	}
	callersKey := p.Key
	p.Key, p.Cost = keyName(p.Key), max(p.Cost, 1)
	maySpendAtOnce := p.Plan == "" && l.waits.count.Load() == 0 // The request must not overtake a waiter.
	if k := l.keys.find(p.Key); k != nil && maySpendAtOnce && k.spend(e.now(), p.Cost) {
		if last != nil {
			last.Decision = k.localDecision(last.at)
		}
		return nil
	}
	w := &waiter{callersKey: callersKey, cost: min(p.Cost, int64(escrow.MaxCredits)+1), deadline: never, turn: make(chan error, 1)}
	if deadline, ok := ctx.Deadline(); ok {
		w.deadline = e.now() + clock.Nanos(min(time.Until(deadline), maxDuration))
	}
	l.waits.join(w, p, e)
	remaining, err := w.await(ctx, p, last)
	l.waits.leave(w, remaining)
	return err
}

// await checks the request p at each turn of w, until the request is admitted or fails. It returns how
// many units further waiters can expect to be admitted at once.
func (w *waiter) await(ctx context.Context, p Part, last *lastCheck) (remaining int64, err error) {
	l, e := p.Limiter, p.Limiter.edge
	for denials := 0; ; denials++ {
		select {
		case err = <-w.turn:
		case <-ctx.Done():
			return 0, ctx.Err()
		case <-e.halted:
			err = ErrClosed
		}
		if err != nil {
			return 0, waitError(p, err)
		}
		at := e.now()
		s := stack{{Part: p, maxDelay: w.maxDelay(denials >= 2 || l.isContended(p.Key, at), at), waiter: w}}
		s[0].Key = w.callersKey
		s.attempt(ctx)
		c := &s[0]
		if last != nil {
			*last = lastCheck{c.Decision, at}
		}
		switch {
		case c.Allowed && c.delayed: // The other places in a leaky bucket are in the future.
			return 0, nil
		case c.Allowed:
			return c.Remaining, nil
		case c.err != nil:
			return 0, cmp.Or(ctx.Err(), c.err)
		case c.Source == FromExchange && l.changedSince(p.Key, c.decidedAt):
			l.waits.pause(w, waitEstimate{retryAt: e.now() + staleRetryDelay})
			continue
		case c.waitingNeverHelps():
			return 0, waitError(p, fmt.Errorf("%w: %d units are denied with the reason %v", ErrNeverAllowed, p.Cost, c.Reason))
		}
		l.recordWaitDenial(p.Key, &c.Decision, denials)
		estimate := newWaitEstimate(&c.Decision, l.paces.Load(), e.now())
		if err := estimate.checkDeadline(w, 0, e.now()); err != nil {
			return 0, waitError(p, err)
		}
		l.waits.pause(w, estimate)
		if !e.unreachable.Load() && l.changedSince(p.Key, c.decidedAt) {
			l.waits.retryKey(p.Key) // The notice has arrived while the waiter was still running.
		}
	}
}

func waitError(p Part, err error) error {
	return fmt.Errorf("wait for %q under policy %q: %w", abbreviate(p.Key), abbreviate(p.Limiter.policy), err)
}

const (
	// staleRetryDelay is the pause after a denial that may be older than the latest change of its key.
	staleRetryDelay = 10 * clock.NanosPerMilli
	// shortTurnDelay is how many ms before its turn a waiter takes its place in a leaky bucket. Taking the
	// place late keeps a caller who gives up from wasting a turn.
	shortTurnDelay = 50
)

// maxDelay returns the longest delay, in ms, with which a leaky bucket may admit the waiter at now. If other
// callers compete for the turns, the waiter accepts any turn before its deadline, so that it cannot starve.
func (w *waiter) maxDelay(isContended bool, now clock.Nanos) int64 {
	ms := max(1, int64((w.deadline-now)/clock.NanosPerMilli)*7/8)
	if !isContended {
		return min(ms, shortTurnDelay)
	}
	return min(ms, int64(escrow.MaxPeriod))
}

// A waitEstimate is what the denial of a queue's first waiter says about the future. Its instants are on
// the edge's clock.
type waitEstimate struct {
	// retryAt is when to check the request again, and passAt is the earliest time at which it can proceed.
	retryAt, passAt clock.Nanos
	// limit is the key's limit, or 0 if it is unknown. After passAt, at most limit units are admitted in
	// each period. period is 0 if it is unknown.
	limit  int64
	period clock.Nanos
}

// newWaitEstimate returns the estimate for the denial d, which has arrived at now. paces is true under a
// leaky bucket.
func newWaitEstimate(d *Decision, paces bool, now clock.Nanos) waitEstimate {
	retryAt := now + clock.Nanos(max(d.RetryAfter, time.Millisecond))
	estimate := waitEstimate{retryAt: retryAt, passAt: retryAt, limit: d.Limit}
	switch {
	case d.properties().LimitReached:
		estimate.period = clock.Nanos(cmp.Or(d.Window, d.ResetAfter))
		if paces { // The request's turn comes when the bucket is empty.
			estimate.passAt = max(retryAt, now+clock.Nanos(d.ResetAfter))
		}
	case d.properties().HeldElsewhere: // The holder may return its credits at any time.
		estimate.retryAt, estimate.passAt = min(retryAt, now+maxCacheAge), now
	}
	return estimate
}

// checkDeadline returns an error if w cannot proceed before its deadline, given that the waiters ahead of
// it need ahead units.
func (x *waitEstimate) checkDeadline(w *waiter, ahead float64, now clock.Nanos) error {
	passAt := x.passAt
	if x.limit > 0 && x.period > 0 && ahead > 0 {
		periods := min((ahead+float64(w.cost)-1)/float64(x.limit), float64(maxDuration)/float64(x.period))
		passAt += clock.Nanos(periods) * x.period
	}
	if passAt < w.deadline {
		return nil
	}
	return fmt.Errorf("%w: the request must wait for at least %v", ErrDeadlineTooSoon, time.Duration(passAt-now).Round(time.Millisecond))
}
