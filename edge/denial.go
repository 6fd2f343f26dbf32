package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// maxCacheAge is the longest time for which the edge repeats a denial or an error of the cluster.
// It bounds both the load that an abusive key causes and the delay after credits were returned.
const maxCacheAge = clock.Nanos(time.Second)

// errorCacheTTL is the longest time for which a concurrency limiter repeats an error of the cluster.
const errorCacheTTL = time.Duration(maxCacheAge)

// A cachedDenial is the cluster's latest denial of a key. It is immutable.
type cachedDenial struct {
	Decision
	// cost is the cost that was denied. If coversMore is true, every higher cost up to the limit
	// gets the same denial, with the same time to wait.
	cost       int64
	coversMore bool
	// plan is the plan that the denied request named.
	plan string
	// onlyInOutage is true for a block under a policy that does not cache denials.
	onlyInOutage bool
	// stack is the fingerprint of the denied request if this key was its binding part, and 0
	// otherwise.
	stack uint64
	// sentAt and receivedAt enclose the time of the decision, on the edge's clock.
	sentAt, receivedAt clock.Nanos
}

// appliesToPlan reports whether c may answer a request that names the given plan.
func (c *cachedDenial) appliesToPlan(plan string) bool {
	return c.plan == plan || c.properties().CachedForAllPlans
}

// hasSameWait reports whether a request for n units, which are at least c.cost, has the same time to wait as c.
func (c *cachedDenial) hasSameWait(n int64) bool {
	return n <= c.cost || (c.coversMore && n <= c.Limit)
}

// isCacheable reports whether the edge may repeat the denial d. It may not if the request could not
// wait for a recall: such a denial has a retry time of at most escrow.RecallTimeout, but the
// credits are usually returned much sooner.
func isCacheable(d *Decision) bool {
	if d.properties().HeldElsewhere && d.RetryAfter <= time.Duration(escrow.RecallTimeout)*time.Millisecond {
		return false
	}
	return !d.properties().NeverCached
}

// findDenial returns the cached denial that applies to a request for n units with the given plan at time
// at, or nil. k may be nil.
func (k *Key) findDenial(at clock.Nanos, n int64, plan string) *cachedDenial {
	if k == nil {
		return nil
	}
	c := k.denial.Load()
	if c == nil || !c.appliesToPlan(plan) || n < c.cost {
		return nil
	}
	age := at - c.sentAt
	isFresh := age < maxCacheAge && !c.onlyInOutage && !k.limiter.changedSince(k.name, c.sentAt)
	isValid := isFresh || (c.properties().CachedInOutage && k.edge.unreachable.Load())
	switch {
	case c.properties().IsBlock && isValid:
		return k.findBlock(at, plan)
	case c.properties().IsBlock:
		return nil
	case c.waitingNeverHelps() && isValid:
		return c
	case age >= clock.Nanos(c.RetryAfter), !c.hasSameWait(n):
		return nil
	case isValid:
		return c
	}
	return nil
}

// findBlock returns the cached denial, however old it is, if it says that the key is still blocked at time
// at for a request with the given plan. Otherwise it returns nil. k may be nil.
func (k *Key) findBlock(at clock.Nanos, plan string) *cachedDenial {
	if k == nil {
		return nil
	}
	c := k.denial.Load()
	if c == nil || !c.properties().IsBlock {
		return nil
	}
	hasEnded := c.RetryAfter > 0 && at-c.sentAt >= clock.Nanos(c.RetryAfter)
	if hasEnded || !c.appliesToPlan(plan) {
		return nil
	}
	return c
}

// repeatDenial returns the Decision that repeats c at time at, and counts it.
func (k *Key) repeatDenial(c *cachedDenial, at clock.Nanos) Decision {
	d, age := c.Decision, time.Duration(max(0, at-c.receivedAt))
	d.Source, d.RetryAfter, d.ResetAfter = FromRefusal, max(0, d.RetryAfter-age), max(0, d.ResetAfter-age)
	d.ChargedAt = time.Time{} // The denied request may have been counted nevertheless.
	if d.Remaining > 0 {      // Cheaper requests may have been admitted since the denial.
		d.RemainingIsEstimate = true
		if local := k.localDecision(at); c.plan == "" && local.ResetAt.Equal(d.ResetAt) {
			d.Remaining = min(d.Remaining, local.Remaining)
		}
	}
	if !c.properties().IsBlock && k.repeated.Load() != c {
		k.repeated.Store(c)
	}
	return k.refuse(d)
}

// updateDenial takes note that the cluster has admitted c. That ends the cached denial of the key, unless it is for a
// higher cost.
func (k *Key) updateDenial(c *charge) {
	switch denial := k.denial.Load(); {
	case denial == nil:
	case denial.cost <= c.Cost:
		k.denial.CompareAndSwap(denial, nil)
	case denial.plan == c.Plan && denial.Remaining > c.Remaining:
		updated := *denial
		updated.Remaining = c.Remaining
		k.denial.CompareAndSwap(denial, &updated)
	}
}
