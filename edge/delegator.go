package edge

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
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

// A grantWaiter is a grant request for n credits of a key that waits for a lease response.
type grantWaiter struct {
	key *Key
	n   escrow.Credits
	// sent is true once a lease request has covered the waiter. Edge.mu guards it.
	sent bool
	// done receives one value: nil when the response has arrived, or the error that ends the wait.
	done chan error
}

func (d delegator) RequestGrants(ctx context.Context, requests []edgehook.GrantRequest) []edgehook.Grant {
	e := d.edge
	timeout := time.NewTimer(e.cfg.UnavailableAfter + e.cfg.AttemptTimeout)
	defer timeout.Stop()
	grants, waiters := make([]edgehook.Grant, len(requests)), make([]*grantWaiter, len(requests))
	e.mu.Lock() // Holding the lock for the whole loop also puts all requests into the same exchange.
	for i := range requests {
		waiters[i], grants[i].Err = e.queueGrantRequest(&requests[i])
	}
	e.mu.Unlock()
	for i, w := range waiters {
		if w == nil {
			continue
		}
		var err error
		select {
		case err = <-w.done:
		case <-e.halted:
			err = ErrClosed
		case <-ctx.Done():
			err = ctx.Err()
		case <-timeout.C:
			err = errWaitTimeout
			timeout.Reset(0) // The later requests have timed out too.
		}
		if len(w.done) > 0 { // The response has arrived as well.
			err = <-w.done
		}
		grants[i] = e.takeGrant(w, err)
	}
	return grants
}

// queueGrantRequest adds a waiter for r to its key, and queues the key for the next exchange. e.mu
// must be held.
func (e *Edge) queueGrantRequest(r *edgehook.GrantRequest) (*grantWaiter, error) {
	l := e.Limiter(r.Policy)
	if l.err != nil {
		return nil, l.err
	}
	k := e.addKey(l, r.Key) // A long key is shortened already.
	if !k.enqueue() {
		return nil, fmt.Errorf("%d keys are in use: %w", e.cfg.MaxKeys, ErrExhausted)
	}
	e.reportNow(k)
	if k.delegation == nil {
		k.delegation = new(delegationState)
	}
	w := &grantWaiter{key: k, n: escrow.Credits(min(max(r.Want, 1), maxGrantRequest)), done: make(chan error, 1)}
	x := k.delegation
	x.waiters, x.requested, x.expect = append(x.waiters, w), x.requested+w.n, min(r.Expect, int64(escrow.MaxCredits))
	return w, nil
}

// escrowRetryDelay is the delay before a delegator repeats a request for credits that its region has yet
// to get from the parent. Envoy cannot make a strict check instead.
const escrowRetryDelay = 50 * clock.NanosPerMilli

// answerGrantRequests wakes the waiters that the completed lease request of k has covered. p says why the
// cluster has refused the request, and may be nil. If awaitsEscrow is true, the waiters go on waiting,
// because Envoy would deny all requests until its next report.
func (e *Edge) answerGrantRequests(k *Key, p *tkcoordv1.Problem, awaitsEscrow bool, now clock.Nanos) {
	x := k.delegation
	var err error
	switch {
	case awaitsEscrow && len(x.waiters) > 0:
		e.due.set(k, now+escrowRetryDelay)
		return
	case p != nil:
		err = fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason))
	}
	x.waiters = slices.DeleteFunc(x.waiters, func(w *grantWaiter) bool {
		if w.sent {
			w.done <- err
		}
		return w.sent
	})
}

// failGrantRequests ends the waits of all grant requests with err. Their keys stay queued.
func (e *Edge) failGrantRequests(err error) {
	if !e.isDelegator {
		return
	}
	e.eachKey(func(k *Key) {
		if x := k.delegation; x != nil {
			for _, w := range x.waiters {
				w.done <- err
			}
			x.waiters = nil
		}
	})
}

// delegationState is the additional state that a delegator keeps for a key. Edge.mu guards it.
type delegationState struct {
	// waiters has the grant requests that wait for a lease response.
	waiters []*grantWaiter
	// requested is the sum of the credits of the grant requests that takeGrant has not finished
	// yet, including those whose lease response has already arrived.
	requested escrow.Credits
	// expect is how many credits the delegator's clients need in a whole window, according to
	// GrantRequest.Expect of the latest grant request. sentExpect is the value of expect that the
	// latest lease request sent to the cluster.
	expect, sentExpect int64
	// others is the expected demand, in credits per window, of the budget's other holders. holders
	// is the number of holders whose demand the cluster counts. available is the number of credits
	// that the cluster can still grant. All three come from the latest lease response.
	others, holders, available int64
}

// takeGrant finishes the grant request w, whose wait ended with err. It puts up to w.n
// credits of the key's lease on hold, and returns them as a Grant.
func (e *Edge) takeGrant(w *grantWaiter, err error) edgehook.Grant {
	e.mu.Lock()
	defer e.mu.Unlock()
	k, n := w.key, w.n
	k.delegation.waiters = slices.DeleteFunc(k.delegation.waiters, func(other *grantWaiter) bool { return other == w })
	status, l, now := k.status.Load(), k.lease.Load(), e.now()
	k.delegation.requested -= n
	switch {
	case err != nil:
		return edgehook.Grant{Err: err}
	case l == nil: // The session ended after the response arrived.
		return edgehook.Grant{Err: ErrUnavailable}
	}
	grant := edgehook.Grant{
		Handle: grantHandle{k, l}, Drift: e.rates.Drift,
		Window: escrow.Window{Start: l.Window().Start, End: status.end}, Ends: status.windowEndAt + e.origin,
		Limit: int64(status.limit), Left: k.delegation.available, Others: k.delegation.others, Holders: k.delegation.holders,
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
	for _, w := range k.delegation.waiters {
		w.sent = true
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

// reviewDelegation handles a delegator's key whose review is due. It repeats a pending request, or returns
// all credits of the lease l that have not been delegated. l may be nil.
func (k *Key) reviewDelegation(l *escrow.Lease) {
	if len(k.delegation.waiters) > 0 {
		k.queueReport()
		return
	}
	if l != nil && k.isAtRest() && l.Return(l.Left()) > 0 {
		k.queueReport()
	}
}
