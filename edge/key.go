package edge

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Key is one key of a policy at this edge. Callers that use a key often can
// get it from Limiter.Key and save the lookup. Safe for concurrent use.
type Key struct {
	// What an admission reads: 64 bytes, a line of the processor's caches.
	hash          uint64
	name          string
	lease         atomic.Pointer[escrow.Lease] // a new window is a new lease; nil before the first answer
	lowWater      atomic.Int64                 // at or below it more is asked for; never if negative
	piggybackMark atomic.Int64                 // the same, if an exchange is made anyway; at least low
	edge          *Edge
	// A key moves between its states like this; only the goroutine that holds
	// Edge.mu takes it out of queued, flying and again:
	//
	//	clean, held → queued → flying ⇄ again → queued, held or clean;  clean → gone
	//	held → riding → queued or flying
	state atomic.Uint32

	nonBlocking     atomic.Bool // used by TryAllow
	deniedFromCache atomic.Bool // a request was answered from memory since the loop last looked
	hasWaiters      atomic.Bool // there may be waiters; changed with mu held
	limiter         *Limiter
	denyCachedUntil atomic.Int64 // reading until which misses are answered from memory
	missed          atomic.Int64 // largest n that TryAllow could not serve and no answer was about
	status          atomic.Pointer[keyStatus]
	left            atomic.Int64 // that could still be granted, by the newest answer; only for information
	next            *Key         // the next one in the queue's stack
	*coldState
}

// A coldState is what admissions do not need. It has memory of its own, so that what they need
// of many keys is close together.
type coldState struct {
	denied        atomic.Int64 // requests, of which the cluster was not told yet
	deniedCredits atomic.Int64 // credits that denied requests asked for

	mu              sync.Mutex // guards the two below
	waiters         []*waiter
	waitersInFlight int // the first so many waiters are part of the ask under way

	loopState // guarded by Edge.mu
	traffic   // guarded by Edge.mu
}

// storeIfChanged stores v unless x has that value. Any store would take x out of the caches of the other processors.
func storeIfChanged(x *atomic.Int64, v int64) {
	if x.Load() != v {
		x.Store(v)
	}
}

// deny counts a denial of this key, see Limiter.deny.
func (k *Key) deny(n int64) (allowed bool) {
	k.denied.Add(1)
	k.deniedCredits.Add(n)
	return k.limiter.deny()
}

const (
	stateClean     uint32 = iota // not queued, holds nothing and spent nothing: may be forgotten
	stateHeld                    // not queued
	statePiggyback               // part of the next exchange, if there is one for other keys
	stateQueued                  // waits for the next exchange
	stateInFlight                // part of the exchange under way
	stateRequeue                 // the same, and wanted in the next one as well
	stateEvicted                 // forgotten; the name may belong to another Key by now
)

// Allow reports whether a request for n units (1 if n <= 0) is admitted. It takes
// nanoseconds while this edge holds credits for it. Otherwise it waits for an answer of
// the cluster, as Check does, which also says why.
func (k *Key) Allow(ctx context.Context, n int64) bool {
	at := k.edge.now()
	if _, ok := k.spend(at, max(n, 1)); ok {
		return true
	}
	d, _ := k.check(ctx, at, n, nil) // an error is counted, and decided by the fail policy
	return d.Allowed
}

// TryAllow admits n units (1 if n <= 0) if this edge holds credits for them. It
// never waits and never allocates. Without credits it returns false, or what the fail
// policy says while the coordinator is away, and the edge asks for credits for later
// calls. So it denies the first request of a key. For a key that was used the edge asks
// again as soon as the next window begins: while demand is below the limit, TryAllow denies
// less than one in a hundred of its requests in windows of ten seconds.
// Under a policy whose credits cannot be leased, such as gcra, it denies everything.
func (k *Key) TryAllow(n int64) bool {
	n = max(n, 1)
	if !k.nonBlocking.Load() {
		k.nonBlocking.Store(true)
	}
	at := k.edge.now()
	if _, ok := k.spend(at, n); ok {
		return true
	}
	return k.handleMiss(at, n)
}

// spend admits n units from the credits in hand at the reading at, and returns
// how many are left.
func (k *Key) spend(at clock.Nanos, n int64) (left escrow.Credits, ok bool) {
	l := k.lease.Load()
	if l == nil {
		return 0, false
	}
	left, ok = l.Take(at, escrow.Credits(n))
	if !ok {
		return 0, false
	}
	if int64(left) <= k.piggybackMark.Load() {
		k.refill(int64(left))
	}
	if f := k.edge.onAdmit; f != nil {
		f(k.limiter.policy, k.name, n, l.Window(), at+k.edge.origin)
	}
	return left, true
}

// refill sees to it that a key that has few credits left gets more.
func (k *Key) refill(left int64) {
	if left <= k.lowWater.Load() {
		k.enqueue()
	} else if k.state.CompareAndSwap(stateHeld, statePiggyback) {
		k.edge.queue.add(k)
	}
}

// handleMiss decides for TryAllow if there are not enough credits in hand.
func (k *Key) handleMiss(at clock.Nanos, n int64) bool {
	e := k.edge
	if e.stopped() != nil || n > int64(escrow.MaxCredits) || k.tooLarge(at, n) {
		return k.deny(0)
	}
	if k.limiter.strict.Load() {
		return k.deny(0)
	}
	k.recordMiss(n)
	if int64(at) >= k.denyCachedUntil.Load() && int64(at) >= k.limiter.unknownUntil.Load() {
		if !k.enqueue() {
			return k.limiter.tryAllow(k.name, n) // forgotten meanwhile
		}
		e.queue.flushNow()
	}
	if e.unreachable.Load() && !k.exhausted(at, n) || k.parentUnreachable() {
		return k.limiter.failPolicy()
	}
	return k.deny(n)
}

// recordMiss remembers that TryAllow had no credits for n units.
func (k *Key) recordMiss(n int64) {
	for {
		m := k.missed.Load()
		if m >= n || k.missed.CompareAndSwap(m, n) {
			return
		}
	}
}

// enqueue queues the key for the next exchange. It neither waits nor allocates. It
// reports false if the key was forgotten.
func (k *Key) enqueue() bool {
	for {
		switch s := k.state.Load(); s {
		case stateClean, stateHeld:
			if k.state.CompareAndSwap(s, stateQueued) {
				k.edge.queue.add(k)
				k.edge.queue.signal()
				return true
			}
		case statePiggyback:
			if k.state.CompareAndSwap(statePiggyback, stateQueued) {
				k.edge.queue.signal()
				return true
			}
		case stateInFlight:
			if k.state.CompareAndSwap(stateInFlight, stateRequeue) {
				return true
			}
		case stateEvicted:
			return false
		default:
			return true
		}
	}
}
