package edge

import (
	"hash/maphash"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// An operator or an application can change the limit or the count of a key at any time. The cluster
// recalls the key's leases, and sends every edge a notice. The edge records when the notice arrived,
// and distrusts everything that the cluster may have said about the key before that time. That covers
// a denial whose response arrives after the notice, and one that a lagging node repeats from its cache.

// keyChangeTimes has the time of the latest notice, on the edge's clock, for each hash of a key's name.
// The hash leaves out the policy, because several policies can share a count. A collision costs
// only a strict check.
type keyChangeTimes [1024]atomic.Int64

// keyChangeTime returns the element of e.keyChanges for a key.
func (e *Edge) keyChangeTime(key string) *atomic.Int64 {
	return &e.keyChanges[maphash.String(e.seed, key)%uint64(len(e.keyChanges))]
}

// changedSince reports whether a notice for the key may have arrived at or after the time at, on the
// edge's clock.
func (l *Limiter) changedSince(key string, at clock.Nanos) bool {
	latest := l.changedAt(key)
	return latest != 0 && latest >= at
}

// changedAt returns when the latest notice that may concern the key has arrived, on the edge's clock, or 0 if none has.
func (l *Limiter) changedAt(key string) clock.Nanos {
	return clock.Nanos(max(l.allChangedAt.Load(), l.edge.keyChangeTime(key).Load()))
}

// applyKeyNotices applies the notices of changed keys in a message of the Watch stream. e.mu must be held.
func (e *Edge) applyKeyNotices(m *tkcoordv1.WatchResponse) {
	if m.GetKeyNoticesMissed() {
		e.tablesMu.Lock()
		all := slices.Collect(maps.Values(e.limiters))
		e.tablesMu.Unlock()
		for _, l := range all {
			l.noteAllKeysChanged()
		}
	}
	for _, notice := range m.GetKeyNotices() {
		if !notice.GetAllKeys() {
			e.applyKeyChange(notice.GetPolicy(), notice.GetKey())
		} else if l := e.findLimiter(notice.GetPolicy()); l != nil {
			l.noteAllKeysChanged()
		}
	}
}

// findLimiter returns the limiter of the named policy, or nil if the edge has none.
func (e *Edge) findLimiter(policy string) *Limiter {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	return e.limiters[policy]
}

// noteAllKeysChanged records that any key of the limiter may have changed. It does not visit the keys,
// because an import causes many such notices.
func (l *Limiter) noteAllKeysChanged() {
	l.allChangedAt.Store(int64(l.edge.now()))
}

// applyKeyChange records that the named key has changed. If the key has a lease, the edge asks the
// cluster for the key's new limit. e.mu must be held.
func (e *Edge) applyKeyChange(policy, name string) {
	l, now := e.findLimiter(policy), e.now()
	e.keyChangeTime(name).Store(int64(now))
	if l == nil {
		return
	}
	if k := l.keys.find(name); k != nil {
		k.denial.Store(nil)
		k.leaseAfter.Store(0)
		e.reviewLeaseNow(k, now)
	}
}

// reviewLeaseNow makes k report its totals at once if it has a lease of the current window. It gives up
// the key's credits first, because the key may have been blocked, unless they serve TryAllow. e.mu must
// be held.
func (e *Edge) reviewLeaseNow(k *Key, now clock.Nanos) {
	lease := k.leaseInWindow(now)
	if lease == nil || e.closing {
		return
	}
	if !k.nonBlocking.Load() {
		lease.Return(lease.Left())
	}
	e.reportNow(k)
}
