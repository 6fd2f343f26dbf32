package edge

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// limitCacheTTL is how long a request above the known limit is denied without
// asking.
const limitCacheTTL = clock.Nanos(time.Second)

// A waiter is one Check that waits for an answer about its key.
type waiter struct {
	n    escrow.Credits
	done chan error // takes one value: nil when the key was answered
}

// Check decides a request for n units (1 if n <= 0). If this edge holds
// credits, or remembers a refusal, it answers at once. Otherwise it waits for
// an exchange with the coordinator, which all checks of the key share. It may
// have to wait for several, until there are credits, or the cluster has none
// left, or ctx ends, but not for longer than Config.UnavailableAfter and one
// AttemptTimeout. Under a leaky bucket it also waits for the turn of the request, and
// denies it if ctx ends before that.
//
// An error means that there is no decision of the cluster. Decision.Allowed
// then follows the fail policy with ErrUnavailable, and is false with every
// other error, including that of ctx. See Config.Fail.
func (k *Key) Check(ctx context.Context, n int64) (Decision, error) {
	return k.check(ctx, k.edge.now(), n, nil)
}

func costTooLargeError(n int64) error {
	return fmt.Errorf("n: got %d, want at most %d: %w", n, escrow.MaxCredits, ErrInvalid)
}

// check is Check with a reading of the clock. If h is not nil, it holds the credits there and does not spend them. A request
// that a node would have to decide then counts as allowed, and holds nothing.
func (k *Key) check(ctx context.Context, at clock.Nanos, n int64, h *hold) (Decision, error) {
	n = max(n, 1)
	if n > int64(escrow.MaxCredits) {
		return k.errorDecision(costTooLargeError(n))
	}
	for from := FromCredits; ; at = k.edge.now() {
		if h != nil {
			if left, ok := h.take(k, at, n); ok {
				return k.decision(at, true, from, left), nil
			}
		} else if left, ok := k.spend(at, n); ok {
			return k.decision(at, true, from, left), nil
		}
		if d, known, err := k.cachedDecision(at, n, from); known {
			return d, err
		}
		if k.limiter.strict.Load() {
			if h != nil {
				return Decision{Allowed: true}, nil
			}
			return k.checkAtCluster(ctx, n)
		}
		w := k.addWaiter(escrow.Credits(n))
		if w == nil {
			return k.limiter.check(ctx, k.name, n, h) // the key was forgotten meanwhile
		}
		if from == FromCredits {
			bounded, cancel := context.WithTimeoutCause(ctx, k.edge.cfg.UnavailableAfter+k.edge.cfg.AttemptTimeout, errWaitTimeout)
			defer cancel() // once
			ctx = bounded
		}
		if err := k.wait(ctx, w); err != nil {
			if errors.Is(err, errWaitTimeout) && from == FromExchange {
				err = ErrContended // The cluster has answered this check, so this is no outage.
			}
			return k.errorDecision(err)
		}
		if from == FromExchange { // other requests took the credits, or the window is about to end
			time.Sleep(recheckDelay)
		}
		from = FromExchange
	}
}

// recheckDelay is the pause before a Check asks once more.
const recheckDelay = time.Millisecond

// errWaitTimeout ends a request that has waited for the cluster for Config.UnavailableAfter and one AttemptTimeout.
var errWaitTimeout = fmt.Errorf("%w within Config.Patience", ErrUnavailable)

// cachedDecision decides without asking, if what the edge knows is still valid.
// from says whether this check has waited for an answer.
func (k *Key) cachedDecision(at clock.Nanos, n int64, from Source) (d Decision, known bool, err error) {
	if err := k.edge.stopped(); err != nil {
		d, err := k.errorDecision(err)
		return d, true, err
	}
	if int64(at) < k.limiter.unknownUntil.Load() {
		d, err := k.errorDecision(fmt.Errorf("policy %q: %w", k.limiter.policy, ErrUnknownPolicy))
		return d, true, err
	}
	if k.edge.unreachable.Load() {
		k.enqueue() // so that the loop notices when the coordinator is back
		if k.exhausted(at, n) {
			return k.denial(at, n, FromRefusal), true, nil
		}
		d, err := k.errorDecision(*k.edge.unreachableErr.Load())
		return d, true, err
	}
	a, quiet := k.status.Load(), int64(at) < k.denyCachedUntil.Load()
	switch {
	case a == nil || n < a.minDenied || !quiet && !k.tooLarge(at, n):
		return Decision{}, false, nil
	case a.err != nil:
		d, err := k.errorDecision(a.err)
		return d, true, err
	case from == FromCredits:
		from = FromRefusal
		if !k.deniedFromCache.Load() {
			k.deniedFromCache.Store(true)
		}
	}
	return k.denial(at, n, from), true, nil
}

// tooLarge reports whether n is known to exceed the limit.
func (k *Key) tooLarge(at clock.Nanos, n int64) bool {
	limit, a := k.limiter.limit.Load(), k.status.Load()
	return limit != 0 && n > limit && a != nil && at < a.receivedAt+limitCacheTTL
}

// denial returns a denial of n units.
func (k *Key) denial(at clock.Nanos, n int64, from Source) Decision {
	if k.tooLarge(at, n) {
		n = 0 // no demand that could be met
	}
	d := k.decision(at, false, from, k.held(at))
	d.Allowed = k.deny(n)
	d.Shadow = d.Allowed
	return d
}

// errorDecision returns the decision for an error.
func (k *Key) errorDecision(err error) (Decision, error) {
	l := k.limiter
	d := Decision{}
	if errors.Is(err, ErrUnavailable) {
		d.Source = FromFail
		d.Allowed = l.failPolicy()
		d.Shadow = d.Allowed && l.edge.cfg.Fail == FailClosed
	} else {
		d.Allowed = l.deny()
		d.Shadow = d.Allowed
	}
	return d, fmt.Errorf("check %q under policy %q: %w", abbreviate(k.name), l.policy, err)
}

// abbreviate keeps an error about a long key short.
func abbreviate(key string) string {
	if len(key) > 40 {
		return key[:40] + "..."
	}
	return key
}

// addWaiter adds a waiter to the key and queues the key. It returns nil if the key
// was forgotten.
func (k *Key) addWaiter(n escrow.Credits) *waiter {
	w := &waiter{n: n, done: make(chan error, 1)}
	k.mu.Lock()
	k.waiters = append(k.waiters, w)
	k.hasWaiters.Store(true)
	k.mu.Unlock()
	if !k.enqueue() {
		return nil
	}
	k.edge.queue.flushNow()
	return w
}

// wait waits until w is answered, ctx ends, or the edge stops asking.
func (k *Key) wait(ctx context.Context, w *waiter) error {
	select {
	case err := <-w.done:
		return err
	case <-k.edge.halted:
		k.removeWaiter(w)
		return k.edge.stopped()
	case <-ctx.Done():
		k.removeWaiter(w)
		if errors.Is(context.Cause(ctx), errWaitTimeout) {
			return errWaitTimeout
		}
		return ctx.Err() // NB: not the caller's cause, which could be an error that the fail policy applies to
	}
}

// removeWaiter removes w from the waiters.
func (k *Key) removeWaiter(w *waiter) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for i := range k.waiters {
		if k.waiters[i] == w {
			k.waiters = append(k.waiters[:i], k.waiters[i+1:]...)
			if i < k.waitersInFlight {
				k.waitersInFlight--
			}
			return
		}
	}
}

// countWaiters returns how many credits the waiters need, and the largest number of one, and makes
// all of them part of the ask under way. For a waiter that needs more than limit no credits
// are asked for, but it still waits for the answer. limit is 0 if it is not known.
func (k *Key) countWaiters(limit escrow.Credits) (need, largest escrow.Credits, waits bool) {
	if !k.hasWaiters.Load() {
		return 0, 0, false
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.waitersInFlight = len(k.waiters)
	for _, w := range k.waiters {
		if limit == 0 || w.n <= limit {
			need, largest = min(need+w.n, escrow.MaxCredits), max(largest, w.n)
		}
	}
	return need, largest, k.waitersInFlight > 0
}

// wake wakes the waiters that were part of the ask, and also later ones if left
// is enough for all. It reports whether others still wait. With a nil error
// they check again whether there are credits.
func (k *Key) wake(err error, left escrow.Credits) (others bool) {
	if !k.hasWaiters.Load() {
		return false
	}
	k.mu.Lock()
	n := k.waitersInFlight
	var need escrow.Credits
	for _, w := range k.waiters {
		need = min(need+w.n, escrow.MaxCredits)
	}
	if need <= left {
		n = len(k.waiters)
	}
	woken := k.waiters[:n:n]
	k.waiters = k.waiters[n:]
	if len(k.waiters) == 0 {
		k.waiters = nil
		k.hasWaiters.Store(false)
	}
	k.waitersInFlight = 0
	others = k.waiters != nil
	k.mu.Unlock()
	for _, w := range woken {
		w.done <- err
	}
	return others
}
