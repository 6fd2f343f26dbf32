package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A Guard limits how many requests are in flight at one time, over all processes, under a
// policy with concurrency and without a strategy. This process has a share of the limit,
// which follows its demand, and counts its requests against that share: in nanoseconds,
// and without an allocation. Safe for concurrent use.
//
//	db, err := e.Guard("db", edge.GuardOptions{})
//	slot, err := db.Acquire(ctx, 1)
//	if err != nil { ... } // ErrFull: shed the request
//	defer slot.Release(edge.OK)
//	work(slot.Context())
//
// The limit holds if work stops soon after the context of its slot has ended, see Slot.Context.
type Guard struct {
	edge   *Edge
	policy string
	opts   GuardOptions

	unkeyed atomic.Pointer[guardKey] // that of the key "", which saves the lookup
	keys    sync.Map                 // of *occupancy, by key; written with Edge.tablesMu held
	cells   sync.Pool                // of *cell

	refused, fenced, unguarded atomic.Int64 // see GuardStats
}

// GuardOptions say what a Guard does when there is no room, or no coordinator. The zero value
// refuses requests in both cases.
type GuardOptions struct {
	// MaxWaiting is how many callers of Acquire, for each key, may wait until other requests end.
	// Those who come later are refused. With 0 nobody waits for that.
	MaxWaiting int
	// MaxWait bounds how long any caller waits if MaxWaiting is above 0. With 0 only its context does.
	MaxWait time.Duration
	// Mode says whether requests are counted here or by the cluster.
	Mode GuardMode
	// LocalLimit is how many requests this process may have in flight, for each key, while its share
	// has ended and no coordinator answers. A share is never fenced for lack of an answer then, though
	// permits of the queue still are. The limit of the policy does not hold meanwhile. With 0 the policy decides if it says
	// onCoordinatorOutage: local-only, and else Config.Fail does.
	LocalLimit int64
	// OnFenced is called in a goroutine of its own each time the share of a key has ended because
	// it was not renewed. The contexts of its slots have ended by then. May be nil.
	OnFenced func(key string)
}

// A GuardMode says how Acquire gets room for a request.
type GuardMode uint8

const (
	// Auto is Permits where shares would be passed around all the time, and else Shares. That is so
	// for a limit below 4, or below two for each process, and for a request that needs more than an
	// equal part of the limit. A key for which TryAcquire was called keeps its share.
	Auto GuardMode = iota
	// Shares counts all requests in this process. One that needs more than an equal part of the limit
	// is refused if others keep it waiting for a heartbeat.
	Shares
	// Permits asks the cluster about each request, as a Semaphore does: first come, first served
	// over all processes, for a round trip each. TryAcquire refuses everything.
	Permits
)

// Guard returns a guard of a policy. An edge has one for each policy, so keep it. Acquire says
// whether the policy exists. Guard fails with ErrInvalid if an argument is out of range or the edge
// has that guard already.
func (e *Edge) Guard(policy string, o GuardOptions) (*Guard, error) {
	if err := checkPolicyName(policy); err != nil {
		return nil, err
	}
	switch {
	case o.MaxWaiting < 0 || o.MaxWait < 0 || o.LocalLimit < 0 || o.LocalLimit > share.MaxShare:
		return nil, fmt.Errorf("MaxWaiting %d, MaxWait %v, LocalLimit %d: want none below 0, and LocalLimit below 2^32: %w",
			o.MaxWaiting, o.MaxWait, o.LocalLimit, ErrInvalid)
	case o.Mode > Permits || o.Mode == Permits && e.nodes == nil:
		return nil, fmt.Errorf("Mode: got %d, want Auto, Shares or, at an edge with connections, Permits: %w", o.Mode, ErrInvalid)
	case e.nodes == nil:
		o.Mode = Shares
	}
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if e.guards[policy] != nil || len(e.guards) >= maxLimiters {
		return nil, fmt.Errorf("policy %q: this edge has its guard already, or %d others: %w", policy, maxLimiters, ErrInvalid)
	}
	g := &Guard{edge: e, policy: policy, opts: o, cells: sync.Pool{New: func() any { return new(cell) }}}
	e.guards[policy] = g
	return g, nil
}

// Policy returns the policy's name.
func (g *Guard) Policy() string { return g.policy }

// Acquire returns a slot for work that counts as n requests (1 if n <= 0). If the share of this
// process has no room, but the limit seems to have, it waits for a larger share: mostly for some
// milliseconds, and without MaxWaiting not for longer than Config.UnavailableAfter and one AttemptTimeout. If the limit is
// reached, it waits only as GuardOptions.MaxWaiting says. Callers are served in their order.
//
// Errors: ErrFull; that of ctx; ErrUnavailable; ErrInvalid, also if n is above the minLimit of the
// policy; ErrUnknownPolicy, ErrUnsupported, ErrExhausted, ErrReplaced and ErrClosed. With Config.Shadow
// there is none, and nobody waits for other requests.
func (g *Guard) Acquire(ctx context.Context, n int64) (Slot, error) { return g.AcquireKey(ctx, "", n) }

// TryAcquire is Acquire that never waits. So it refuses the first request, and those that come
// faster than the share grows.
func (g *Guard) TryAcquire(n int64) (Slot, bool) { return g.TryAcquireKey("", n) }

// AcquireKey is Acquire under a policy that has a limit for each key (perKey). The key is UTF-8. A
// key that is not used for some seconds is forgotten; with more than Config.MaxKeys of them in
// use it fails with ErrTooManyKeys.
func (g *Guard) AcquireKey(ctx context.Context, key string, n int64) (Slot, error) {
	n = max(n, 1)
	for {
		o, err := g.keyFor(key)
		var s Slot
		if err == nil {
			s = o.takeInTurn(n)
			if s.cell == nil {
				s, err = o.acquire(ctx, n)
			}
		}
		switch {
		case err == nil:
			return s, nil
		case errors.Is(err, errKeyEvicted):
		case g.countRefusal():
			return Slot{}, nil
		default:
			return Slot{}, err
		}
	}
}

// TryAcquireKey is TryAcquire for a key, see AcquireKey.
func (g *Guard) TryAcquireKey(key string, n int64) (Slot, bool) {
	n = max(n, 1)
	o, err := g.keyFor(key)
	if err != nil {
		return Slot{}, g.countRefusal()
	}
	s := o.takeInTurn(n)
	if s.cell == nil {
		s = o.try(n)
	}
	return s, s.cell != nil || g.countRefusal()
}

// countRefusal counts a refusal, and reports whether the request is admitted all the same.
func (g *Guard) countRefusal() (shadow bool) {
	g.refused.Add(1)
	return g.edge.cfg.Shadow
}

// keyFor returns that of a key, and adds it if it is new.
func (g *Guard) keyFor(key string) (*guardKey, error) {
	if o := g.unkeyed.Load(); o != nil && key == "" {
		return o, nil
	}
	key = g.edge.keyOf(key)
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

func (g *Guard) add(key string) (*guardKey, error) {
	e := g.edge
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	switch o := g.find(key); {
	case o != nil:
		return o, nil
	case e.stopErr.Load() != nil:
		return nil, ErrClosed
	case !utf8.ValidString(key):
		return nil, fmt.Errorf("key of %d bytes, want UTF-8: %w", len(key), ErrInvalid)
	case key != "" && e.guardKeyCount >= e.cfg.MaxKeys:
		e.tooManyKeys++
		return nil, fmt.Errorf("guards have %d keys in use: %w", e.guardKeyCount, ErrTooManyKeys)
	}
	o := newGuardKey(g, key)
	g.keys.Store(key, o)
	e.guardKeyCount++
	if key == "" {
		g.unkeyed.Store(o)
	}
	return o, nil
}

// forget removes an occupancy that has left.
func (g *Guard) forget(o *guardKey) {
	g.edge.tablesMu.Lock()
	defer g.edge.tablesMu.Unlock()
	if g.keys.CompareAndDelete(o.key, o) {
		g.edge.guardKeyCount--
	}
}

// each calls f for the occupancy of each key, with its mutex held.
func (g *Guard) each(f func(*guardKey)) {
	for _, v := range g.keys.Range {
		o := v.(*guardKey)
		o.mu.Lock()
		f(o)
		o.mu.Unlock()
	}
}

// GuardStats has the numbers of one guard, for all of its keys together.
type GuardStats struct {
	Policy    string
	Keys      int
	Limit     int64 // the limit in force, of one key, by the newest answer
	Share     int64 // requests that may be in flight in this process
	InUse     int64 // requests that are, those with permits of the queue included
	Waiting   int64 // callers of Acquire
	Refused   int64 // calls that got no slot, or only because of Config.Shadow
	Fenced    int64 // times that a share ended because it was not renewed
	Unguarded int64 // calls that got a slot without a share, while the coordinator was away
}

// Stats visits all keys of the guard.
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
