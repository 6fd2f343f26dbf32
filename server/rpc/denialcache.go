package rpc

import (
	"hash/maphash"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	// maxDenialAge is how long a node repeats a denial at most. It bounds the time until a caller
	// notices that credits have become available earlier than the denial said, for example because an
	// edge has returned them.
	maxDenialAge = time.Second
	// A denialCache has denialBuckets buckets with up to denialsPerBucket denials each. A denial takes
	// about 200 bytes, whatever the length of its key.
	denialBuckets    = 1 << 13
	denialsPerBucket = 8
)

// A denialCache remembers the requests that the Raft log has recently denied, so that a node can
// deny their repetitions without a log entry. The cache can only deny, so it has no bearing on the
// guarantee that a limit is never exceeded.
// Under a policy in shadow mode, it repeats the admissions that take the place of denials.
//
// A denial is repeated for at most maxDenialAge and never beyond its RetryAfter. The cache drops it
// earlier if any policy or one of the request's keys changes, if this node sees the key being charged, or
// if its bucket is full.
//
// A denialCache is safe for concurrent use, and takes no locks: a bucket is an immutable slice that
// is replaced as a whole. Concurrent updates of one bucket may lose one of the denials, which costs
// only a log entry. The zero value is an empty cache.
type denialCache struct {
	buckets [denialBuckets]atomic.Pointer[[]*cachedDenial]
	// hits counts the requests that were answered from the cache.
	hits atomic.Int64
}

// A cacheableRequest is a strict check, a stack or a debit whose policies all cache denials.
type cacheableRequest struct {
	parts []policy.Part
	// anyOf is true if the request needs only one of its parts; see fsm.Stack.Any.
	anyOf bool
	// maxDelay is the request's field max_delay_ms.
	maxDelay int64
	// policyVersion is the version of the catalog from which the policies of parts were taken.
	policyVersion uint64
	// keyVersion is the sum of the versions of the keys of parts, from before the request was sent.
	// A denial that is in flight while its key changes is therefore stored under a hash that nobody
	// looks up.
	keyVersion uint64
}

// readKeyVersion sets r.keyVersion to its current value.
func (r *cacheableRequest) readKeyVersion(changes *transport.KeyChangeLog) {
	r.keyVersion = 0
	for i := range r.parts {
		r.keyVersion += changes.Version(r.parts[i].Policy.Name, r.parts[i].Key)
	}
}

// A logDecision is a decision of the Raft log, with the times that a denialCache needs.
type logDecision struct {
	strategy.StackDecision
	// clock is the time of the decision on the cluster clock. On this node's monotonic clock, the
	// decision was made between sent and received.
	clock          clock.Millis
	sent, received time.Time
}

// A cachedDenial is an immutable entry of a denialCache.
type cachedDenial struct {
	logDecision
	// keyHash identifies the policy and key of the binding part, and selects the bucket. requestHash
	// identifies the whole request, and the denial applies to the costs from minCost to maxCost; see
	// cacheableRequest.hash.
	keyHash, requestHash uint64
	minCost, maxCost     int64
	expiry               time.Time
}

// denialSeed makes the hashes of requests unpredictable, so that a caller cannot construct a
// collision with another caller's request.
var denialSeed = maphash.MakeSeed()

// lookup returns the cached denial of r, if there is one, as the log would have decided r at now.
// The result has only StackDecision and clock set.
func (c *denialCache) lookup(r cacheableRequest, now time.Time) (logDecision, bool) {
	for i := range r.parts {
		keyHash := hashPartKey(&r.parts[i])
		for _, d := range c.bucket(keyHash) {
			if d.keyHash != keyHash || !now.Before(d.expiry) {
				continue
			}
			if hash, cost := r.hash(); hash == d.requestHash && cost >= d.minCost && cost <= d.maxCost {
				c.hits.Add(1)
				return d.repeatAt(now), true
			}
		}
	}
	return logDecision{}, false
}

// repeatAt returns the denial with its times advanced to now. Both times err on the late side, so
// that a caller who waits for RetryAfter does not come back too early.
func (d *cachedDenial) repeatAt(now time.Time) logDecision {
	parts := slices.Clone(d.Parts)
	for i := range parts {
		switch p, age := &parts[i], now.Sub(d.received).Milliseconds(); {
		case p.Wait() == math.MaxInt64: // Only the contract's retry time counts down.
			p.Contract.RetryAfter -= age
		case p.WouldDeny():
			p.RetryAfter -= age
		}
	}
	return logDecision{
		StackDecision: strategy.StackDecision{Parts: parts, Binding: d.Binding},
		sent:          d.sent,
		clock:         d.clock + clock.Millis(now.Sub(d.sent).Milliseconds()+1),
	}
}

// record updates the cache with the log's decision on r. The cache keeps d.Parts if it is a denial.
func (c *denialCache) record(r cacheableRequest, d logDecision) {
	// A request that shadow mode has allowed counts as a denial if it has charged nothing.
	if d.Parts[d.Binding].Allowed && slices.ContainsFunc(d.Parts, func(p strategy.Decision) bool { return !p.WouldDeny() }) {
		c.forget(r.parts)
		return
	}
	lifetime := maxDenialAge.Milliseconds()
	for _, p := range d.Parts {
		if p.Reason == strategy.ReasonReserved { // A settlement at any node can end the denial at once.
			return
		}
		// RetryAfter counts from a time that was rounded down to a whole millisecond.
		if p.WouldDeny() {
			lifetime = min(lifetime, p.Wait()-1)
		}
		if !p.Allowed {
			lifetime = min(lifetime, p.ContractRetryAfter()-1)
		}
	}
	added := &cachedDenial{
		logDecision: d, keyHash: hashPartKey(&r.parts[d.Binding]), expiry: d.sent.Add(time.Duration(lifetime) * time.Millisecond),
	}
	if !d.received.Before(added.expiry) {
		return
	}
	added.requestHash, added.minCost = r.hash()
	added.maxCost = highestEquivalentCost(&d.Parts[d.Binding], added.minCost)
	denials := []*cachedDenial{added}
	for _, old := range c.bucket(added.keyHash) {
		replaced := old.requestHash == added.requestHash && old.minCost >= added.minCost && old.maxCost <= added.maxCost
		if len(denials) < denialsPerBucket && d.received.Before(old.expiry) && !replaced {
			denials = append(denials, old)
		}
	}
	c.buckets[added.keyHash%denialBuckets].Store(&denials)
}

// highestEquivalentCost returns the highest cost that a policy with windows denies with the same reason
// and retry time as in d, which is its denial of cost.
func highestEquivalentCost(d *strategy.Decision, cost int64) int64 {
	switch d.Reason {
	case strategy.ReasonLimit:
		return max(cost, d.Limit)
	case strategy.ReasonTooLarge, strategy.ReasonBlocked:
		return strategy.MaxCost
	}
	return cost
}

// forget drops the denials of the keys of parts. It is called when the keys have been charged,
// which makes the Remaining and RetryAfter of earlier denials wrong.
func (c *denialCache) forget(parts []policy.Part) {
	for i := range parts {
		keyHash := hashPartKey(&parts[i])
		isStale := func(d *cachedDenial) bool { return d.keyHash == keyHash }
		if denials := c.bucket(keyHash); slices.ContainsFunc(denials, isStale) {
			rest := slices.DeleteFunc(slices.Clone(denials), isStale)
			c.buckets[keyHash%denialBuckets].Store(&rest)
		}
	}
}

// bucket returns the denials in the bucket of keyHash, newest first. The result must not be modified.
func (c *denialCache) bucket(keyHash uint64) []*cachedDenial {
	if denials := c.buckets[keyHash%denialBuckets].Load(); denials != nil {
		return *denials
	}
	return nil
}

func hashPartKey(p *policy.Part) uint64 {
	return maphash.Comparable(denialSeed, [2]string{p.Policy.Name, p.Key})
}

// hash returns a hash that is equal for requests that can share a denial.
//
// If a request has one part, and its policy counts in windows, then its denial may also be the right
// response to a higher cost, because both must wait for the end of the window. Such a cost is returned
// separately instead of being hashed. In all other cases RetryAfter depends on the cost, so the cost
// is part of the hash, and the returned cost is 0.
func (r cacheableRequest) hash() (hash uint64, cost int64) {
	var h maphash.Hash
	h.SetSeed(denialSeed)
	maphash.WriteComparable(&h, r.policyVersion)
	maphash.WriteComparable(&h, r.keyVersion)
	maphash.WriteComparable(&h, r.anyOf)
	maphash.WriteComparable(&h, r.maxDelay)
	for i := range r.parts {
		p := &r.parts[i]
		maphash.WriteComparable(&h, hashPartKey(p))
		maphash.WriteComparable(&h, p.Limit)
		maphash.WriteComparable(&h, p.Requested)
		if inWindows := p.Policy.Limit > 0 && p.Policy.Kind != policy.Fair; inWindows && len(r.parts) == 1 {
			cost = p.Cost
		} else {
			maphash.WriteComparable(&h, p.Cost)
		}
	}
	return h.Sum64(), cost
}
