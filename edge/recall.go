package edge

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// Before the cluster denies a request that leased credits could cover, it recalls those credits.
// That request, usually from another process, waits meanwhile, so the edge answers a recall at
// once. See docs/decisions/leases.md.

// applyRecalls answers the recall notices in a message of the Watch stream. e.mu must be held.
func (e *Edge) applyRecalls(m *tkcoordv1.WatchResponse) {
	if e.closing {
		return // Close returns all credits anyway.
	}
	now := e.now()
	if m.GetRecallsMissed() {
		// The responses to these reports say which keys are recalled.
		e.eachKey(func(k *Key) {
			if l := k.leaseInWindow(now); l != nil && k.hasUnsettledCredits(l) {
				e.reportNow(k)
			}
		})
	}
	for _, notice := range m.GetRecalls() {
		l := e.findLimiter(notice.GetPolicy())
		if l == nil {
			continue
		}
		// The edge keeps every key to which the cluster may have granted credits.
		if k := l.keys.find(notice.GetKey()); k != nil {
			if notice.GetReturnCredits() {
				e.markRecalled(k, now)
			}
			e.reportNow(k)
		}
	}
}

// markRecalled makes k return all of its credits with its next lease request. That includes the
// credits of a response that is still in flight, because a notice can overtake a grant.
func (e *Edge) markRecalled(k *Key, now clock.Nanos) {
	k.recalled = true
	if !k.nonBlocking.Load() { // Without credits, TryAllow would deny every request.
		k.leaseBackoff = maxLeaseBackoff
	}
	e.backOffLeases(k, now, maxLeaseBackoff)
}

// reportNow makes k send its totals in an exchange that neither the edge nor the leader delays.
func (e *Edge) reportNow(k *Key) {
	k.urgent = true
	k.queueReport()
	e.queue.flushNow()
}
