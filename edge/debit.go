package edge

import (
	"context"
	"errors"
	mathrand "math/rand/v2"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A debitCall is a debit that a meter has sent to the cluster.
type debitCall struct {
	item
	req throttlekitv1.DebitRequest
	// sent is the time, on the edge's clock, just before the call was first sent.
	sent clock.Nanos
	// pending is how many of the call's tokens are pending: already admitted by the fail policy or
	// by shadow mode after an error, but not known to be counted by the cluster.
	pending int64
}

// submitDebit submits a call that debits n new tokens together with the key's pending tokens.
func (m *Meter) submitDebit(ctx context.Context, key string, pending, n int64) *debitCall {
	q := &debitCall{sent: m.edge.now(), pending: pending}
	q.req.Policy, q.req.Key, q.req.Tokens = m.policy, key, min(pending+n, int64(escrow.MaxCredits))
	q.debit.Debit, q.streak, q.outlivesCaller = &q.req, &m.limiter.failures, true
	m.edge.decider.submit(ctx, &q.item)
	return q
}

// handleDebitError returns the decision for a debit of n tokens whose call q failed with err. If
// the cluster may have executed q and q has pending tokens, the edge goes on retrying q, so that
// its tokens are not counted twice. m.mu must be held, and handleDebitError unlocks it.
func (m *Meter) handleDebitError(k *meterKey, q *debitCall, n int64, err error) (Decision, error) {
	defer m.mu.Unlock()
	k.inFlight = nil
	if errors.Is(err, ErrUnavailable) {
		m.unreachableUntil = m.edge.now() + clock.Nanos(mathrand.N(maxBackoff/2))
	}
	d, failed := m.errorDecisionLocked(k, n, err)
	// A new call includes the n tokens that were just admitted, so they become pending in q. A retry
	// (k.unconfirmed == q) was built earlier and does not include them.
	if d.Allowed && k.unconfirmed != q {
		q.pending += n
	}
	k.unconfirmed = nil
	if m.edge.decider.retain(&q.item, q.pending > 0) {
		k.unconfirmed = q
	}
	return d, failed
}
