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

// A question is one debit that is sent to the cluster. It has the same
// idempotency key each time it is sent.
type question struct {
	req     *throttlekitv1.DebitRequest
	sent    clock.Nanos // reading before it was first sent
	pending int64       // those of its tokens that are pending
	taken   bool        // some node may have executed it without an answer
}

// lostFor is how long a question is sent again. The cluster remembers its answer for a
// minute, and the last try may take some time to arrive.
const lostFor = clock.Nanos(30 * time.Second)

// question returns a question about n tokens and those that are pending.
func (m *Meter) question(key string, pending, n int64) *question {
	return &question{
		req: &throttlekitv1.DebitRequest{
			Policy: m.policy, Key: key, Tokens: min(pending+n, int64(escrow.MaxCredits)),
			IdempotencyKey: rand.Text(), // NB: from the operating system, so that copies of a machine differ
		},
		sent: m.edge.now(), pending: pending,
	}
}

// unanswered handles a question without an answer. If the cluster may have counted it,
// it is kept and sent again later, so that its tokens are not counted twice. Call it
// with mu held; it unlocks it.
func (m *Meter) unanswered(k *metered, q *question, n int64, err error) (Decision, error) {
	defer m.mu.Unlock()
	k.flight = nil
	if errors.Is(err, ErrUnavailable) {
		m.until = m.edge.now() + clock.Nanos(mathrand.N(longPause/2))
	}
	d, failed := m.without(k, n, err)
	if d.Allowed && k.lost != q { // otherwise they are not part of it
		q.pending += n
	}
	k.lost = nil
	if q.taken && q.pending > 0 {
		k.lost = q
	}
	return d, failed
}

// askDebit sends a question until it is answered, see Edge.insist.
func (m *Meter) askDebit(ctx context.Context, q *question) (*throttlekitv1.Decision, error) {
	var res throttlekitv1.DebitResponse
	taken, err := m.edge.insist(ctx, &m.limiter.failures, q.req, &res)
	q.taken = q.taken || taken
	return res.GetDecision(), err
}
