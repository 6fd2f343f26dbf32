package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A ConcurrencyLimiter limits the number of requests in flight across all processes. It needs a
// policy that has a concurrency limit and no strategy. Each process holds a share of the limit,
// which follows its demand, and counts its requests against that share locally, in nanoseconds and
// without allocating. A ConcurrencyLimiter is safe for concurrent use.
//
//	db, err := e.ConcurrencyLimiter("db", edge.ConcurrencyOptions{})
//	slot, err := db.Acquire(ctx, 1)
//	if err != nil { ... } // ErrFull: shed the request
//	defer slot.Release(edge.OK)
//	work(slot.Context())
//
// The limit holds only if the work stops soon after the context of its slot has ended. See
// [Slot.Context].
type ConcurrencyLimiter struct {
	edge   *Edge
	policy string
	opts   ConcurrencyOptions

	// unkeyed caches the concurrencyKey of the empty key, to save the map lookup.
	unkeyed atomic.Pointer[concurrencyKey]
	// keys maps each key's name to its *concurrencyKey. Writers hold Edge.tablesMu.
	keys sync.Map
	// cells is a pool of *cell, so that acquiring a slot does not allocate.
	cells sync.Pool

	// isPerKey is true if the latest share that the cluster sent belongs to a policy with perKey.
	isPerKey atomic.Bool

	// refused counts the calls that were rejected, or would have been without shadow mode. fenced
	// counts how often a share expired and its slots were canceled. withoutShare counts the calls that
	// got a slot without a share during an outage.
	refused, fenced, withoutShare atomic.Int64
}

// ConcurrencyOptions configures what a ConcurrencyLimiter does when the limit is reached or the
// cluster is unreachable. With the zero value, requests are rejected at the limit, and the policy
// or Config.Fail decides during an outage.
type ConcurrencyOptions struct {
	// MaxWaiting is the number of Acquire calls per key that may wait for other requests to finish.
	// Further calls fail with ErrFull. Calls that only wait for the cluster's answer do not count.
	MaxWaiting int
	// MaxWait bounds how long a call of Acquire waits if MaxWaiting is positive. If it is 0, only
	// the caller's context bounds the wait.
	MaxWait time.Duration
	// Mode selects whether requests are counted in this process or by the cluster.
	Mode ConcurrencyMode
	// LocalLimit is the number of requests per key that this process may have in flight while it
	// needs a larger share and the cluster, or a region's parent, is unreachable. The policy's limit
	// can be exceeded during that time. With a LocalLimit, an outage does not cancel the contexts
	// of slots from a share, although it still cancels those of slots that hold permits.
	//
	// If LocalLimit is 0 and the policy sets onOutage: local, the process uses its
	// own estimate of the limit. Otherwise Config.Fail admits all such requests or none.
	LocalLimit int64
	// OnFenced, if not nil, is called in a new goroutine when the share of a key expires because it
	// was not renewed. The contexts of the key's slots from that share have already been canceled
	// by then. OnFenced is not called for an outage during which the limiter may admit requests
	// without a share, as with LocalLimit, FailOpen or Config.Shadow.
	OnFenced func(key string)
}

// matches reports whether two sets of options are equal, as far as functions can be compared.
func (o ConcurrencyOptions) matches(p ConcurrencyOptions) bool {
	return o.MaxWaiting == p.MaxWaiting && o.MaxWait == p.MaxWait && o.Mode == p.Mode && o.LocalLimit == p.LocalLimit &&
		(o.OnFenced == nil) == (p.OnFenced == nil)
}

// A ConcurrencyMode selects how a [ConcurrencyLimiter] counts requests against the limit.
type ConcurrencyMode uint8

const (
	// Auto uses the mode Shares, except where callers that may wait (MaxWaiting) are better served by
	// the cluster's queue. With MaxWaiting, it uses the mode Permits for a whole key if the limit is
	// below 4 or below twice the number of processes, unless TryAcquire has been called on that key.
	// It then also uses permits for a single request that is larger than this process's share, if the
	// request needs more than an equal share of the limit or has waited for a heartbeat interval.
	Auto ConcurrencyMode = iota
	// Shares counts all requests locally, against this process's share. A request that needs more
	// than an equal share of the limit is rejected if the limit is still full after one heartbeat
	// interval.
	Shares
	// Permits sends each request to the cluster, as a [Semaphore] does. Requests of all processes
	// are served in order of arrival, and each costs a round trip. TryAcquire always fails in this
	// mode, unless Config.Shadow is set.
	Permits
)

// ConcurrencyLimiter returns the concurrency limiter for the named policy. Repeated calls with the
// same options return the same limiter, which keeps the OnFenced function of the first call. It
// returns [ErrInvalid] if an argument is out of range, the limiter already exists with other
// options, or the edge has 10,000 concurrency limiters. It does not contact the cluster: if the
// policy does not exist, Acquire returns [ErrUnknownPolicy].
func (e *Edge) ConcurrencyLimiter(policy string, o ConcurrencyOptions) (*ConcurrencyLimiter, error) {
	if err := checkPolicyName(policy); err != nil {
		return nil, err
	}
	switch {
	case o.MaxWaiting < 0 || o.MaxWait < 0 || o.LocalLimit < 0 || o.LocalLimit > share.MaxShare:
		return nil, fmt.Errorf("MaxWaiting %d, MaxWait %v, LocalLimit %d: want none below 0, and LocalLimit below 2^32: %w",
			o.MaxWaiting, o.MaxWait, o.LocalLimit, ErrInvalid)
	case o.Mode > Permits, o.Mode == Permits && e.nodes == nil:
		return nil, fmt.Errorf("Mode: got %d, want Auto, Shares or, at an edge with connections, Permits: %w", o.Mode, ErrInvalid)
	case e.nodes == nil:
		o.Mode = Shares
	}
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	switch l := e.concurrencyLimiters[policy]; {
	case l != nil && l.opts.matches(o):
		return l, nil
	case l != nil:
		return nil, fmt.Errorf("policy %q: this edge already has a concurrency limiter for it with other options: %w", policy, ErrInvalid)
	case len(e.concurrencyLimiters) >= maxLimiters:
		return nil, fmt.Errorf("policy %q: this edge has reached the maximum of %d concurrency limiters: %w",
			policy, maxLimiters, ErrInvalid)
	}
	l := &ConcurrencyLimiter{edge: e, policy: policy, opts: o, cells: sync.Pool{New: func() any { return new(cell) }}}
	e.concurrencyLimiters[policy] = l
	return l, nil
}

// Policy returns the policy's name.
func (l *ConcurrencyLimiter) Policy() string { return l.policy }

// Acquire returns a slot for work that counts as n requests (1 if n <= 0). The caller must release
// the slot when the work is done. Callers that wait for this process's share are served in order of
// arrival.
//
// If this process's share is too small, Acquire asks the cluster, which recalls the idle shares of
// other processes. That usually takes a few milliseconds and, without
// ConcurrencyOptions.MaxWaiting, at most Config.UnavailableAfter plus Config.AttemptTimeout. If the
// requests in flight leave no room, Acquire fails with ErrFull within about 50 ms (longer with more
// than 50 processes), unless MaxWaiting lets it wait. If the cluster does not answer, the error is
// ErrUnavailable and never ErrFull.
//
// Acquire can fail with [ErrFull], [ErrBlocked], the error of ctx, [ErrUnavailable], [ErrInvalid]
// (for example if n exceeds the policy's lowest limit or the key's limit), [ErrUnknownPolicy],
// [ErrUnsupported], [ErrExhausted], [ErrRefused], [ErrReplaced] or [ErrClosed]. With Config.Shadow
// it never fails, and never waits for other requests to finish. The same holds while the policy is in shadow
// mode, except for an invalid request.
func (l *ConcurrencyLimiter) Acquire(ctx context.Context, n int64) (Slot, error) {
	return l.AcquireKey(ctx, "", n)
}

// TryAcquire is like Acquire but never waits. It therefore rejects the first request, when the
// process has no share yet, and requests that arrive faster than the share grows.
func (l *ConcurrencyLimiter) TryAcquire(n int64) (Slot, bool) { return l.TryAcquireKey("", n) }

// AcquireKey is like Acquire, for a policy that has a separate limit for each key (perKey). Any
// string is a key. A non-empty key that is unused for six heartbeat intervals is evicted.
// While the edge's concurrency limiters together have Config.MaxKeys keys, each request for a
// further key takes a permit from the cluster. Such a request does not queue, and does not appear
// in ConcurrencyStats.InUse.
func (l *ConcurrencyLimiter) AcquireKey(ctx context.Context, key string, n int64) (Slot, error) {
	if l.edge.onDecision == nil {
		return l.acquire(ctx, key, n)
	}
	start := l.edge.now()
	s, err := l.acquire(ctx, key, n)
	l.emitAcquire(start, key, n, s, err)
	return s, err
}

func (l *ConcurrencyLimiter) acquire(ctx context.Context, key string, n int64) (Slot, error) {
	n = max(n, 1)
	for {
		o, err := l.keyFor(key)
		var s Slot
		if err == nil {
			s = o.takeInTurn(n)
			if s.cell == nil {
				s, err = o.acquire(ctx, n)
			}
		} else if errors.Is(err, errTableFull) && l.edge.nodes != nil {
			s, err = l.acquireDetached(ctx, keyName(key), n)
		}
		switch {
		case err == nil:
			return s, nil
		case errors.Is(err, errKeyEvicted):
			// The key was evicted concurrently, so look it up again.
		case l.countRefusal(key, err):
			return Slot{}, nil
		default:
			return Slot{}, err
		}
	}
}

// TryAcquireKey is like AcquireKey but never waits. It therefore rejects the first request for a
// key, when the process has no share of that key yet, and requests for keys beyond Config.MaxKeys.
func (l *ConcurrencyLimiter) TryAcquireKey(key string, n int64) (Slot, bool) {
	if l.edge.onDecision == nil {
		return l.tryAcquire(key, n)
	}
	start := l.edge.now()
	s, ok := l.tryAcquire(key, n)
	var err error
	if !ok {
		err = ErrFull
	}
	l.emitAcquire(start, key, n, s, err)
	return s, ok
}

func (l *ConcurrencyLimiter) tryAcquire(key string, n int64) (Slot, bool) {
	n = max(n, 1)
	o, err := l.keyFor(key)
	if err != nil {
		return Slot{}, l.countRefusal(key, err)
	}
	s := o.takeInTurn(n)
	if s.cell == nil {
		s = o.tryAcquire(n)
	}
	return s, s.cell != nil || l.countRefusal(key, ErrFull)
}

// countRefusal counts a request for key that was rejected with err, and reports whether shadow mode admits it
// anyway. The cluster learns of the requests that the shadow mode of the policy admits.
func (l *ConcurrencyLimiter) countRefusal(key string, err error) (shadow bool) {
	l.refused.Add(1)
	if !l.edge.shadowCovers(l.policy, err) {
		return l.edge.cfg.Shadow
	}
	d := Decision{Reason: ReasonUnavailable, Unenforced: true}
	if errors.Is(err, ErrFull) {
		d.Reason = ReasonLimit
	} else if errors.Is(err, ErrBlocked) {
		d.Reason = ReasonBlocked
	}
	return l.edge.Limiter(l.policy).key(key).refuse(d).Allowed
}

// isInShadow reports whether the limiter admits the requests that it would reject.
func (l *ConcurrencyLimiter) isInShadow() bool {
	return l.edge.cfg.Shadow || l.edge.isInShadow(l.policy)
}

// keyFor returns the state of the named key, and creates it if necessary.
func (l *ConcurrencyLimiter) keyFor(key string) (*concurrencyKey, error) {
	if o := l.unkeyed.Load(); o != nil && key == "" {
		return o, nil
	}
	key = keyName(key)
	if o := l.find(key); o != nil {
		return o, nil
	}
	return l.add(key)
}

func (l *ConcurrencyLimiter) find(key string) *concurrencyKey {
	o, _ := l.keys.Load(key)
	found, _ := o.(*concurrencyKey)
	return found
}

// add returns the state of the named key, and creates it unless another goroutine just did.
func (l *ConcurrencyLimiter) add(key string) (*concurrencyKey, error) {
	e := l.edge
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	switch o := l.find(key); {
	case o != nil:
		return o, nil
	case e.stopErr.Load() != nil:
		return nil, ErrClosed
	case key != "" && e.concurrencyKeyCount >= e.cfg.MaxKeys:
		e.tooManyKeys++
		return nil, errTableFull
	}
	o := newConcurrencyKey(l, key)
	l.keys.Store(key, o)
	e.concurrencyKeyCount++
	if key == "" {
		l.unkeyed.Store(o)
	}
	return o, nil
}

// forget removes an evicted key from the limiter.
func (l *ConcurrencyLimiter) forget(o *concurrencyKey) {
	l.edge.tablesMu.Lock()
	defer l.edge.tablesMu.Unlock()
	if l.keys.CompareAndDelete(o.key, o) {
		l.edge.concurrencyKeyCount--
	}
}

// each calls f for every key of the limiter, while holding that key's mutex.
func (l *ConcurrencyLimiter) each(f func(*concurrencyKey)) {
	for _, v := range l.keys.Range {
		o := v.(*concurrencyKey)
		o.mu.Lock()
		f(o)
		o.mu.Unlock()
	}
}

// ConcurrencyStats has the statistics of one concurrency limiter, summed over its keys unless a
// field says otherwise.
type ConcurrencyStats struct {
	Policy string
	Keys   int
	// Limit is the current concurrency limit of one key, according to the cluster's latest
	// response. It is the maximum over all keys.
	Limit int64
	// Share is the number of requests that this process may have in flight under its unexpired
	// shares.
	Share int64
	// InUse is the number of requests in flight in this process, including those that hold permits.
	InUse int64
	// Waiting is the number of Acquire calls that are waiting.
	Waiting int64
	// Refused counts the calls that were rejected, or would have been without shadow mode.
	Refused int64
	// Fenced counts how often a share expired because it was not renewed, and the contexts of its
	// slots were canceled.
	Fenced int64
	// WithoutShare counts the calls that got a slot without a share, while the cluster or a region's
	// parent was unreachable.
	WithoutShare int64
}

// Stats returns the limiter's statistics. It takes time proportional to the number of keys.
func (l *ConcurrencyLimiter) Stats() ConcurrencyStats {
	s := ConcurrencyStats{Policy: l.policy, Refused: l.refused.Load(), Fenced: l.fenced.Load(), WithoutShare: l.withoutShare.Load()}
	now := l.edge.now()
	l.each(func(o *concurrencyKey) {
		s.Keys++
		s.Limit = max(s.Limit, o.lastShare.Load().Limit)
		s.InUse += o.count().InUse() + o.permits
		s.Waiting += int64(o.waiters.Len() + o.tickets)
		if now < o.holding.Deadline {
			s.Share += o.count().Share()
		}
	})
	return s
}
