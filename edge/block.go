package edge

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// debitFromBlock tries to debit n tokens from the block of tokens that this edge has leased for a
// key, and requests a new block if necessary. If decided is false, the caller must send the debit
// to the cluster. In that case debitFromBlock normally first returns the rest of the block, because
// the cluster counts leased tokens as used and might otherwise deny the debit.
func (m *Meter) debitFromBlock(ctx context.Context, name string, n int64) (d Decision, decided bool, err error) {
	e := m.edge
	k, err := m.limiter.key(name)
	if err != nil {
		return d, false, nil // The key could not be created, so it has no block.
	}
	at := e.now()
	if left, ok := k.spend(at, n); ok {
		return k.decision(at, true, FromCredits, left), true, nil
	}
	if e.unreachable.Load() || e.rejection.Load() != nil {
		k.enqueue()          // Keep the loop retrying, so that it notices when the cluster is reachable again.
		return d, false, nil // Keep the block, which may still serve smaller debits.
	}
	pending, denied := m.pendingOrDenied(name, at)
	if denied {
		return d, false, nil // Debit repeats the cached denial.
	}
	bounded, cancel := context.WithTimeoutCause(ctx, e.cfg.UnavailableAfter+e.cfg.AttemptTimeout, errWaitTimeout)
	defer cancel()
	if !pending && k.mayRequestBlock(at) {
		w := k.addWaiter(escrow.Credits(n))
		if w == nil {
			return m.debitFromBlock(ctx, name, n) // The key was evicted concurrently, so look it up again.
		}
		err := k.wait(bounded, w)
		if errors.Is(err, ErrUnavailable) || err != nil && ctx.Err() != nil {
			d, err := m.failBlockDebit(name, n, err)
			return d, true, err
		}
		at = e.now()
		if left, ok := k.spend(at, n); ok {
			return k.decision(at, true, FromExchange, left), true, nil
		}
	}
	k.returnBlock(bounded)
	return d, false, nil
}

// pendingOrDenied reports whether a key has pending tokens, which the cluster must count before any
// others, and whether the key has a cached denial that is still valid at time at.
func (m *Meter) pendingOrDenied(name string, at clock.Nanos) (pending, denied bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.keys[name]
	return k != nil && k.pending > 0, k != nil && at < k.deniedUntil
}

// failBlockDebit returns the decision for a debit whose wait for a block ended with err.
func (m *Meter) failBlockDebit(name string, n int64, err error) (Decision, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, full := m.key(name)
	if full != nil {
		return m.errorDecisionLocked(nil, n, errors.Join(err, full))
	}
	return m.errorDecisionLocked(k, n, err)
}

// leasedRemaining estimates how many tokens of a key's budget are left according to the latest
// lease response, including the block that this edge holds. Once that response's window has ended,
// the estimate is the whole limit. known is false if there is no such response, or it was an error.
func (m *Meter) leasedRemaining(name string) (left int64, known bool) {
	if m.err != nil {
		return 0, false
	}
	k := m.limiter.keys.find(name)
	if k == nil {
		return 0, false
	}
	status, at := k.status.Load(), m.edge.now()
	switch {
	case status == nil || status.err != nil:
		return 0, false
	case at >= status.windowEndAt:
		return int64(status.limit), true
	}
	return int64(min(escrow.Credits(k.grantable.Load())+k.held(at), status.limit)), true
}

// mayRequestBlock reports whether the key may request a block at time at. It may not while a denial
// or an error is cached, if the policy cannot be leased, or if the edge has stopped.
func (k *Key) mayRequestBlock(at clock.Nanos) bool {
	l := k.limiter
	return int64(at) >= max(k.denyCachedUntil.Load(), l.unknownUntil.Load()) && !l.strict.Load() && k.edge.stopped() == nil
}

// returnBlockRounds bounds the number of exchanges that returnBlock waits for. A second one is
// needed if an exchange that was already in flight brings more credits.
const returnBlockRounds = 3

// returnBlock returns the key's unspent credits, if it has any, to the cluster. It waits until the
// cluster has responded, the wait fails, or ctx ends.
func (k *Key) returnBlock(ctx context.Context) {
	for range returnBlockRounds {
		k.edge.mu.Lock()
		l := k.lease.Load()
		returned := l != nil && l.Return(l.Left()) > 0
		k.mustReport = k.mustReport || returned
		k.edge.mu.Unlock()
		if !returned {
			return
		}
		if w := k.addWaiter(0); w == nil || k.wait(ctx, w) != nil {
			return
		}
	}
}
