package edge

import (
	"context"
	"fmt"
	"sync/atomic"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Limiter admits requests under one policy, with a separate budget for each key. Get one from
// [Edge.Limiter]. It is safe for concurrent use.
type Limiter struct {
	edge   *Edge
	policy string
	keys   *table
	// err, if not nil, makes all requests fail, for example because the policy name is too long.
	err error

	// batch has the limiter's batch settings. If it is nil, leases are sized from the demand
	// forecast.
	batch atomic.Pointer[Batch]
	// limit is the policy's limit for one window according to the latest lease response. It is 0
	// before the first one and after a policy change.
	limit atomic.Int64
	// unknownUntil is the time, on the edge's clock, until which requests fail with
	// ErrUnknownPolicy without contacting the cluster.
	unknownUntil atomic.Int64
	// strict is true if the policy's credits cannot be leased, so that every request is sent to the
	// cluster.
	strict atomic.Bool

	// failures records since when the strict checks and debits under this policy have all been failing.
	failures failureStreak

	// admitted is the total number of units that the cluster admitted in strict checks.
	admitted atomic.Int64
	// These are the numbers of requests that were denied, that were denied but admitted by shadow
	// mode, and that the fail policy admitted and denied. PolicyStats reports them.
	denied, shadowed, failedOpen, failedClosed atomic.Int64

	// evictCursor is the index of the slot in the table keys at which the previous eviction scan
	// stopped. Edge.tablesMu guards it.
	evictCursor int
	// spent is the number of credits that were spent from leases that have since been replaced.
	// Edge.mu guards it.
	spent escrow.Credits
	// lastStatus is the keyStatus that internStatus returned most recently, kept so that other keys
	// can share it. Edge.mu guards it.
	lastStatus *keyStatus
	// regional is true if the cluster is a region and the policy's budget belongs to the root
	// cluster. Edge.mu guards it.
	regional bool
}

const (
	maxPolicyName = 256 // bytes
	// maxLimiters bounds the number of limiters of an edge. It equals the maximum number of
	// policies in a cluster.
	maxLimiters = 10_000
)

// Allow reports whether a request for n units of the named key is admitted. It waits for the
// cluster if the edge has no credits. See [Key.Allow].
func (l *Limiter) Allow(ctx context.Context, key string, n int64) bool {
	key = escrow.KeyOf(key)
	if k := l.keys.find(key); k != nil { // l.key does the same lookup, but doing it here saves 2 ns.
		return k.Allow(ctx, n)
	}
	k, err := l.key(key)
	if err != nil {
		return l.recordDenial()
	}
	return k.Allow(ctx, n)
}

// TryAllow is like Allow but never waits, so it denies the first request for a key. See
// [Key.TryAllow].
func (l *Limiter) TryAllow(key string, n int64) bool { return l.tryAllow(escrow.KeyOf(key), n) }

func (l *Limiter) tryAllow(key string, n int64) bool {
	if k := l.keys.find(key); k != nil {
		return k.TryAllow(n)
	}
	k, err := l.key(key)
	if err != nil {
		return l.recordDenial()
	}
	return k.TryAllow(n)
}

// Check is like Allow but returns the full decision and any error. See [Key.Check].
func (l *Limiter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	return l.check(ctx, escrow.KeyOf(key), n, nil)
}

func (l *Limiter) check(ctx context.Context, key string, n int64, h *hold) (Decision, error) {
	k, err := l.key(key)
	if err != nil {
		return Decision{Allowed: l.recordDenial(), Shadow: l.edge.cfg.Shadow}, err
	}
	return k.check(ctx, l.edge.now(), n, h)
}

// heldCredits returns how many credits of a key this edge can spend now. It sends no request to the
// cluster.
func (l *Limiter) heldCredits(key string) int64 {
	k := l.keys.find(escrow.KeyOf(key))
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
	k := l.keys.find(escrow.KeyOf(key))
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
		k.enqueue() // The key is in flight, so the next exchange carries the new totals.
	}
	e.queue.flushNow()
}

// Policy returns the policy's name.
func (l *Limiter) Policy() string { return l.policy }

// Key returns the key with the given name, which must be non-empty UTF-8. A name of more than 80
// bytes is shortened with a hash; see escrow.KeyOf. Key fails with [ErrInvalid] or [ErrTooManyKeys].
// The result remains usable even if the edge later evicts the key.
func (l *Limiter) Key(name string) (*Key, error) { return l.key(escrow.KeyOf(name)) }

// key returns the key with the given name, and creates it if necessary. The name must already have
// been shortened by escrow.KeyOf.
func (l *Limiter) key(name string) (*Key, error) {
	if k := l.keys.find(name); k != nil {
		return k, nil
	}
	if l.err != nil {
		return nil, l.err
	}
	if name == "" || !utf8.ValidString(name) {
		return nil, fmt.Errorf("key of %d bytes, want non-empty UTF-8: %w", len(name), ErrInvalid)
	}
	return l.edge.addKey(l, name)
}

// recordDenial counts a denied request, and reports whether shadow mode admits it anyway.
func (l *Limiter) recordDenial() (allowed bool) {
	l.denied.Add(1)
	if l.edge.cfg.Shadow {
		l.shadowed.Add(1)
	}
	return l.edge.cfg.Shadow
}

// applyFailPolicy decides a request for which the edge has no credits while the cluster, or a
// region's parent, is unreachable. It records the result in the statistics.
func (l *Limiter) applyFailPolicy() (allowed bool) {
	if l.edge.cfg.Fail == FailOpen {
		l.failedOpen.Add(1)
		return true
	}
	l.failedClosed.Add(1)
	return l.recordDenial()
}
