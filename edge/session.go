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

// sessionOver handles an error that says that the session has ended, and
// reports whether err was one. It goes by the reason that the cluster gives,
// and not by the code, which a proxy may also send. Call it with mu held.
func (e *Edge) sessionOver(err error, now clock.Nanos) bool {
	switch reason.Of(err) {
	case reason.SessionEnded:
		e.log.Warn("session ended, starting a new one", "err", err)
		e.startOver()
	case reason.EdgeReplaced:
		e.replaced(err, now)
	case reason.ClusterRecovered:
		return e.clusterRecovered(reason.Info(err))
	default:
		return false
	}
	e.sessionsEnded++
	return true
}

// replaced handles an error that says that another process has this edge's
// name. It logs whether the edge takes the name back.
func (e *Edge) replaced(err error, now clock.Nanos) {
	from := e.holder.NextReclaimAt(now)
	switch {
	case e.retiring:
		e.startOver() // what it held stays counted until the windows end
	case from <= now:
		e.log.Error("another process has taken this edge_id: taking it back as a new holder", "err", err)
		e.takeBack(now)
	default:
		e.log.Error("two processes run with this edge_id: this one spends what it holds, then denies, and takes the edge_id back later",
			"after", time.Duration(from-now), "err", err)
		e.outcast.Store(int64(from))
		e.turnAway()
	}
}

// takeBack makes the edge a new holder with its old name.
func (e *Edge) takeBack(now clock.Nanos) {
	e.outcast.Store(0)
	e.holder.ReclaimedAt = now
	e.startOver()
}

// turnAway ends the wait of all requests while another process has the name.
// Call it after outcast was set, so that no new ones begin to wait.
func (e *Edge) turnAway() {
	for {
		e.pending = e.queue.drain(e.pending)
		if len(e.pending) == 0 {
			return
		}
		keys := e.pending
		e.pending = nil
		for _, k := range keys {
			k.state.Store(flying) // a request that comes now changes it to again
			k.wake(ErrReplaced, math.MaxInt64)
			e.land(k, false)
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
	e.everyKey(func(k *Key) {
		e.replace(k, nil)
		k.newest.Store(nil)
		k.quiet.Store(0)
		k.refillAt(-1, -1)
		k.account = account{outlook: k.outlook}
		k.state.CompareAndSwap(held, clean)
		k.state.CompareAndSwap(riding, queued) // it is in the queue, and will be found to need nothing
	})
}

// halt ends all exchanges for good, and the wait of all requests. Credits in
// hand can still be spent.
func (e *Edge) halt(err error) {
	if e.stop.CompareAndSwap(nil, &err) {
		close(e.halted)
		e.cancel()
	}
}

// everyKey calls f for each key of each limiter.
func (e *Edge) everyKey(f func(*Key)) {
	e.tables.Lock()
	defer e.tables.Unlock()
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

// policiesAt handles the version of the policies in an answer. With a watch it
// does nothing, since that tells which policies changed. Call it with mu held.
func (e *Edge) policiesAt(version uint64) {
	known := e.policies
	e.policies = version
	if known != 0 && known != version {
		e.corrected(nil, e.nodes == nil)
	}
}

// corrected handles a change of the named policies, or of all if names is
// empty. Earlier refusals are not repeated any more. With holdings the edge
// asks at once about all keys with credits, since the cluster may want these
// back. Call it with mu held.
func (e *Edge) corrected(names []string, holdings bool) {
	if holdings {
		e.renewShares(names)
	}
	e.tables.Lock()
	defer e.tables.Unlock()
	var changed []*Limiter
	for name, l := range e.limiters {
		if len(names) > 0 && !slices.Contains(names, name) {
			continue
		}
		l.unknown.Store(0)
		l.asked.Store(false) // an exchange tells whether it is still so
		l.limit.Store(0)
		changed = append(changed, l)
	}
	e.visitKeys(changed, func(k *Key) {
		k.quiet.Store(0)
		if l := k.lease.Load(); holdings && l != nil && l.Left() > 0 && k.rests() {
			e.askAbout(k, false)
		}
	})
}
