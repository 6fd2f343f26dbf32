package edge

import (
	"context"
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

	// nonBlocking is true once TryAllow has been called, or many deadlines were too short. Such
	// callers cannot wait for credits, so the key requests credits even if the budget is small.
	// isTried is true once TryAllow has been called.
	nonBlocking, isTried atomic.Bool
	// ceiling is Decision.Remaining plus the credits that were spent from the lease, or ceilingChanging.
	ceiling atomic.Int64
	// status summarizes the cluster's latest lease response. It is not nil if lease is not.
	status  atomic.Pointer[keyStatus]
	limiter *Limiter
	// next links the key to the following key in the queue's lock-free stack.
	next *Key
	*coldState
}

// coldState holds the fields of a Key that an admission does not read. It is allocated separately,
// so that the hot fields of many keys are close together in memory.
type coldState struct {
	// denial is the cluster's latest denial, or nil.
	denial atomic.Pointer[cachedDenial]
	// leaseAfter is the time, on the edge's clock, before which the key requests no credits.
	leaseAfter atomic.Int64
	// contendedUntil is the time, on the edge's clock, until which isContended is true.
	contendedUntil atomic.Int64
	// missed is the cost of the largest call of TryAllow that found too few credits, and that no lease
	// response has covered yet. It is 0 if there is none.
	missed atomic.Int64
	// parentUnreachable is true if the latest lease request failed because the cluster is a region that
	// is cut off from its parent.
	parentUnreachable atomic.Bool
	// shortDeadlines counts the requests that could not wait for the root since shortDeadlinesSince, on the
	// edge's clock. Edge.mu guards both.
	shortDeadlines      int32
	shortDeadlinesSince clock.Nanos
	// wholeName is the name that Limiter.Key was given, if Key.name is its shortened form. It is otherwise nil.
	wholeName atomic.Pointer[string]

	loopState // guarded by Edge.mu
	traffic
}

// storeIfChanged stores v in x unless x already has that value. Every store would invalidate the
// cache line on the other processors.
func storeIfChanged(x *atomic.Int64, v int64) {
	if x.Load() != v {
		x.Store(v)
	}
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
	// stateQueued means that the key is waiting for the next exchange.
	stateQueued
	// stateInFlight means that the key is part of the exchange in flight.
	stateInFlight
	// stateRequeue means that the key is part of the exchange in flight, and must also be part of
	// the next one.
	stateRequeue
	// stateEvicted means that the key was removed from its table, or found no room there. Its name
	// may now belong to another Key.
	stateEvicted
)

// callersName returns the name by which a caller has got the key.
func (k *Key) callersName() string {
	if name := k.wholeName.Load(); name != nil {
		return *name
	}
	return k.name
}

// Allow reports whether a request for n units (1 if n <= 0) is admitted. It takes nanoseconds if
// the edge holds enough credits. Otherwise it waits for the cluster as [Key.Check] does. Use Check
// to find out why a request was denied.
func (k *Key) Allow(ctx context.Context, n int64) bool {
	if at := k.edge.now(); k.spend(at, max(n, 1)) {
		if k.edge.onDecision != nil {
			k.emitCheck(at, n, k.localDecision(at))
		}
		return true
	}
	// If check fails, d already reflects the fail policy, and the statistics include the request.
	d, _ := k.limiter.check(ctx, k.callersName(), n)
	return d.Allowed
}

// TryAllow admits a request for n units (1 if n <= 0) if the edge holds enough credits. It never
// waits for the cluster. Without enough credits it denies the request, and the edge requests credits in
// the background for later calls. If the cluster is unreachable and the budget is not known to be used
// up, the fail policy decides instead.
//
// Unlike Allow, TryAllow therefore denies requests that are within the limit, and guarantee G8 does not
// cover it. It denies the first request for a key, some requests while the key's demand grows, and the
// requests during one round trip at the start of each window. In a window of an hour or more, an edge
// that gets no lease by the rules for Allow admits one request for each round trip. TryAllow denies
// every request for a key that finds no room within Config.MaxKeys.
//
// A denial for lack of credits is not an error. The error is [ErrUnsupported] with Config.NoLeases, and from the
// cluster's first response on under a policy that is not leased, such as a leaky bucket or a calendar quota without a
// leasing block. The other errors, and the result that comes with an error, are those of [Key.Check].
func (k *Key) TryAllow(n int64) (bool, error) {
	n = max(n, 1)
	if !k.isTried.Load() {
		k.markTried()
	}
	at := k.edge.now()
	if k.spend(at, n) {
		if k.edge.onDecision != nil {
			k.emitCheck(at, n, k.localDecision(at))
		}
		return true, nil
	}
	d, err := k.handleMiss(at, n)
	if k.edge.onDecision != nil {
		k.edge.emit(singleEvent(OpCheck, EventPart{Policy: k.limiter.policy, Key: k.name, Cost: n}, d, err), at, at)
	}
	return d.Allowed, err
}

// spend takes n credits from the key's lease at time at on the edge's clock. It returns false if the
// lease has expired or has too few credits.
func (k *Key) spend(at clock.Nanos, n int64) bool {
	l := k.lease.Load()
	if l == nil {
		return false
	}
	left, ok := l.Take(at, escrow.Credits(n))
	if ok && (n > 1 || int64(left) <= k.piggybackMark.Load() || k.edge.onAdmit != nil) {
		k.afterSpend(l, at, n, left)
	}
	return ok
}

// afterSpend follows the admission of n units from the lease l, which has left credits now. At or below
// lowWater the key causes an exchange. At or below piggybackMark it only joins the next one.
func (k *Key) afterSpend(l *escrow.Lease, at clock.Nanos, n int64, left escrow.Credits) {
	if n > 1 {
		k.extraUnits.Add(n - 1)
	}
	if int64(left) <= k.lowWater.Load() {
		k.enqueue()
	} else if int64(left) <= k.piggybackMark.Load() && k.state.CompareAndSwap(stateHeld, statePiggyback) {
		k.edge.queue.add(k)
	}
	if f := k.edge.onAdmit; f != nil {
		f(k.limiter.policy, k.name, n, l.Window(), at+k.edge.origin)
	}
}

// handleMiss decides a call of TryAllow for which the key has too few credits, and requests credits
// for later calls.
func (k *Key) handleMiss(at clock.Nanos, n int64) (Decision, error) {
	e, l := k.edge, k.limiter
	if err := l.checkMayLease(at, n); err != nil {
		return l.recordDenial(Decision{Unenforced: l.isInShadow()}), err
	}
	if k.state.Load() == stateEvicted {
		if current := e.addKey(l, k.name); current.state.Load() != stateEvicted {
			current.markTried()
			if current.spend(at, n) {
				return current.localDecision(at), nil
			}
			return current.handleMiss(at, n)
		}
	}
	reason := k.requestMissedCredits(at, n)
	if isOutage := e.unreachable.Load() || k.parentUnreachable.Load(); isOutage && reason.Undecided() {
		return l.errorDecision(k.name, "", true, ErrUnavailable), ErrUnavailable
	}
	return k.refuse(Decision{Reason: reason, Source: FromCredits, Unenforced: l.isInShadow(), RemainingIsEstimate: true}), nil
}

// requestMissedCredits requests credits after a request for n units, which could not wait, has found too
// few at the time at. It returns the reason for which that request is refused.
func (k *Key) requestMissedCredits(at clock.Nanos, n int64) Reason {
	reason, wanted := ReasonUnavailable, n
	l, status := k.lease.Load(), k.status.Load()
	knowsRemaining := l != nil && at < status.windowEndAt
	if knowsRemaining && k.localDecision(at).Remaining < n {
		// The request cannot be served, so it is not demand. The key only finds out from time to time
		// whether the limit has been raised or has refilled.
		reason, wanted = ReasonLimit, min(1, int64((at-status.receivedAt)/status.recheckAfter(n)))
		if k.limiter.changedSince(k.name, status.sentAt) {
			wanted = 1
		}
	}
	if block := k.findBlock(at, ""); block != nil {
		reason = block.Reason
	}
	if wanted > 0 && !k.isBackingOff(at) {
		k.recordMiss(wanted)
		k.enqueue()
		k.edge.queue.flushNow()
	}
	return reason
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

// enqueue queues the key for the next exchange. It neither blocks nor allocates, and does nothing if
// the key has been evicted.
func (k *Key) enqueue() {
	for {
		switch s := k.state.Load(); s {
		case stateClean, stateHeld:
			if k.state.CompareAndSwap(s, stateQueued) {
				k.edge.queue.add(k)
				k.edge.queue.signal()
				return
			}
		case statePiggyback:
			if k.state.CompareAndSwap(statePiggyback, stateQueued) {
				k.edge.queue.signal()
				return
			}
		case stateInFlight:
			if k.state.CompareAndSwap(stateInFlight, stateRequeue) {
				return
			}
		default:
			return
		}
	}
}

// markTried records that the key serves TryAllow.
func (k *Key) markTried() {
	k.isTried.Store(true)
	k.nonBlocking.Store(true)
}
