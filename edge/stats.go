package edge

import (
	"cmp"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
)

// Stats has an edge's counters since Open, and its current state.
type Stats struct {
	// Exchanges counts the successful exchanges with the cluster.
	Exchanges uint64
	// LeaseRequests counts the lease requests in successful exchanges, over all keys.
	LeaseRequests uint64
	// Failures counts the exchanges that failed. It excludes those that SessionsEnded counts, that
	// made the edge switch to a new cluster, or that were canceled by its shutdown.
	Failures uint64
	// SessionsEnded counts how often the cluster ended the edge's session, including when another
	// process took over the EdgeID or the cluster was recovered.
	SessionsEnded uint64
	// Unreachable is true while the edge treats the cluster as unreachable, so that the fail policy
	// decides requests without credits. It is also true while the cluster rejects all exchanges of the
	// edge, which then gets no leases or shares.
	Unreachable bool
	// RoundTrip is the moving average of the round-trip time of successful exchanges, without the
	// time for which the leader delayed them on purpose.
	RoundTrip time.Duration
	// Keys is the current number of keys in all limiters.
	Keys int
	// Evicted counts the keys that were evicted to make room for new ones.
	Evicted uint64
	// TooManyKeys counts how often a Limiter or ConcurrencyLimiter could not add a key because of
	// Config.MaxKeys.
	TooManyKeys uint64
	// Policies has the statistics of each limiter, sorted by policy name.
	Policies []PolicyStats
	// Concurrency has the statistics of each concurrency limiter, sorted by policy name.
	Concurrency []ConcurrencyStats
}

// PolicyStats has the statistics of one limiter, summed over its keys.
type PolicyStats struct {
	Policy string
	Keys   int
	// Held is the number of unspent credits that the edge holds, including expired ones.
	Held int64
	// Spent counts the units that were admitted, from leased credits or by strict checks at the
	// cluster.
	Spent int64
	// Denied counts the denied requests, including those that were denied because of an error.
	Denied int64
	// Shadowed counts the requests in Denied that shadow mode admitted anyway.
	Shadowed int64
	// FailedOpen counts the requests that the fail policy admitted.
	FailedOpen int64
	// FailedClosed counts the requests that the fail policy denied. They are included in Denied.
	FailedClosed int64
}

// Stats returns the edge's statistics. It visits all keys, which takes about a millisecond for
// 65,536 keys.
func (e *Edge) Stats() Stats {
	var concurrency []ConcurrencyStats
	for _, cl := range e.allConcurrencyLimiters() {
		concurrency = append(concurrency, cl.Stats())
	}
	slices.SortFunc(concurrency, func(a, b ConcurrencyStats) int { return cmp.Compare(a.Policy, b.Policy) })
	e.mu.Lock()
	defer e.mu.Unlock()
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	s := Stats{
		Exchanges: e.exchanges, LeaseRequests: e.leaseRequests, Failures: e.failures, SessionsEnded: e.sessionsEnded,
		Unreachable: e.unreachable.Load() || e.rejection.Load() != nil, RoundTrip: time.Duration(e.rtt),
		Keys: e.keyCount, Evicted: e.evicted, TooManyKeys: e.tooManyKeys, Concurrency: concurrency,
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
