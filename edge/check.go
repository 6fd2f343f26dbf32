package edge

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// limitCacheTTL is how long after a response the edge denies requests that exceed the policy's
// whole limit without contacting the cluster. After that it checks whether the limit has been
// raised.
const limitCacheTTL = clock.Nanos(time.Second)

// A waiter is one caller, such as a check, a debit or a grant request, that is waiting for a lease
// response for its key. n is the number of credits that it needs, or 0 if it only waits for the
// response.
type waiter struct {
	n escrow.Credits
	// done receives one value: nil when the lease response has arrived, or the error that ends the
	// wait.
	done chan error
}

// Check decides a request for n units (1 if n <= 0). It returns immediately if the edge holds
// enough credits or has a cached denial. Otherwise it waits for an exchange with the cluster, which
// all concurrent checks of the key share. It waits for further exchanges until it gets credits, the
// cluster has none left, or ctx ends, but for at most Config.UnavailableAfter plus
// Config.AttemptTimeout. Under a strict policy, which has no credits to lease, Check sends the
// request to the cluster instead. It also does so if the policy has too many keys to lease this
// one. Under a leaky bucket policy, Check also waits for the request's
// turn, and denies the request if ctx ends first.
//
// A denial is not an error. An error means that the cluster made no decision. If the error is
// [ErrUnavailable], Decision.Allowed follows [Config.Fail]. With every other error, including that
// of ctx, Decision.Allowed is false unless Config.Shadow is set.
func (k *Key) Check(ctx context.Context, n int64) (Decision, error) {
	return k.check(ctx, k.edge.now(), n, nil)
}

func costTooLargeError(n int64) error {
	return fmt.Errorf("n: got %d, want at most %d: %w", n, escrow.MaxCredits, ErrInvalid)
}

// check implements Check. at is the current time on the edge's clock. If h is not nil, check puts
// the credits on hold in h instead of spending them. In that case a request under a strict policy
// is reported as allowed and holds nothing, and the caller sends it to the cluster.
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
		if k.isStrict(at) {
			if h != nil {
				return Decision{Allowed: true}, nil
			}
			return k.checkAtCluster(ctx, n)
		}
		w := k.addWaiter(escrow.Credits(n))
		if w == nil {
			// The key was evicted concurrently, so look it up again.
			return k.limiter.check(ctx, k.name, n, h)
		}
		if from == FromCredits {
			bounded, cancel := context.WithTimeoutCause(ctx, k.edge.cfg.UnavailableAfter+k.edge.cfg.AttemptTimeout, errWaitTimeout)
			defer cancel() // This runs only in the first iteration of the loop.
			ctx = bounded
		}
		if err := k.wait(ctx, w); err != nil {
			if errors.Is(err, errWaitTimeout) && from == FromExchange {
				// The cluster has responded at least once during this check, so do not treat the
				// timeout as an outage.
				err = ErrContended
			}
			return k.errorDecision(err)
		}
		if from == FromExchange {
			// This is at least the second response. The previous one did not help, for example
			// because other requests took the credits or the window is about to end.
			time.Sleep(recheckDelay)
		}
		from = FromExchange
	}
}

// recheckDelay is how long Check sleeps after the second lease response that it waits for, and
// after each later one, before it tries to spend credits again.
const recheckDelay = time.Millisecond

// errWaitTimeout is the error of a request that has waited for the cluster for
// Config.UnavailableAfter plus Config.AttemptTimeout, or for GuardOptions.MaxWait without a valid
// share. It wraps ErrUnavailable.
var errWaitTimeout = fmt.Errorf("%w within Config.UnavailableAfter", ErrUnavailable)

// cachedDecision decides a request for which the key has too few credits, if that is possible
// without contacting the cluster: the edge has stopped, the cluster is unreachable or rejects it, a
// denial or an error is cached, or n exceeds the policy's whole limit. known is false if none of these applies.
// from is FromExchange if this check has already waited for a response, and FromCredits if not.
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
		k.enqueue() // Keep the loop retrying, so that it notices when the cluster is reachable again.
		if k.exhausted(at, n) {
			return k.denial(at, n, FromRefusal), true, nil
		}
		d, err := k.errorDecision(*k.edge.unreachableErr.Load())
		return d, true, err
	}
	if rejection := k.edge.rejection.Load(); rejection != nil && !k.limiter.strict.Load() {
		d, err := k.errorDecision(*rejection)
		return d, true, err
	}
	status, cached := k.status.Load(), int64(at) < k.denyCachedUntil.Load()
	switch {
	case status == nil || n < status.minDenied || !cached && !k.tooLarge(at, n):
		return Decision{}, false, nil
	case k.leaseRefused(at):
		return Decision{}, false, nil
	case status.err != nil:
		d, err := k.errorDecision(status.err)
		return d, true, err
	case from == FromCredits:
		from = FromRefusal
		if !k.deniedFromCache.Load() {
			k.deniedFromCache.Store(true)
		}
	}
	return k.denial(at, n, from), true, nil
}

// isStrict reports whether the requests of the key that find no credits are sent to the cluster at
// time at, instead of waiting for a lease.
func (k *Key) isStrict(at clock.Nanos) bool { return k.limiter.strict.Load() || k.leaseRefused(at) }

// leaseRefused reports whether the cluster has recently had no room to record a lease of the key, and
// this edge can make strict checks instead. The cluster decides those even for a policy that has
// reached maxKeys.
func (k *Key) leaseRefused(at clock.Nanos) bool {
	status := k.status.Load()
	return status != nil && errors.Is(status.err, ErrExhausted) && int64(at) < k.denyCachedUntil.Load() && k.edge.decider != nil
}

// tooLarge reports whether n exceeds the policy's limit according to a recent response.
func (k *Key) tooLarge(at clock.Nanos, n int64) bool {
	limit, status := k.limiter.limit.Load(), k.status.Load()
	return limit != 0 && n > limit && status != nil && at < status.receivedAt+limitCacheTTL
}

// denial counts a denied request for n units and returns its Decision.
func (k *Key) denial(at clock.Nanos, n int64, from Source) Decision {
	if k.tooLarge(at, n) {
		n = 0 // A request above the limit can never be served, so it does not count as demand.
	}
	d := k.decision(at, false, from, k.held(at))
	d.Allowed = k.deny(n)
	d.Shadow = d.Allowed
	return d
}

// errorDecision returns the Decision and the error for a request that failed with err. It applies
// the fail policy if err wraps ErrUnavailable. Otherwise it denies the request, unless
// Config.Shadow is set.
func (k *Key) errorDecision(err error) (Decision, error) {
	l := k.limiter
	d := Decision{}
	if errors.Is(err, ErrUnavailable) {
		d.Source = FromFail
		d.Allowed = l.applyFailPolicy()
		d.Shadow = d.Allowed && l.edge.cfg.Fail == FailClosed
	} else {
		d.Allowed = l.recordDenial()
		d.Shadow = d.Allowed
	}
	return d, fmt.Errorf("check %q under policy %q: %w", abbreviate(k.name), l.policy, err)
}

// abbreviate truncates a long key or name for use in an error message.
func abbreviate(key string) string {
	if len(key) > 40 {
		return key[:40] + "..."
	}
	return key
}

// addWaiter registers a waiter for n credits, and queues the key for an immediate exchange. It
// returns nil if the key has been evicted.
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

// wait blocks until w is woken, ctx ends, or the edge shuts down. It returns nil only if w was
// woken by a lease response.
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
		// Do not return context.Cause(ctx): the caller's cause could wrap ErrUnavailable and
		// trigger the fail policy.
		return ctx.Err()
	}
}

// removeWaiter removes w from the key's waiters.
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

// countWaiters assigns all current waiters to the lease request that is being built. It returns the
// total number of credits that they need, the largest need of a single waiter, and whether there
// are any waiters. A waiter that needs more than limit adds nothing to the totals, but still waits
// for the response. limit is 0 if it is unknown.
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

// wake sends err to the waiters that the completed lease request covered. It also wakes the waiters
// that arrived later, if left, the number of credits that the key can spend now, is enough for all
// waiters together. A waiter that receives nil tries again to spend credits. wake reports whether
// any waiters remain.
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
