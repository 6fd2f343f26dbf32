package edge

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
)

// handleSessionError handles an error that says that the session has ended, and
// reports whether err was one. It goes by the reason that the cluster gives,
// and not by the code, which a proxy may also send. Call it with mu held.
func (e *Edge) handleSessionError(err error, now clock.Nanos) bool {
	switch reason.Of(err) {
	case reason.SessionEnded:
		e.log.Warn("session ended, starting a new one", "err", err)
		e.startOver()
	case reason.EdgeReplaced:
		e.handleReplaced(err, now)
	case reason.ClusterRecovered:
		return e.handleRecovery(reason.Info(err))
	default:
		return false
	}
	e.sessionsEnded++
	return true
}

// handleReplaced handles an error that says that another process has this edge's
// name. It logs whether the edge takes the name back.
func (e *Edge) handleReplaced(err error, now clock.Nanos) {
	from := e.holder.NextReclaimAt(now)
	switch {
	case e.closing:
		e.startOver() // what it held stays counted until the windows end
	case from <= now:
		e.log.Error("another process has taken this edge_id: taking it back as a new holder", "err", err)
		e.reclaimID(now)
	default:
		e.log.Error("two processes run with this edge_id: this one spends what it holds, then denies, and takes the edge_id back later",
			"after", time.Duration(from-now), "err", err)
		e.replacedUntil.Store(int64(from))
		e.rejectWaiters()
	}
}

// reclaimID makes the edge a new holder with its old name.
func (e *Edge) reclaimID(now clock.Nanos) {
	e.replacedUntil.Store(0)
	e.holder.ReclaimedAt = now
	e.startOver()
}

// rejectWaiters ends the wait of all requests while another process has the name.
// Call it after outcast was set, so that no new ones begin to wait.
func (e *Edge) rejectWaiters() {
	for {
		e.pending = e.queue.drain(e.pending)
		if len(e.pending) == 0 {
			return
		}
		keys := e.pending
		e.pending = nil
		for _, k := range keys {
			k.state.Store(stateInFlight) // a request that comes now changes it to again
			k.wake(ErrReplaced, math.MaxInt64)
			e.complete(k, false)
		}
	}
}

// startOver forgets all totals and makes this edge a new holder. The next
// exchange opens its session.
func (e *Edge) startOver() {
	e.unpark(never)
	e.holder.StartOver(e.newIncarnation())
	e.forgetShares()
	e.due.Clear()
	e.postponed = nil
	e.eachKey(func(k *Key) {
		e.replaceLease(k, nil)
		k.status.Store(nil)
		k.denyCachedUntil.Store(0)
		k.setRefillMarks(-1, -1)
		k.loopState = loopState{demandState: k.demandState}
		k.state.CompareAndSwap(stateHeld, stateClean)
		k.state.CompareAndSwap(statePiggyback, stateQueued) // it is in the queue, and will be found to need nothing
	})
}

// halt ends all exchanges for good, and the wait of all requests. Credits in
// hand can still be spent.
func (e *Edge) halt(err error) {
	if e.stopErr.CompareAndSwap(nil, &err) {
		close(e.halted)
		e.cancel()
	}
}

// eachKey calls f for each key of each limiter.
func (e *Edge) eachKey(f func(*Key)) {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	e.visitKeys(slices.Collect(maps.Values(e.limiters)), f)
}

// visitKeys calls f for each key of the given limiters. The order is random unless the edge is
// deterministic. Call it with tables held.
func (e *Edge) visitKeys(limiters []*Limiter, f func(*Key)) {
	keys := func(yield func(*Key) bool) {
		for _, l := range limiters {
			l.keys.each(yield)
		}
	}
	if e.deterministic {
		keys = slices.Values(slices.SortedFunc(keys, func(a, b *Key) int {
			return cmp.Or(cmp.Compare(a.limiter.policy, b.limiter.policy), cmp.Compare(a.name, b.name))
		}))
	}
	for k := range keys {
		f(k)
	}
}

// applyPolicyVersion handles the version of the policies in an answer. With a watch it
// does nothing, since that tells which policies changed. Call it with mu held.
func (e *Edge) applyPolicyVersion(version uint64) {
	known := e.policyVersion
	e.policyVersion = version
	if known != 0 && known != version {
		e.applyPolicyChange(nil, e.nodes == nil)
	}
}

// applyPolicyChange handles a change of the named policies, or of all if names is
// empty. Earlier refusals are not repeated any more. With holdings the edge
// asks at once about all keys with credits, since the cluster may want these
// back. Call it with mu held.
func (e *Edge) applyPolicyChange(names []string, refreshLeases bool) {
	if refreshLeases {
		e.renewShares(names)
	}
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	var changed []*Limiter
	for name, l := range e.limiters {
		if len(names) > 0 && !slices.Contains(names, name) {
			continue
		}
		l.unknownUntil.Store(0)
		l.strict.Store(false) // an exchange tells whether it is still so
		l.limit.Store(0)
		changed = append(changed, l)
	}
	e.visitKeys(changed, func(k *Key) {
		k.denyCachedUntil.Store(0)
		if l := k.lease.Load(); refreshLeases && l != nil && l.Left() > 0 && k.isAtRest() {
			e.queueReport(k, false)
		}
	})
}
