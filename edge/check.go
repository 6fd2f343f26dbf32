package edge

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// Check decides a request for n units (1 if n <= 0). It returns immediately if the edge holds enough
// credits or has a cached denial. Otherwise it sends the request to the cluster as a strict check, and
// waits until ctx ends, but for at most Config.UnavailableAfter plus Config.AttemptTimeout. That wait
// includes the time in which the cluster recalls credits from other edges. Under a leaky bucket
// policy, Check also waits for the request's turn, as [Limiter.Wait] does, and denies the request if its
// turn does not come within the policy's maxDelay and before the deadline of ctx.
//
// A denial is not an error. An error means that the cluster made no decision. If the error is
// [ErrUnavailable], Decision.Allowed follows [Config.Fail]. With every other error, including that
// of ctx, Decision.Allowed is false except in shadow mode; see [Decision.Shadow].
//
// If the cluster may have charged a request that is not allowed, the edge undoes it in the background, for up to ten minutes. Fixed
// windows, fair shares and balances then get their units back. The edge logs an undo that fails.
func (k *Key) Check(ctx context.Context, n int64) (Decision, error) {
	at := k.edge.now()
	if k.spend(at, max(n, 1)) {
		if k.edge.onDecision == nil {
			return k.localDecision(at), nil
		}
		d := k.localDecision(at)
		k.emitCheck(at, n, d)
		return d, nil
	}
	return k.limiter.check(ctx, k.callersName(), n)
}

// check decides a request for which the fast path has found no credits, as a stack of one part.
func (l *Limiter) check(ctx context.Context, key string, n int64) (Decision, error) {
	s := stack{{Part: Part{Limiter: l, Key: key, Cost: n}}}
	s.decide(ctx)
	return s[0].Decision, s[0].err
}

// errWaitTimeout is the error of a request that has waited for the cluster for
// Config.UnavailableAfter plus Config.AttemptTimeout, or for ConcurrencyOptions.MaxWait without a
// valid share. It wraps ErrUnavailable.
var errWaitTimeout = fmt.Errorf("%w within Config.UnavailableAfter", ErrUnavailable)

// A cachedError is an error that the cluster returned for a policy as a whole. It is immutable.
type cachedError struct {
	err   error
	until clock.Nanos // on the edge's clock
}

// knownError returns the error of a request that needs the cluster, if the edge knows that error
// without sending the request. Otherwise it returns nil.
func (l *Limiter) knownError(at clock.Nanos) error {
	if err := l.edge.knownError(); err != nil {
		return err
	}
	if cached := l.policyErr.Load(); cached != nil && at < cached.until {
		return cached.err
	}
	return nil
}

// knownError returns an error if the edge is closed, or treats the cluster as unreachable.
func (e *Edge) knownError() error {
	if err := e.stopErr.Load(); err != nil {
		return *err
	}
	if e.unreachable.Load() {
		return *e.unreachableErr.Load()
	}
	return nil
}

// cachePolicyError makes requests fail with err for up to maxCacheAge, if err says that the policy
// cannot serve any check.
func (l *Limiter) cachePolicyError(err error, now clock.Nanos) {
	if !errors.Is(err, ErrUnknownPolicy) && !errors.Is(err, ErrUnsupported) {
		return
	}
	if l.policyErr.Swap(&cachedError{err, now + maxCacheAge}) == nil {
		l.edge.log.Warn("the cluster cannot check requests under this policy", "policy", l.policy, "err", err)
	}
}

// errorDecision returns the Decision for a request with the given key and plan that failed with err, and
// counts it. The fail policy decides if err wraps ErrUnavailable and the key is not known to be blocked, but
// admits the request only if mayFailOpen is true. Otherwise the request is denied, except in shadow mode.
func (l *Limiter) errorDecision(key, plan string, mayFailOpen bool, err error) Decision {
	if !errors.Is(err, ErrUnavailable) {
		return l.recordDenial(Decision{Unenforced: l.edge.shadowCovers(l.policy, err)})
	}
	k, now := l.keys.find(key), l.edge.now()
	if block := k.findBlock(now, plan); block != nil {
		return k.repeatDenial(block, now)
	}
	d := Decision{Source: FromFail, Reason: ReasonUnavailable, Unenforced: l.isInShadow(), RemainingIsEstimate: true}
	if errors.Is(err, ErrOverloaded) {
		d.Reason = ReasonOverloaded
	}
	if mayFailOpen && l.edge.cfg.Fail == FailOpen {
		l.failedOpen.Add(1)
		d.Allowed = true
		return d
	}
	l.failedClosed.Add(1)
	d.RetryAfter = undecidedRetryAfter
	return l.edge.addKey(l, key).refuse(d)
}

// abbreviate truncates a long key or name for use in an error message.
func abbreviate(key string) string {
	if len(key) > 40 {
		return key[:40] + "..."
	}
	return key
}
