package edge

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Key is the state of one key of a policy at this edge. A caller that uses the same key often can
// get it once from [Limiter.Key] and save the lookup. A Key is safe for concurrent use.
type Key struct {
	// The fields up to and including nonBlocking are those that an admission reads. They fill one
	// 64-byte cache line.
	hash uint64
	name string
	// lease holds the key's credits. Each window has a new lease. It is nil before the first lease
	// response, and again after the edge has started over as a new holder.
	lease atomic.Pointer[escrow.Lease]
	// lowWater triggers an exchange for more credits when the lease has this many credits or fewer.
	// A negative value disables that.
	lowWater atomic.Int64
	// piggybackMark is the number of remaining credits at or below which the key joins an exchange
	// that is sent for other keys, without causing one. It is at least lowWater, and a negative
	// value disables it.
	piggybackMark atomic.Int64
	edge          *Edge
	// state says where the key is in the exchange cycle. Only a goroutine that holds Edge.mu moves
	// a key out of stateQueued, stateInFlight or stateRequeue, apart from the step from
	// stateInFlight to stateRequeue. The transitions, without the prefix "state", are:
	//
	//	Clean     → Queued or Evicted
	//	Held      → Queued, Piggyback, or Clean when the edge starts over
	//	Piggyback → Queued or InFlight
	//	Queued    → InFlight
	//	InFlight  → Requeue, Queued, Held or Clean
	//	Requeue   → Queued
	//
	// When the edge closes, stopLeases resets the state of every key.
	state atomic.Uint32

	// nonBlocking is true once TryAllow has been called. Such callers cannot wait for credits, so
	// the key prefetches more eagerly.
	nonBlocking atomic.Bool
	// deniedFromCache is true if a call of Allow or Check got a cached denial since the key's last
	// review. The review treats that as activity.
	deniedFromCache atomic.Bool
	// hasWaiters is false only if waiters is empty, which lets the loop skip the mutex. It may stay
	// true after the last waiter has given up. It is written with mu held.
	hasWaiters atomic.Bool
	limiter    *Limiter
	// denyCachedUntil is the time, on the edge's clock, until which requests that find no credits
	// get the cached denial or error instead of causing an exchange.
	denyCachedUntil atomic.Int64
	// missed is the size, in credits, of the largest request that found too few credits without
	// becoming a waiter, as in TryAllow, and that no lease response has covered yet. It is 0 if
	// there is none.
	missed atomic.Int64
	// status summarizes the cluster's latest response for the key. It is nil before the first
	// response, and is reset to nil when the edge starts over or learns that the policy is strict.
	status atomic.Pointer[keyStatus]
	// grantable is the number of credits that the cluster could still grant at its latest response;
	// under fairEscrow, to this tenant. It is shown to callers, and never decides a request.
	grantable atomic.Int64
	// next links the key to the following key in the queue's lock-free stack.
	next *Key
	*coldState
}

// coldState holds the fields of a Key that an admission does not read. It is allocated separately,
// so that the hot fields of many keys are close together in memory.
type coldState struct {
	// denied is the number of requests that the edge denied for lack of credits and has not
	// reported to the cluster yet.
	denied atomic.Int64
	// deniedCredits is the total number of credits that denied requests asked for, except requests
	// that could never be served. The forecast treats these credits as demand.
	deniedCredits atomic.Int64

	// mu guards waiters and waitersInFlight.
	mu      sync.Mutex
	waiters []*waiter
	// waitersInFlight is the number of waiters, from the front of waiters, that the lease request
	// in flight covers.
	waitersInFlight int

	loopState // guarded by Edge.mu
	traffic   // guarded by Edge.mu
}

// storeIfChanged stores v in x unless x already has that value. Every store would invalidate the
// cache line on the other processors.
func storeIfChanged(x *atomic.Int64, v int64) {
	if x.Load() != v {
		x.Store(v)
	}
}

// deny counts a denied request for n units, and reports whether shadow mode admits it anyway.
// Callers pass 0 for a request that must not count as demand in the forecast.
func (k *Key) deny(n int64) (allowed bool) {
	k.denied.Add(1)
	k.deniedCredits.Add(n)
	return k.limiter.recordDenial()
}

const (
	// stateClean means that the key is not queued, and either has no lease or was granted no
	// credits in its lease's window. It may be evicted.
	stateClean uint32 = iota
	// stateHeld means that the key is not queued, and was granted credits in its lease's window. It
	// must keep its totals, so it cannot be evicted.
	stateHeld
	// statePiggyback means that the key joins the next exchange that is sent for other keys.
	statePiggyback
	// stateQueued means that the key is waiting for the next exchange or, in Edge.parentRetries,
	// for its retry time.
	stateQueued
	// stateInFlight means that the key is part of the exchange in flight.
	stateInFlight
	// stateRequeue means that the key is part of the exchange in flight, and must also be part of
	// the next one.
	stateRequeue
	// stateEvicted means that the key was removed from its table. Its name may now belong to
	// another Key.
	stateEvicted
)

// Allow reports whether a request for n units (1 if n <= 0) is admitted. It takes nanoseconds if
// the edge holds enough credits. Otherwise it waits for the cluster as [Key.Check] does. Use Check
// to find out why a request was denied.
func (k *Key) Allow(ctx context.Context, n int64) bool {
	at := k.edge.now()
	if _, ok := k.spend(at, max(n, 1)); ok {
		return true
	}
	// If check fails, d already reflects the fail policy, and the statistics include the request.
	d, _ := k.check(ctx, at, n, nil)
	return d.Allowed
}

// TryAllow admits a request for n units (1 if n <= 0) if the edge holds enough credits. It never
// waits for the cluster, and does not allocate unless the key has been evicted. Without enough
// credits it denies the request, and the edge requests credits in the background for later calls.
// If the cluster is unreachable and the budget is not known to be used up, the fail policy decides
// instead.
//
// TryAllow therefore denies the first request for a key. For a key that is in use and has no
// [Batch], the edge requests credits as soon as the next window begins. With ten-second windows and
// demand below the limit, TryAllow denies less than 1% of requests. Under a policy whose credits
// cannot be leased, such as gcra, it denies every request.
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

// spend takes n credits from the key's lease at time at on the edge's clock, and returns how many
// are left. It triggers a refill if the key is getting low. ok is false if the lease has expired or
// has too few credits.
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

// refill queues a key whose remaining credits, given in left, have fallen to piggybackMark. At or
// below lowWater the key causes an exchange; above it, the key only piggybacks on the next one.
func (k *Key) refill(left int64) {
	if left <= k.lowWater.Load() {
		k.enqueue()
	} else if k.state.CompareAndSwap(stateHeld, statePiggyback) {
		k.edge.queue.add(k)
	}
}

// handleMiss decides a call of TryAllow for which the key has too few credits. It requests credits
// for later calls, unless that is pointless, for example while a denial is cached.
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
			return k.limiter.tryAllow(k.name, n) // The key was evicted concurrently, so look it up again.
		}
		e.queue.flushNow()
	}
	if e.unreachable.Load() && !k.exhausted(at, n) || k.parentUnreachable() {
		return k.limiter.applyFailPolicy()
	}
	return k.deny(n)
}

// recordMiss records that a request for n units found too few credits, so that the next lease
// request asks for at least n.
func (k *Key) recordMiss(n int64) {
	for {
		m := k.missed.Load()
		if m >= n || k.missed.CompareAndSwap(m, n) {
			return
		}
	}
}

// enqueue queues the key for the next exchange. It neither blocks nor allocates. It returns false
// if the key has been evicted.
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
