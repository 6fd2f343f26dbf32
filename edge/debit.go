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

// A debitCall is one debit that is sent to the cluster. It has the same
// idempotency key each time it is sent.
type debitCall struct {
	req           *throttlekitv1.DebitRequest
	sent          clock.Nanos // reading before it was first sent
	pending       int64       // those of its tokens that are pending
	maybeExecuted bool        // some node may have executed it without an answer
}

// debitRetryPeriod is how long a question is sent again. The cluster remembers its answer for a
// minute, and the last try may take some time to arrive.
const debitRetryPeriod = clock.Nanos(30 * time.Second)

// newDebitCall returns a question about n tokens and those that are pending.
func (m *Meter) newDebitCall(key string, pending, n int64) *debitCall {
	return &debitCall{
		req: &throttlekitv1.DebitRequest{
			Policy: m.policy, Key: key, Tokens: min(pending+n, int64(escrow.MaxCredits)),
			IdempotencyKey: rand.Text(), // NB: from the operating system, so that copies of a machine differ
		},
		sent: m.edge.now(), pending: pending,
	}
}

// handleDebitError handles a question without an answer. If the cluster may have counted it,
// it is kept and sent again later, so that its tokens are not counted twice. Call it
// with mu held; it unlocks it.
func (m *Meter) handleDebitError(k *meterKey, q *debitCall, n int64, err error) (Decision, error) {
	defer m.mu.Unlock()
	k.inFlight = nil
	if errors.Is(err, ErrUnavailable) {
		m.unreachableUntil = m.edge.now() + clock.Nanos(mathrand.N(maxBackoff/2))
	}
	d, failed := m.errorDecisionLocked(k, n, err)
	if d.Allowed && k.unconfirmed != q { // otherwise they are not part of it
		q.pending += n
	}
	k.unconfirmed = nil
	if q.maybeExecuted && q.pending > 0 {
		k.unconfirmed = q
	}
	return d, failed
}

// sendDebit sends a question until it is answered, see Edge.callWithRetry.
func (m *Meter) sendDebit(ctx context.Context, q *debitCall) (*throttlekitv1.Decision, error) {
	var res throttlekitv1.DebitResponse
	taken, err := m.edge.callWithRetry(ctx, &m.limiter.failures, q.req, &res)
	q.maybeExecuted = q.maybeExecuted || taken
	return res.GetDecision(), err
}
