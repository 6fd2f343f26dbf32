package edge

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
)

// handleSessionError handles an error which says that the edge's session has ended, that another
// process has taken over its EdgeID, or that the cluster was recovered. It reports whether it
// handled err. It relies on the reason that the cluster attaches, and not on the gRPC status code,
// which a proxy could also produce. e.mu must be held.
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

// handleReplaced handles an error which says that another process has taken over this edge's
// EdgeID. The edge reclaims the ID immediately or, if it has done so recently, stops requesting
// credits until it may reclaim the ID again.
func (e *Edge) handleReplaced(err error, now clock.Nanos) {
	from := e.holder.NextReclaimAt(now)
	switch {
	case e.closing:
		e.startOver() // The old holder's credits stay counted at the cluster until their windows end.
	case from <= now:
		e.log.Error("another process has taken this edge_id: reclaiming it as a new holder", "err", err)
		e.reclaimID(now)
	default:
		e.log.Error("two processes run with this edge_id: this one spends its remaining credits, "+
			"then makes only strict checks until it reclaims the ID",
			"after", time.Duration(from-now), "err", err)
		e.replacedUntil.Store(int64(from))
	}
}

// reclaimID takes the EdgeID back from another process, by starting over as a new holder with the
// same ID.
func (e *Edge) reclaimID(now clock.Nanos) {
	e.replacedUntil.Store(0)
	e.holder.ReclaimedAt = now
	e.startOver()
}

// startOver discards all leases and totals, and makes this edge a new holder with a new
// incarnation. The next exchange opens a new session.
func (e *Edge) startOver() {
	e.holder.StartOver(e.newIncarnation())
	e.forgetShares()
	e.due.Clear()
	e.postponed = nil
	e.eachKey(func(k *Key) {
		e.replaceLease(k, nil)
		k.denial.Store(nil)
		k.leaseAfter.Store(0)
		e.setRefillMarks(k, 0, false)
		e.setPinned(k, false)
		k.loopState = loopState{demandState: k.demandState}
		k.state.CompareAndSwap(stateHeld, stateClean)
		// A piggybacking key is already in a queue, so it cannot become clean here. The loop takes
		// it out of the queue when it finds that the key needs nothing.
		k.state.CompareAndSwap(statePiggyback, stateQueued)
	})
}

// halt permanently stops the exchange loop, and makes all requests that need the cluster fail with err. Credits
// that the edge already holds can still be spent.
func (e *Edge) halt(err error) {
	if e.stopErr.CompareAndSwap(nil, &err) {
		close(e.halted)
		e.cancel()
	}
}

// eachKey calls f for every key of every limiter.
func (e *Edge) eachKey(f func(*Key)) {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	e.visitKeys(slices.Collect(maps.Values(e.limiters)), f)
}

// visitKeys calls f for each key of the given limiters. The keys are sorted by policy and name if
// e.deterministic is set, and in an unspecified order otherwise. e.tablesMu must be held.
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

// applyPolicyVersion records the policy version in an exchange response. If the version has
// changed, it clears the cached denials and errors of all limiters. An edge that has had no notices of
// policies also refreshes all its leases and shares. Other edges leave that to the notices, which
// name the policies that changed. e.mu must be held.
func (e *Edge) applyPolicyVersion(version uint64) {
	known := e.policyVersion
	e.policyVersion = version
	if known != 0 && known != version {
		e.applyPolicyChange(nil, e.watchedVersion == 0)
	}
}

// applyPolicyChange handles a change of the named policies, or of all policies if names is empty.
// It clears their cached denials and errors. If refreshLeases is true, it also queues a
// report for each of their concurrency keys, and for each of their keys that holds credits or may
// be about to receive some, because the cluster may want to recall shares or credits. e.mu must be
// held.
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
		l.policyErr.Store(nil)
		l.strict.Store(false) // The next response shows whether the policy is still strict.
		changed = append(changed, l)
	}
	e.visitKeys(changed, func(k *Key) {
		k.denial.Store(nil)
		k.leaseAfter.Store(0)
		l, state := k.lease.Load(), k.state.Load()
		isInFlight := state == stateInFlight || state == stateRequeue // A notice can overtake a grant.
		holdsCredits := l != nil && l.Left() > 0
		if refreshLeases && (holdsCredits || isInFlight) {
			e.reportNow(k)
		}
	})
	for _, l := range changed {
		l.noteAllKeysChanged()
	}
}
