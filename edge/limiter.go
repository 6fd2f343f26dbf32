package edge

import (
	"context"
	"fmt"
	"sync/atomic"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Limiter admits requests under one policy. Safe for concurrent use.
type Limiter struct {
	edge   *Edge
	policy string
	keys   *table
	err    error // why all requests fail, for example a policy name that is too long

	batch        atomic.Pointer[Batch] // nil follows demand
	limit        atomic.Int64          // of the policy, by its newest answer; 0 while unknown
	unknownUntil atomic.Int64          // reading until which the policy counts as unknown
	strict       atomic.Bool           // its credits cannot be leased, so a node is asked about each request

	failures failureStreak // of the requests that are sent to a node one by one

	admitted                                   atomic.Int64 // units, by nodes that were asked
	denied, shadowed, failedOpen, failedClosed atomic.Int64

	evictCursor int            // slot where the search for keys to forget goes on; guarded by Edge.tablesMu
	spent       escrow.Credits // from leases that are gone; guarded by Edge.mu
	lastStatus  *keyStatus     // see shared; guarded by Edge.mu
	regional    bool           // the cluster is a region, and the policy is of its root; guarded by Edge.mu
}

const (
	maxPolicyName = 256    // bytes
	maxLimiters   = 10_000 // as many as a cluster has policies
)

// Allow is Key.Allow for the key with this name: whether a request may pass.
func (l *Limiter) Allow(ctx context.Context, key string, n int64) bool {
	key = l.edge.keyOf(key)
	if k := l.keys.find(key); k != nil { // as l.key does, and 2 ns sooner
		return k.Allow(ctx, n)
	}
	k, err := l.key(key)
	if err != nil {
		return l.deny()
	}
	return k.Allow(ctx, n)
}

// TryAllow is Key.TryAllow for the key with this name. It never waits, and so it
// denies the first request of a key.
func (l *Limiter) TryAllow(key string, n int64) bool { return l.tryAllow(l.edge.keyOf(key), n) }

func (l *Limiter) tryAllow(key string, n int64) bool {
	if k := l.keys.find(key); k != nil {
		return k.TryAllow(n)
	}
	k, err := l.key(key)
	if err != nil {
		return l.deny()
	}
	return k.TryAllow(n)
}

// Check is Key.Check for the key with this name.
func (l *Limiter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	return l.check(ctx, l.edge.keyOf(key), n, nil)
}

func (l *Limiter) check(ctx context.Context, key string, n int64, h *hold) (Decision, error) {
	k, err := l.key(key)
	if err != nil {
		return Decision{Allowed: l.deny(), Shadow: l.edge.cfg.Shadow}, err
	}
	return k.check(ctx, l.edge.now(), n, h)
}

// heldCredits returns how many credits of a key this edge can spend now. It sends no request to the cluster.
func (l *Limiter) heldCredits(key string) int64 {
	k := l.keys.find(l.edge.keyOf(key))
	if k == nil {
		return 0
	}
	return int64(k.held(l.edge.now()))
}

// returnCredits gives the unspent credits of a key back to the cluster now, and reports the
// credits that were used. It does not wait for the response. A later request for the key
// asks for credits again.
func (l *Limiter) returnCredits(key string) {
	e := l.edge
	k := l.keys.find(e.keyOf(key))
	if k == nil {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	lease := k.lease.Load()
	if lease == nil || e.stopped() != nil {
		return
	}
	lease.Return(lease.Left())
	if !lease.Holding().HasUnreported(k.acked) {
		return
	}
	if k.isAtRest() || k.state.Load() == stateQueued {
		e.queueReport(k, true)
	} else {
		k.enqueue() // An exchange is in flight, so the next one carries the new totals.
	}
	e.queue.flushNow()
}

// Policy returns the policy's name.
func (l *Limiter) Policy() string { return l.policy }

// Key returns the key with this name, which is UTF-8 and not empty. If the name has more
// than 1024 bytes, the edge keeps a hash of it, see escrow.KeyOf. Key fails with
// ErrInvalid or ErrTooManyKeys. The result can always be used, even if the edge
// forgets the key meanwhile.
func (l *Limiter) Key(name string) (*Key, error) { return l.key(l.edge.keyOf(name)) }

// key is Key for a name as the log has it.
func (l *Limiter) key(name string) (*Key, error) {
	if k := l.keys.find(name); k != nil {
		return k, nil
	}
	if l.err != nil {
		return nil, l.err
	}
	if name == "" || len(name) > escrow.MaxKeyLen || !utf8.ValidString(name) {
		return nil, fmt.Errorf("key of %d bytes, want 1 to %d bytes of UTF-8: %w", len(name), escrow.MaxKeyLen, ErrInvalid)
	}
	return l.edge.addKey(l, name)
}

// keyOf returns a key as the log has it. An exchange function of the process's own is given keys
// like that already.
func (e *Edge) keyOf(name string) string {
	if e.cfg.exchange != nil {
		return name
	}
	return escrow.KeyOf(name)
}

// deny counts a denial, and reports whether the request is admitted all the
// same, as in shadow mode.
func (l *Limiter) deny() (allowed bool) {
	l.denied.Add(1)
	if l.edge.cfg.Shadow {
		l.shadowed.Add(1)
	}
	return l.edge.cfg.Shadow
}

// failPolicy decides a request if there are neither credits nor a coordinator.
func (l *Limiter) failPolicy() (allowed bool) {
	if l.edge.cfg.Fail == FailOpen {
		l.failedOpen.Add(1)
		return true
	}
	l.failedClosed.Add(1)
	return l.deny()
}
