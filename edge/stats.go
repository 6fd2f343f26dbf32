package edge

import (
	"cmp"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
)

// Stats has counters since Open, and what the edge holds now.
type Stats struct {
	Exchanges     uint64        // answered
	LeaseRequests uint64        // answered, over all keys
	Failures      uint64        // attempts without an answer
	SessionsEnded uint64        // by the cluster
	Unreachable   bool          // the fail policy decides
	RoundTrip     time.Duration // of exchanges, smoothed
	Keys          int           // in the table
	Evicted       uint64        // keys that were replaced by new ones
	TooManyKeys   uint64        // requests that were refused with ErrTooManyKeys
	Policies      []PolicyStats // by name
	Guards        []GuardStats  // by name
}

// PolicyStats has the numbers of one limiter.
type PolicyStats struct {
	Policy       string
	Keys         int
	Held         int64 // credits in hand, also those that have expired
	Spent        int64 // units that admissions took, from credits or by the word of a node
	Denied       int64 // requests
	Shadowed     int64 // of these, let pass in shadow mode
	FailedOpen   int64 // requests admitted by the fail policy
	FailedClosed int64 // requests denied by it, among Denied
}

// Stats visits all keys. That takes about a millisecond for 65,536.
func (e *Edge) Stats() Stats {
	var guards []GuardStats
	for _, g := range e.allGuards() {
		guards = append(guards, g.Stats())
	}
	slices.SortFunc(guards, func(a, b GuardStats) int { return cmp.Compare(a.Policy, b.Policy) })
	e.mu.Lock()
	defer e.mu.Unlock()
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	s := Stats{
		Exchanges: e.exchanges, LeaseRequests: e.leaseRequests, Failures: e.failures, SessionsEnded: e.sessionsEnded,
		Unreachable: e.unreachable.Load(), RoundTrip: time.Duration(e.rtt),
		Keys: e.keyCount, Evicted: e.evicted, TooManyKeys: e.tooManyKeys, Guards: guards,
	}
	for _, l := range e.limiters {
		s.Policies = append(s.Policies, l.stats())
	}
	slices.SortFunc(s.Policies, func(a, b PolicyStats) int { return cmp.Compare(a.Policy, b.Policy) })
	return s
}

func (l *Limiter) stats() PolicyStats {
	var left escrow.Credits
	spent := l.spent + escrow.Credits(l.admitted.Load())
	l.keys.each(func(k *Key) bool {
		h := k.lease.Load().Holding()
		left += h.Unspent()
		spent += h.Used
		return true
	})
	return PolicyStats{
		Policy: l.policy, Keys: l.keys.live, Held: int64(left), Spent: int64(spent),
		Denied: l.denied.Load(), Shadowed: l.shadowed.Load(),
		FailedOpen: l.failedOpen.Load(), FailedClosed: l.failedClosed.Load(),
	}
}
