package edge

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// An edge's cluster may be a region, which has to request credits from its parent cluster. The
// region does not hold up the exchange: it responds that the grant is pending, and says when to
// retry. The edge keeps the key out of its exchanges until then. The key's callers keep waiting,
// while other keys are unaffected.

// errParentUnreachable wraps ErrUnavailable, so the fail policy applies as it does when the cluster
// itself is unreachable.
var errParentUnreachable = fmt.Errorf("%w: the region is cut off from its parent", ErrUnavailable)

// maxParentRetryMillis bounds the delay before a key retries a pending grant, regardless of the
// delay that the region suggests.
const maxParentRetryMillis = 500

// A parentRetryList has the keys whose grants are pending at the region's parent. They are in
// stateQueued.
type parentRetryList struct {
	keys []*Key
	// retryAt is when all the keys retry, on the edge's clock. They retry together because one
	// response from the parent covers all of them.
	retryAt clock.Nanos
}

// scheduleParentRetry takes k out of the finished exchange, and schedules a retry after the delay
// that the region suggests in p, or earlier if other keys retry earlier. An edge that is closing
// schedules no retry.
func (e *Edge) scheduleParentRetry(k *Key, p *tkcoordv1.Problem, now clock.Nanos) {
	k.outcomeUnknown = false
	if e.closing {
		e.complete(k, false)
		return
	}
	at := now + clock.Nanos(min(max(1, p.RetryAfterMs), maxParentRetryMillis))*clock.Nanos(time.Millisecond)
	if len(e.parentRetries.keys) == 0 || at < e.parentRetries.retryAt {
		e.parentRetries.retryAt = at
	}
	k.state.Store(stateQueued)
	e.parentRetries.keys = append(e.parentRetries.keys, k)
}

// queueParentRetries moves the keys in e.parentRetries to e.pending if their retry is due at now,
// and reports whether it did. If now is never, the retry is always due.
func (e *Edge) queueParentRetries(now clock.Nanos) bool {
	if len(e.parentRetries.keys) == 0 || now < e.parentRetries.retryAt {
		return false
	}
	e.pending, e.parentRetries = append(e.pending, e.parentRetries.keys...), parentRetryList{}
	return true
}

// parentUnreachable reports whether the latest lease request for k failed because the region could
// not reach its parent.
func (k *Key) parentUnreachable() bool {
	status := k.status.Load()
	return status != nil && status.err != nil && errors.Is(status.err, errParentUnreachable)
}
