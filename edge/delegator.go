package edge

import (
	"context"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// A delegator is an edge inside a node that leases credits in order to pass them on to the node's
// clients, and admits no requests itself. It implements edgehook.Delegator.
type delegator struct{ edge *Edge }

func newDelegator(cfg Config) (edgehook.Delegator, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.exchange == nil {
		return nil, errors.New("a delegator needs an exchange function")
	}
	e := newEdge(cfg)
	e.isDelegator, e.forceExchange = true, false
	e.start()
	return delegator{e}, nil
}

func (d delegator) Close() { d.edge.Abandon() }

// maxGrantRequest bounds the credits of one GrantRequest, so that the sum of many cannot overflow.
const maxGrantRequest = 1 << 40

// A grantHandle settles the credits of one Grant, which are on hold in the key's lease: Use counts
// them as spent, and Return makes them available again. It implements edgehook.GrantHandle.
type grantHandle struct {
	key   *Key
	lease *escrow.Lease
}

func (h grantHandle) Use(n int64) {
	if n > 0 {
		h.lease.Commit(escrow.Credits(n))
	}
}

func (h grantHandle) Return(n int64) {
	if n > 0 {
		h.lease.PutBack(escrow.Credits(n))
		h.key.enqueue()
	}
}

func (d delegator) RequestGrants(ctx context.Context, requests []edgehook.GrantRequest) []edgehook.Grant {
	e := d.edge
	ctx, cancel := context.WithTimeoutCause(ctx, e.cfg.UnavailableAfter+e.cfg.AttemptTimeout, errWaitTimeout)
	defer cancel()
	grants, keys, waiters := make([]edgehook.Grant, len(requests)), make([]*Key, len(requests)), make([]*waiter, len(requests))
	e.mu.Lock() // Holding the lock for the whole loop also puts all requests into the same exchange.
	for i := range requests {
		keys[i], waiters[i], grants[i].Err = e.queueGrantRequest(&requests[i])
	}
	e.mu.Unlock()
	for i, k := range keys {
		if k != nil {
			grants[i] = e.takeGrant(k, waiters[i].n, k.wait(ctx, waiters[i]))
		}
	}
	return grants
}

// queueGrantRequest adds a waiter for r to its key, and queues the key for the next exchange. e.mu
// must be held.
func (e *Edge) queueGrantRequest(r *edgehook.GrantRequest) (*Key, *waiter, error) {
	limiter, n := e.Limiter(r.Policy), min(max(r.Want, 1), maxGrantRequest)
	for {
		k, err := limiter.Key(r.Key)
		if err != nil {
			return nil, nil, err
		}
		if k.delegation == nil {
			k.delegation = new(delegationState)
		}
		k.delegation.expect = min(r.Expect, int64(escrow.MaxCredits))
		if w := k.addWaiter(escrow.Credits(n)); w != nil {
			k.delegation.requested += w.n
			return k, w, nil
		}
		// The key was evicted concurrently, so look it up again.
	}
}

// delegationState is the additional state that a delegator keeps for a key. Edge.mu guards it.
type delegationState struct {
	// requested is the sum of the credits of the grant requests that takeGrant has not finished
	// yet, including those whose lease response has already arrived.
	requested escrow.Credits
	// expect is how many credits the delegator's clients need in a whole window, according to
	// GrantRequest.Expect of the latest grant request. sentExpect is the value of expect that the
	// latest lease request sent to the cluster.
	expect, sentExpect int64
	// others is the expected demand, in credits per window, of the budget's other holders. holders
	// is the number of holders whose demand the cluster counts. Both come from the latest lease
	// response.
	others, holders int64
}

// takeGrant finishes a grant request for n credits whose wait ended with err. It puts up to n
// credits of the key's lease on hold, and returns them as a Grant.
func (e *Edge) takeGrant(k *Key, n escrow.Credits, err error) edgehook.Grant {
	e.mu.Lock()
	defer e.mu.Unlock()
	status, l, now := k.status.Load(), k.lease.Load(), e.now()
	k.delegation.requested -= n
	switch {
	case err != nil:
		return edgehook.Grant{Err: err}
	case status != nil && status.err != nil:
		return edgehook.Grant{Err: status.err}
	case status == nil || l == nil: // The session ended after the response arrived.
		return edgehook.Grant{Err: ErrUnavailable}
	}
	grant := edgehook.Grant{
		Handle: grantHandle{k, l}, Drift: e.rates.Drift,
		Window: escrow.Window{Start: l.Window().Start, End: status.end}, Ends: status.windowEndAt + e.origin,
		Limit: int64(status.limit), Left: k.grantable.Load(), Others: k.delegation.others, Holders: k.delegation.holders,
	}
	n = min(n, l.Left())
	if n > 0 {
		if _, ok := l.Hold(now, n); ok {
			grant.Credits, grant.Until = int64(n), l.Deadline()+e.origin
		}
	}
	return grant
}

// delegatorRequest returns the lease request for a delegator's key, and the expected demand per
// window to send with it.
func (k *Key) delegatorRequest(l *escrow.Lease, now clock.Nanos) (escrow.LeaseRequest, int64) {
	h, need := l.Holding(), min(k.delegation.requested, escrow.MaxCredits)
	if need > 0 && now < k.windowEndAt {
		// The cluster counts delegated credits as unspent until GrantHandle.Use is called for them,
		// so add them to the need. Do so only within their window, because in a new window the
		// cluster would grant that many extra credits.
		need = min(need+l.Taken()-h.Used, escrow.MaxCredits)
	}
	k.delegation.sentExpect = k.delegation.expect
	return h.Request(need, need), k.delegation.sentExpect
}

// delegatorReturnDelay is how long a delegator keeps credits that no grant request has taken, before it
// returns them.
const delegatorReturnDelay = clock.Nanos(50 * time.Millisecond)

// scheduleDelegatorReview schedules a review of a delegator's key after delegatorReturnDelay if the
// key has undelegated credits of the current window to return. Otherwise it cancels the review.
func (e *Edge) scheduleDelegatorReview(k *Key, l *escrow.Lease, now clock.Nanos) {
	if l.Left() > 0 && now < k.windowEndAt {
		e.due.set(k, now+delegatorReturnDelay)
	} else {
		e.due.drop(k)
	}
}

// reviewDelegatorKey handles a delegator's key whose review is due: it returns to the cluster all
// credits of the key that have not been delegated.
func (e *Edge) reviewDelegatorKey(k *Key, l *escrow.Lease) {
	if l.Return(l.Left()) > 0 {
		e.queueReport(k, true)
	}
}
