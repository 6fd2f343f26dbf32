package edge

import (
	"context"
	"crypto/rand"
	"errors"
	mathrand "math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A debitCall is one Debit RPC of a meter. All retries of it carry the same idempotency key.
type debitCall struct {
	req *throttlekitv1.DebitRequest
	// sent is the time, on the edge's clock, just before the call was first sent.
	sent clock.Nanos
	// pending is how many of the call's tokens are pending: already admitted by the fail policy or
	// by shadow mode after an error, but not known to be counted by the cluster.
	pending int64
	// maybeExecuted is true if a node may have executed the call although no response arrived.
	maybeExecuted bool
}

// debitRetryPeriod is how long a debitCall is retried with the same idempotency key. The cluster
// remembers the key for a minute; the difference leaves time for the last retry to arrive.
const debitRetryPeriod = clock.Nanos(30 * time.Second)

// newDebitCall returns a call that debits n new tokens together with the key's pending tokens.
func (m *Meter) newDebitCall(key string, pending, n int64) *debitCall {
	return &debitCall{
		req: &throttlekitv1.DebitRequest{
			Policy: m.policy, Key: key, Tokens: min(pending+n, int64(escrow.MaxCredits)),
			// crypto/rand makes the key differ between clones of a virtual machine.
			IdempotencyKey: rand.Text(),
		},
		sent: m.edge.now(), pending: pending,
	}
}

// handleDebitError returns the decision for a debit of n tokens whose call q failed with err. If
// the cluster may have executed q and q has pending tokens, q is saved and sent again later, so
// that its tokens are not counted twice. m.mu must be held, and handleDebitError unlocks it.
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
	if q.maybeExecuted && q.pending > 0 {
		k.unconfirmed = q
	}
	return d, failed
}

// sendDebit sends q to the cluster, with the retries of Edge.callWithRetry, and returns the
// cluster's decision.
func (m *Meter) sendDebit(ctx context.Context, q *debitCall) (*throttlekitv1.Decision, error) {
	var res throttlekitv1.DebitResponse
	maybeExecuted, err := m.edge.callWithRetry(ctx, &m.limiter.failures, q.req, &res)
	q.maybeExecuted = q.maybeExecuted || maybeExecuted
	return res.GetDecision(), err
}
