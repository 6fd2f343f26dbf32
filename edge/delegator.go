package edge

import (
	"context"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// delegator implements edgehook.Delegator.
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

// grantHandle implements edgehook.GrantHandle.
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
	e.mu.Lock() // also so that one exchange takes all requests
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

// queueGrantRequest queues a request. Call it with mu held.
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
		if w := k.addWaiter(escrow.Credits(n)); w != nil { // else the key was forgotten in this moment
			k.delegation.requested += w.n
			return k, w, nil
		}
	}
}

// A delegationState is what a delegator knows of a key beside its account.
type delegationState struct {
	requested          escrow.Credits // and not taken yet, also if the answer has come
	expect, sentExpect int64          // by the newest request, and in the newest ask
	others, holders    int64          // by the newest answer
}

// takeGrant ends a request for n credits, whose wait has ended with err.
func (e *Edge) takeGrant(k *Key, n escrow.Credits, err error) edgehook.Grant {
	e.mu.Lock()
	defer e.mu.Unlock()
	a, l, now := k.status.Load(), k.lease.Load(), e.now()
	k.delegation.requested -= n
	switch {
	case err != nil:
		return edgehook.Grant{Err: err}
	case a != nil && a.err != nil:
		return edgehook.Grant{Err: a.err}
	case a == nil || l == nil: // the session has ended meanwhile
		return edgehook.Grant{Err: ErrUnavailable}
	}
	grant := edgehook.Grant{
		Handle: grantHandle{k, l}, Drift: e.rates.Drift,
		Window: escrow.Window{Start: l.Window().Start, End: a.end}, Ends: a.windowEndAt + e.origin,
		Limit: int64(a.limit), Left: k.left.Load(), Others: k.delegation.others, Holders: k.delegation.holders,
	}
	n = min(n, l.Left())
	if n > 0 {
		if _, ok := l.Hold(now, n); ok {
			grant.Credits, grant.Until = int64(n), l.Deadline()+e.origin
		}
	}
	return grant
}

// delegatorRequest returns the ask of a delegator, and what it expects.
func (k *Key) delegatorRequest(l *escrow.Lease, now clock.Nanos) (escrow.LeaseRequest, int64) {
	h, need := l.Holding(), min(k.delegation.requested, escrow.MaxCredits)
	if need > 0 && now < k.windowEndAt { // NB: a new window would grant what was lent of the old one on top
		need = min(need+l.Taken()-h.Used, escrow.MaxCredits)
	}
	k.delegation.sentExpect = k.delegation.expect
	return h.Request(need, need), k.delegation.sentExpect
}

// delegatorKeep is how long a delegator keeps credits that nobody has taken.
const delegatorKeep = clock.Nanos(50 * time.Millisecond)

// scheduleDelegatorReview is enter for a delegator.
func (e *Edge) scheduleDelegatorReview(k *Key, l *escrow.Lease, now clock.Nanos) {
	if l.Left() > 0 && now < k.windowEndAt {
		e.due.set(k, now+delegatorKeep)
	} else {
		e.due.drop(k)
	}
}

// reviewDelegatorKey is review for a delegator.
func (e *Edge) reviewDelegatorKey(k *Key, l *escrow.Lease) {
	if l.Return(l.Left()) > 0 {
		e.queueReport(k, true)
	}
}
