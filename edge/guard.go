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

// A Guard limits the number of requests in flight across all processes. It needs a policy that has
// a concurrency limit and no strategy. Each process holds a share of the limit, which follows its
// demand, and counts its requests against that share locally, in nanoseconds and without
// allocating. A Guard is safe for concurrent use.
//
//	db, err := e.Guard("db", edge.GuardOptions{})
//	slot, err := db.Acquire(ctx, 1)
//	if err != nil { ... } // ErrFull: shed the request
//	defer slot.Release(edge.OK)
//	work(slot.Context())
//
// The limit holds only if the work stops soon after the context of its slot has ended. See
// [Slot.Context].
type Guard struct {
	edge   *Edge
	policy string
	opts   GuardOptions

	// unkeyed caches the guardKey of the empty key, to save the map lookup.
	unkeyed atomic.Pointer[guardKey]
	// keys maps each key's name to its *guardKey. Writers hold Edge.tablesMu.
	keys sync.Map
	// cells is a pool of *cell, so that acquiring a slot does not allocate.
	cells sync.Pool

	// isPerKey is true if the latest share that the cluster sent belongs to a policy with perKey.
	isPerKey atomic.Bool

	// refused counts the calls that were rejected, or would have been without shadow mode. fenced
	// counts how often a share expired and its slots were canceled. unguarded counts the calls that
	// got a slot without a share during an outage.
	refused, fenced, unguarded atomic.Int64
}

// GuardOptions configures what a Guard does when the limit is reached or the cluster is
// unreachable. With the zero value, requests are rejected at the limit, and the policy or
// Config.Fail decides during an outage.
type GuardOptions struct {
	// MaxWaiting is the number of Acquire calls per key that may wait for other requests to finish.
	// Further calls fail with ErrFull. Calls that only wait for the cluster's answer do not count.
	MaxWaiting int
	// MaxWait bounds how long a call of Acquire waits if MaxWaiting is positive. If it is 0, only
	// the caller's context bounds the wait.
	MaxWait time.Duration
	// Mode selects whether requests are counted in this process or by the cluster.
	Mode GuardMode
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
	// by then. OnFenced is not called for an outage during which the guard may admit requests
	// without a share, as with LocalLimit, FailOpen or Config.Shadow.
	OnFenced func(key string)
}

// matches reports whether two sets of options are equal, as far as functions can be compared.
func (o GuardOptions) matches(p GuardOptions) bool {
	return o.MaxWaiting == p.MaxWaiting && o.MaxWait == p.MaxWait && o.Mode == p.Mode && o.LocalLimit == p.LocalLimit &&
		(o.OnFenced == nil) == (p.OnFenced == nil)
}

// A GuardMode selects how a [Guard] counts requests against the limit.
type GuardMode uint8

const (
	// Auto uses the mode Shares, except where callers that may wait (MaxWaiting) are better served by
	// the cluster's queue. With MaxWaiting, it uses the mode Permits for a whole key if the limit is
	// below 4 or below twice the number of processes, unless TryAcquire has been called on that key.
	// It then also uses permits for a single request that is larger than this process's share, if the
	// request needs more than an equal share of the limit or has waited for a heartbeat interval.
	Auto GuardMode = iota
	// Shares counts all requests locally, against this process's share. A request that needs more
	// than an equal share of the limit is rejected if the limit is still full after one heartbeat
	// interval.
	Shares
	// Permits sends each request to the cluster, as a [Semaphore] does. Requests of all processes
	// are served in order of arrival, and each costs a round trip. TryAcquire always fails in this
	// mode, unless Config.Shadow is set.
	Permits
)

// Guard returns the guard for the named policy. Repeated calls with the same options return the same
// guard, which keeps the OnFenced function of the first call. Guard returns [ErrInvalid] if an argument
// is out of range, the guard already exists with other options, or the edge has 10,000 guards. It does
// not contact the cluster: if the policy does not exist, Acquire returns [ErrUnknownPolicy].
func (e *Edge) Guard(policy string, o GuardOptions) (*Guard, error) {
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
	switch g := e.guards[policy]; {
	case g != nil && g.opts.matches(o):
		return g, nil
	case g != nil:
		return nil, fmt.Errorf("policy %q: this edge already has a guard for it with other options: %w", policy, ErrInvalid)
	case len(e.guards) >= maxLimiters:
		return nil, fmt.Errorf("policy %q: this edge has reached the maximum of %d guards: %w", policy, maxLimiters, ErrInvalid)
	}
	g := &Guard{edge: e, policy: policy, opts: o, cells: sync.Pool{New: func() any { return new(cell) }}}
	e.guards[policy] = g
	return g, nil
}

// Policy returns the policy's name.
func (g *Guard) Policy() string { return g.policy }

// Acquire returns a slot for work that counts as n requests (1 if n <= 0). The caller must release
// the slot when the work is done. Callers that wait for this process's share are served in order of
// arrival.
//
// If this process's share is too small, Acquire asks the cluster, which recalls the idle shares of
// other processes. That usually takes a few milliseconds and, without GuardOptions.MaxWaiting, at most
// Config.UnavailableAfter plus Config.AttemptTimeout. If the requests in flight leave no room, Acquire
// fails with ErrFull within about 50 ms (longer with more than 50 processes), unless MaxWaiting lets it
// wait. If the cluster does not answer, the error is ErrUnavailable and never ErrFull.
//
// Acquire can fail with [ErrFull], [ErrBlocked], the error of ctx, [ErrUnavailable], [ErrInvalid]
// (for example if n exceeds the policy's lowest limit or the key's limit), [ErrUnknownPolicy],
// [ErrUnsupported], [ErrExhausted], [ErrRefused], [ErrReplaced] or [ErrClosed]. With Config.Shadow
// it never fails, and never waits for other requests to finish. The same holds while the policy is in shadow
// mode, except for an invalid request.
func (g *Guard) Acquire(ctx context.Context, n int64) (Slot, error) { return g.AcquireKey(ctx, "", n) }

// TryAcquire is like Acquire but never waits. It therefore rejects the first request, when the
// process has no share yet, and requests that arrive faster than the share grows.
func (g *Guard) TryAcquire(n int64) (Slot, bool) { return g.TryAcquireKey("", n) }

// AcquireKey is like Acquire, for a policy that has a separate limit for each key (perKey). Any
// string is a key. A non-empty key that is unused for six heartbeat intervals is evicted.
// While the edge's guards together have Config.MaxKeys keys, each request for a further key takes a
// permit from the cluster. Such a request does not queue, and does not appear in GuardStats.InUse.
func (g *Guard) AcquireKey(ctx context.Context, key string, n int64) (Slot, error) {
	if g.edge.onDecision == nil {
		return g.acquire(ctx, key, n)
	}
	start := g.edge.now()
	s, err := g.acquire(ctx, key, n)
	g.emitAcquire(start, key, n, s, err)
	return s, err
}

func (g *Guard) acquire(ctx context.Context, key string, n int64) (Slot, error) {
	n = max(n, 1)
	for {
		o, err := g.keyFor(key)
		var s Slot
		if err == nil {
			s = o.takeInTurn(n)
			if s.cell == nil {
				s, err = o.acquire(ctx, n)
			}
		} else if errors.Is(err, errTableFull) && g.edge.nodes != nil {
			s, err = g.acquireDetached(ctx, keyName(key), n)
		}
		switch {
		case err == nil:
			return s, nil
		case errors.Is(err, errKeyEvicted):
			// The key was evicted concurrently, so look it up again.
		case g.countRefusal(key, err):
			return Slot{}, nil
		default:
			return Slot{}, err
		}
	}
}

// TryAcquireKey is like AcquireKey but never waits. It therefore rejects the first request for a
// key, when the process has no share of that key yet, and requests for keys beyond Config.MaxKeys.
func (g *Guard) TryAcquireKey(key string, n int64) (Slot, bool) {
	if g.edge.onDecision == nil {
		return g.tryAcquire(key, n)
	}
	start := g.edge.now()
	s, ok := g.tryAcquire(key, n)
	var err error
	if !ok {
		err = ErrFull
	}
	g.emitAcquire(start, key, n, s, err)
	return s, ok
}

func (g *Guard) tryAcquire(key string, n int64) (Slot, bool) {
	n = max(n, 1)
	o, err := g.keyFor(key)
	if err != nil {
		return Slot{}, g.countRefusal(key, err)
	}
	s := o.takeInTurn(n)
	if s.cell == nil {
		s = o.tryAcquire(n)
	}
	return s, s.cell != nil || g.countRefusal(key, ErrFull)
}

// countRefusal counts a request for key that was rejected with err, and reports whether shadow mode admits it
// anyway. The cluster learns of the requests that the shadow mode of the policy admits.
func (g *Guard) countRefusal(key string, err error) (shadow bool) {
	g.refused.Add(1)
	if !g.edge.shadowCovers(g.policy, err) {
		return g.edge.cfg.Shadow
	}
	d := Decision{Reason: ReasonUnavailable, Unenforced: true}
	if errors.Is(err, ErrFull) {
		d.Reason = ReasonLimit
	} else if errors.Is(err, ErrBlocked) {
		d.Reason = ReasonBlocked
	}
	return g.edge.Limiter(g.policy).key(key).refuse(d).Allowed
}

// isInShadow reports whether the guard admits the requests that it would reject.
func (g *Guard) isInShadow() bool { return g.edge.cfg.Shadow || g.edge.isInShadow(g.policy) }

// keyFor returns the state of the named key, and creates it if necessary.
func (g *Guard) keyFor(key string) (*guardKey, error) {
	if o := g.unkeyed.Load(); o != nil && key == "" {
		return o, nil
	}
	key = keyName(key)
	if o := g.find(key); o != nil {
		return o, nil
	}
	return g.add(key)
}

func (g *Guard) find(key string) *guardKey {
	o, _ := g.keys.Load(key)
	found, _ := o.(*guardKey)
	return found
}

// add returns the state of the named key, and creates it unless another goroutine just did.
func (g *Guard) add(key string) (*guardKey, error) {
	e := g.edge
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	switch o := g.find(key); {
	case o != nil:
		return o, nil
	case e.stopErr.Load() != nil:
		return nil, ErrClosed
	case key != "" && e.guardKeyCount >= e.cfg.MaxKeys:
		e.tooManyKeys++
		return nil, errTableFull
	}
	o := newGuardKey(g, key)
	g.keys.Store(key, o)
	e.guardKeyCount++
	if key == "" {
		g.unkeyed.Store(o)
	}
	return o, nil
}

// forget removes an evicted key from the guard.
func (g *Guard) forget(o *guardKey) {
	g.edge.tablesMu.Lock()
	defer g.edge.tablesMu.Unlock()
	if g.keys.CompareAndDelete(o.key, o) {
		g.edge.guardKeyCount--
	}
}

// each calls f for every key of the guard, while holding that key's mutex.
func (g *Guard) each(f func(*guardKey)) {
	for _, v := range g.keys.Range {
		o := v.(*guardKey)
		o.mu.Lock()
		f(o)
		o.mu.Unlock()
	}
}

// GuardStats has the statistics of one guard, summed over its keys unless a field says otherwise.
type GuardStats struct {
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
	// Unguarded counts the calls that got a slot without a share, while the cluster or a region's
	// parent was unreachable.
	Unguarded int64
}

// Stats returns the guard's statistics. It takes time proportional to the number of keys.
func (g *Guard) Stats() GuardStats {
	s := GuardStats{Policy: g.policy, Refused: g.refused.Load(), Fenced: g.fenced.Load(), Unguarded: g.unguarded.Load()}
	now := g.edge.now()
	g.each(func(o *guardKey) {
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
