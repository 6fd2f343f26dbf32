package edge

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// debitFromBlock admits a debit of n tokens from the block that this edge holds of a key, or is lent for
// it. Otherwise decided is false, and the cluster decides. Before it is asked, the edge gives back what
// it holds: else the cluster might deny because of that.
func (m *Meter) debitFromBlock(ctx context.Context, name string, n int64) (d Decision, decided bool, err error) {
	e := m.edge
	k, err := m.limiter.key(e.keyOf(name))
	if err != nil {
		return d, false, nil // no room for a block
	}
	at := e.now()
	if left, ok := k.spend(at, n); ok {
		return k.decision(at, true, FromCredits, left), true, nil
	}
	if e.unreachable.Load() {
		k.enqueue()          // so that the loop notices when the coordinator is back
		return d, false, nil // the block stays, for smaller debits
	}
	pending, denied := m.pendingOrDenied(name, at)
	if denied {
		return d, false, nil // the denial is repeated
	}
	bounded, cancel := context.WithTimeoutCause(ctx, e.cfg.UnavailableAfter+e.cfg.AttemptTimeout, errWaitTimeout)
	defer cancel()
	if !pending && k.mayRequestBlock(at) {
		w := k.addWaiter(escrow.Credits(n))
		if w == nil {
			return m.debitFromBlock(ctx, name, n) // the key was forgotten meanwhile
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

// pendingOrDenied reports whether the cluster must count tokens of a key before others, and whether its newest
// denial still holds.
func (m *Meter) pendingOrDenied(name string, at clock.Nanos) (pending, denied bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.keys[name]
	return k != nil && k.pending > 0, k != nil && at < k.deniedUntil
}

// failBlockDebit returns the decision if no node answered.
func (m *Meter) failBlockDebit(name string, n int64, err error) (Decision, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, full := m.key(name)
	if full != nil {
		return m.errorDecisionLocked(nil, n, errors.Join(err, full))
	}
	return m.errorDecisionLocked(k, n, err)
}

// leasedRemaining returns what is left of a key's budget by the newest answer about its blocks.
func (m *Meter) leasedRemaining(name string) (left int64, known bool) {
	if m.err != nil {
		return 0, false
	}
	k := m.limiter.keys.find(m.edge.keyOf(name))
	if k == nil {
		return 0, false
	}
	a, at := k.status.Load(), m.edge.now()
	switch {
	case a == nil || a.err != nil:
		return 0, false
	case at >= a.windowEndAt:
		return int64(a.limit), true
	}
	return int64(min(escrow.Credits(k.left.Load())+k.held(at), a.limit)), true
}

// mayRequestBlock reports whether to ask for a block: what was refused is not asked for again at once.
func (k *Key) mayRequestBlock(at clock.Nanos) bool {
	l := k.limiter
	return int64(at) >= max(k.denyCachedUntil.Load(), l.unknownUntil.Load()) && !l.strict.Load() && k.edge.stopped() == nil
}

// returnBlockRounds bounds how often returnBlock asks. A second time is needed if an answer that was under
// way brought credits.
const returnBlockRounds = 3

// returnBlock returns the credits in hand, and waits until the cluster knows or ctx ends.
func (k *Key) returnBlock(ctx context.Context) {
	for range returnBlockRounds {
		k.edge.mu.Lock()
		l := k.lease.Load()
		some := l != nil && l.Return(l.Left()) > 0
		k.mustReport = k.mustReport || some
		k.edge.mu.Unlock()
		if !some {
			return
		}
		if w := k.addWaiter(0); w == nil || k.wait(ctx, w) != nil {
			return
		}
	}
}
