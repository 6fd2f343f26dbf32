package edge

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Some policies cannot be leased. For example, gcra, token buckets, sliding windows and rolling
// quotas have no fixed window whose budget could be divided among edges. For these strict policies,
// Allow, Check and CheckAll send each request to the cluster.

// A checkCall is a strict check that the edge has sent to the cluster.
type checkCall struct {
	item
	req throttlekitv1.CheckRequest
}

// checkAtCluster sends a request for n units of k to the cluster, and returns the cluster's
// decision.
func (k *Key) checkAtCluster(ctx context.Context, n int64) (Decision, error) {
	s := stack{{Part: Part{Limiter: k.limiter, Cost: n}, hold: hold{key: k}}}
	s.checkAtCluster(ctx, k.edge)
	return s[0].Decision, s[0].err
}

// checkAtCluster sends all open parts of the stack to the cluster as one check, and records
// each part's decision. It reports whether all of them were allowed, by the cluster or by the fail
// policy.
func (s stack) checkAtCluster(ctx context.Context, e *Edge) (ok bool) {
	open := make([]int, 0, 4)
	call := new(checkCall)
	req := &call.req
	for i := range s {
		c := &s[i]
		if !c.isOpen() {
			continue
		}
		open = append(open, i)
		if len(open) == 1 {
			req.Policy, req.Key, req.Cost = c.Limiter.policy, c.key.name, c.Cost
		} else {
			req.Also = append(req.Also, &throttlekitv1.Part{Policy: c.Limiter.policy, Key: c.key.name, Cost: c.Cost})
		}
	}
	sent := e.now()
	call.check.Check, call.streak = req, &s[open[0]].Limiter.failures
	e.decider.submit(ctx, &call.item)
	res, err := e.decider.wait(ctx, &call.item)
	parts := res.GetParts()
	if len(open) == 1 {
		parts = []*throttlekitv1.Decision{res.GetDecision()}
	}
	if err == nil && len(parts) != len(open) {
		err = fmt.Errorf("the node decided %d of %d parts: %w", len(parts), len(open), ErrUnsupported)
	}
	inTime := err == nil && e.awaitTurn(ctx, res.Decision.GetDelayMs())
	ok = true
	for n, i := range open {
		switch c := &s[i]; {
		case err != nil:
			c.settle(c.key.handleCheckError(err, len(open) == 1))
		case !inTime && parts[n].GetDelayMs() > 0:
			// The request stopped waiting for its turn in a leaky bucket, so it is denied.
			d := c.key.applyDecision(parts[n], c.Cost, sent, !res.NoCache)
			d.Allowed, d.RetryAfter = c.Limiter.recordDenial(), time.Duration(parts[n].DelayMs)*time.Millisecond
			c.settle(d, nil)
		default:
			c.settle(c.key.applyDecision(parts[n], s.costOf(c.key), sent, !res.NoCache), nil)
			if res.Decision.GetAllowed() {
				c.Limiter.admitted.Add(c.Cost)
			}
		}
		ok = ok && !s[i].isDenied()
	}
	return ok
}

// costOf returns the total cost of the parts that use key k.
func (s stack) costOf(k *Key) (n int64) {
	for i := range s {
		if s[i].key == k {
			n += s[i].Cost
		}
	}
	return n
}

// awaitTurn sleeps for the delay of ms milliseconds that a leaky bucket imposed on a request. It
// returns false if ctx ends or the edge shuts down first. In shadow mode it does not sleep.
func (e *Edge) awaitTurn(ctx context.Context, ms int64) bool {
	if ms <= 0 || e.cfg.Shadow {
		return true
	}
	select {
	case <-time.After(time.Duration(min(ms, int64(escrow.MaxPeriod))) * time.Millisecond):
		return true
	case <-ctx.Done():
	case <-e.halted:
	}
	return false
}

// applyDecision converts the cluster's decision on a strict check for n units. If cache is true, it
// caches a denial, so that requests for n or more units are denied locally until they could be
// allowed, but for at most errorCacheTTL.
func (k *Key) applyDecision(d *throttlekitv1.Decision, n int64, sent clock.Nanos, cache bool) Decision {
	e := k.edge
	now, left := e.now(), escrow.Credits(d.GetRemaining())
	status := keyStatus{
		limit: escrow.Credits(d.GetLimit()), end: clock.Millis(d.GetResetAt()), receivedAt: now,
		// This compares the cluster clock with the local wall clock, which is acceptable because
		// the value only feeds Decision.ResetAfter.
		windowEndAt: now + clock.Nanos(max(0, time.Until(time.UnixMilli(d.GetResetAt())))),
		retryAt:     sent + clock.Nanos(min(max(0, d.GetRetryAfterMs()), int64(escrow.MaxPeriod)))*clock.NanosPerMilli,
	}
	if d.GetAllowed() {
		return status.decision(now, true, FromExchange, 0, left)
	}
	status.exhausted, status.minDenied = true, n
	k.grantable.Store(int64(left))
	k.status.Store(new(status)) // Only a denial allocates.
	cachedUntil := now
	if cache { // Cache the denial only briefly, because an operator may raise the limit.
		cachedUntil = min(status.retryAt, now+e.jitter(errorCacheTTL))
	}
	k.denyCachedUntil.Store(int64(cachedUntil))
	denied := status.decision(now, false, FromExchange, 0, left)
	// Bypass Key.deny, which would report a denial that the cluster has already counted.
	denied.Allowed = k.limiter.recordDenial()
	denied.Shadow = denied.Allowed
	return denied
}

// handleCheckError returns the decision for a strict check that failed with err. alone is true if k
// was the only part of the request. Only then is an error about the policy cached, because
// otherwise another part may have caused it.
func (k *Key) handleCheckError(err error, alone bool) (Decision, error) {
	e := k.edge
	if alone && (errors.Is(err, ErrUnknownPolicy) || errors.Is(err, ErrUnsupported)) {
		now := e.now()
		k.status.Store(&keyStatus{err: err, receivedAt: now})
		k.denyCachedUntil.Store(int64(now + e.jitter(errorCacheTTL)))
	}
	return k.errorDecision(err)
}
