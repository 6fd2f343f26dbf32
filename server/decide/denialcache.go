package decide

import (
	"context"
	"hash/maphash"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const (
	// MaxDenialAge is how long a node repeats a denial at most. It bounds the time until a caller
	// notices that credits have become available earlier than the denial said, for example because
	// an edge has returned them.
	MaxDenialAge = time.Second
	// A denialCache has denialBuckets buckets with up to denialsPerBucket denials each. A denial
	// takes about 200 bytes, whatever the length of its key.
	denialBuckets    = 1 << 13
	denialsPerBucket = 8
	// The denial of a stack takes that much for each part, so decisionsPerBucket bounds the parts in a bucket too.
	decisionsPerBucket = fsm.MaxParts
)

// A denialCache remembers the requests that the Raft log has recently denied, so that a node can
// deny their repetitions without a log entry. The cache can only deny, so it has no bearing on the
// guarantee that a limit is never exceeded.
// Under a policy in shadow mode, it repeats the admissions that take the place of denials.
//
// A denial is repeated for at most MaxDenialAge and never beyond its RetryAfter. The cache drops it
// earlier if any policy or one of the request's keys changes, if this node sees the key being
// charged, or if its bucket is full.
//
// A denialCache is safe for concurrent use, and takes no locks: a bucket is an immutable slice that
// is replaced as a whole. Concurrent updates of one bucket may lose one of the denials, which costs
// only a log entry. The zero value is an empty cache.
type denialCache struct {
	buckets [denialBuckets]atomic.Pointer[[]*cachedDenial]
	// hits counts the requests that were answered from the cache.
	hits atomic.Int64
}

// A cacheKey has what identifies a request in a denialCache, apart from the request itself. It is
// taken before the request is sent. A denial that is in flight while its key changes is therefore
// stored under a hash that nobody looks up.
type cacheKey struct {
	// keyVersion is the sum of the versions of the request's keys.
	keyVersion uint64
	// sent is when the cacheKey was taken. It is zero if the cache has no part in the request.
	sent time.Time
}

// isCacheable reports whether q can be denied without any effect, and all of its policies allow
// repeating the denial.
func (q *request) isCacheable() bool {
	return q.isKnown && q.isPlainCharge() && q.every(func(i int) bool { return q.policies[i].CachesDenials() })
}

// countsTowardsBlock reports whether a home may have counted the refusal of q, with the given decisions, as an attempt under a policy
// with blockFor. A cache would hide the repetitions of q from the home. q.isKnown must be true.
func (q *request) countsTowardsBlock(decisions []strategy.Decision) bool {
	isForHalf := func(x strategy.Decision) bool { return strategy.PropertiesOf(x.Reason).HeldElsewhere && !x.Fallback }
	isBlocked := func(x strategy.Decision) bool { return strategy.PropertiesOf(x.Reason).IsBlock }
	mayBeAttempt := slices.ContainsFunc(decisions, isForHalf) && !slices.ContainsFunc(decisions, isBlocked)
	return mayBeAttempt && q.some(func(i int) bool { return q.isDelegable(i) && q.policies[i].BlockFor > 0 })
}

// cacheKeyOf returns the cacheKey of a request that is about to be sent.
func (d *Decider) cacheKeyOf(q *request) (key cacheKey) {
	if !q.MaySkipLog() || !q.isCacheable() || q.asksToWait() {
		return cacheKey{}
	}
	for i := range q.Parts {
		key.keyVersion += d.view.KeyVersion(q.Parts[i].Policy, q.Parts[i].Key)
	}
	key.sent = time.Now()
	return key
}

// repeatDenial returns the cached denial of q, if there is one.
func (d *Decider) repeatDenial(ctx context.Context, q *request, key cacheKey) (Result, bool) {
	if key.sent.IsZero() {
		return Result{}, false
	}
	denial, ok := d.denials.lookup(q, key)
	if !ok || q.mayOutwait(denial.Decisions) {
		return Result{}, false
	}
	d.correctRemaining(q, &denial)
	if d.isAtEdge() { // A node records the request as a whole.
		d.record(ctx, q, &denial, 0)
	}
	return denial, true
}

// isProvisional reports whether the next request like q may get another decision for the part with the index i than res has.
func (q *request) isProvisional(res *Result, i int) bool {
	reason := strategy.PropertiesOf(res.Decisions[i].Reason)
	if reason.Undecided || reason.NeverCached {
		return true
	}
	if q.Parts[i].Cost != 0 {
		return false
	}
	hasLeases := len(res.Balances) > 0 && res.Balances[i].Leased > 0
	if reason.HeldElsewhere || hasLeases {
		return true // The denial has started a recall, and may be over in a moment.
	}
	// A part without a cost begins no block. If its denial were cached, it would also answer
	// the next request with a cost, which must reach the log to begin that block.
	return reason.LimitReached && q.policies[i].BlockFor > 0
}

// updateCache records the owner's result for q.
func (d *Decider) updateCache(q *request, key cacheKey, res *Result) {
	// A request that shadow mode has allowed counts as a denial if it has charged nothing.
	isCharged := q.admits(res.Decisions) && q.some(func(i int) bool { return !res.Decisions[i].WouldDeny() })
	switch {
	case q.Mode == fsm.ModeTest:
	case isCharged || q.some(q.owesCost):
		d.denials.forget(q.Parts)
	case key.sent.IsZero() || res.NoCache: // The request is not cacheable.
	case res.Wait != nil: // The recall for which the request could not wait may reverse the denial.
	case q.Queueing != nil && q.Queueing.Arrival != 0, q.mayOutwait(res.Decisions): // The denial may come from a queue.
	case q.some(func(i int) bool { return q.isProvisional(res, i) }), q.countsTowardsBlock(res.Decisions):
	default:
		d.denials.record(q, key, res, time.Now())
	}
}

// A cachedDenial is an immutable entry of a denialCache.
type cachedDenial struct {
	decisions []strategy.Decision
	// clock is the time of the decision on the cluster clock, or 0 if that is unknown. On this
	// node's monotonic clock, the decision was made between sent and received.
	clock          clock.Millis
	sent, received time.Time
	// keyHash identifies the policy and key of the binding part, and selects the bucket.
	// requestHash identifies the whole request, and the denial applies to the costs from minCost to
	// maxCost; see request.hash.
	keyHash, requestHash uint64
	minCost, maxCost     int64
	expiry               time.Time
}

// denialSeed makes the hashes of requests unpredictable, so that a caller cannot construct a
// collision with another caller's request.
var denialSeed = maphash.MakeSeed()

// lookup returns the cached denial of q, if there is one, as the log would have decided q when key
// was taken.
func (c *denialCache) lookup(q *request, key cacheKey) (Result, bool) {
	for i := range q.Parts {
		keyHash := hashPartKey(&q.Parts[i])
		for _, d := range c.bucket(keyHash) {
			if d.keyHash != keyHash || !key.sent.Before(d.expiry) {
				continue
			}
			if hash, cost := q.hash(key); hash == d.requestHash && cost >= d.minCost && cost <= d.maxCost {
				c.hits.Add(1)
				return d.repeatAt(key.sent), true
			}
		}
	}
	return Result{}, false
}

// repeatAt returns the denial with its times advanced to now. Both times err on the late side, so
// that a caller who waits for RetryAfter does not come back too early.
func (d *cachedDenial) repeatAt(now time.Time) Result {
	res := Result{Decisions: slices.Clone(d.decisions), CacheAge: now.Sub(d.sent), IsLocal: true}
	for i := range res.Decisions {
		p := &res.Decisions[i]
		p.RemainingIsEstimate = p.RemainingIsEstimate || p.Remaining > 0 // Other nodes may have admitted cheaper requests.
		switch age := now.Sub(d.received).Milliseconds(); {
		case p.Wait() == math.MaxInt64: // Only the contract's retry time counts down.
			p.Contract.RetryAfter -= age
		case p.WouldDeny():
			p.RetryAfter -= age
		}
	}
	if d.clock != 0 {
		res.Clock = d.clock + clock.Millis(res.CacheAge.Milliseconds()+1)
	}
	return res
}

// record stores the denial res of q, which has arrived at the time received.
func (c *denialCache) record(q *request, key cacheKey, res *Result, received time.Time) {
	lifetime := MaxDenialAge.Milliseconds()
	for _, p := range res.Decisions {
		// RetryAfter counts from a time that was rounded down to a whole millisecond.
		if p.WouldDeny() {
			lifetime = min(lifetime, p.Wait()-1)
		}
		if !p.Allowed {
			lifetime = min(lifetime, p.ContractRetryAfter()-1)
		}
	}
	maxAge := MaxDenialAge - res.CacheAge // A node may have repeated the denial to this edge.
	expiry := key.sent.Add(min(time.Duration(lifetime)*time.Millisecond+min(res.Transit, received.Sub(key.sent)), maxAge))
	if !received.Before(expiry) {
		return
	}
	binding := 0
	if len(q.Parts) > 1 {
		binding = q.Join(res.Decisions).Binding
	}
	added := &cachedDenial{
		decisions: slices.Clone(res.Decisions), clock: res.Clock, sent: key.sent, received: received,
		keyHash: hashPartKey(&q.Parts[binding]), expiry: expiry,
	}
	added.requestHash, added.minCost = q.hash(key)
	added.maxCost = highestEquivalentCost(&res.Decisions[binding], added.minCost)
	denials, decisions := []*cachedDenial{added}, len(added.decisions)
	for _, old := range c.bucket(added.keyHash) {
		replaced := old.requestHash == added.requestHash && old.minCost >= added.minCost && old.maxCost <= added.maxCost
		hasRoom := len(denials) < denialsPerBucket && decisions+len(old.decisions) <= decisionsPerBucket
		if hasRoom && received.Before(old.expiry) && !replaced {
			denials, decisions = append(denials, old), decisions+len(old.decisions)
		}
	}
	c.buckets[added.keyHash%denialBuckets].Store(&denials)
}

// highestEquivalentCost returns the highest cost that a policy with windows denies with the same
// reason and retry time as in d, which is its denial of cost.
func highestEquivalentCost(d *strategy.Decision, cost int64) int64 {
	switch reason := strategy.PropertiesOf(d.Reason); {
	case reason.LimitReached:
		return max(cost, d.Limit)
	case reason.ExceedsCapacity, reason.IsBlock:
		return strategy.MaxCost
	}
	return cost
}

// forget drops the denials of the keys of parts. It is called when the keys have been charged,
// which makes the Remaining and RetryAfter of earlier denials wrong.
func (c *denialCache) forget(parts []fsm.Part) {
	for i := range parts {
		keyHash := hashPartKey(&parts[i])
		isStale := func(d *cachedDenial) bool { return d.keyHash == keyHash }
		if denials := c.bucket(keyHash); slices.ContainsFunc(denials, isStale) {
			rest := slices.DeleteFunc(slices.Clone(denials), isStale)
			c.buckets[keyHash%denialBuckets].Store(&rest)
		}
	}
}

// bucket returns the denials in the bucket of keyHash, newest first. The result must not be
// modified.
func (c *denialCache) bucket(keyHash uint64) []*cachedDenial {
	if denials := c.buckets[keyHash%denialBuckets].Load(); denials != nil {
		return *denials
	}
	return nil
}

func hashPartKey(p *fsm.Part) uint64 {
	return maphash.Comparable(denialSeed, [2]string{p.Policy, p.Key})
}

// hash returns a hash that is equal for requests that can share a denial.
//
// If a request has one part, and its policy counts in windows, then its denial may also be the
// right response to a higher cost, because both must wait for the end of the window. Such a cost is
// returned separately instead of being hashed. In all other cases RetryAfter depends on the cost,
// so the cost is part of the hash, and the returned cost is 0.
func (q *request) hash(key cacheKey) (hash uint64, cost int64) {
	var h maphash.Hash
	h.SetSeed(denialSeed)
	maphash.WriteComparable(&h, [4]uint64{q.policyVersion, key.keyVersion, uint64(q.MaxDelay), uint64(q.Lead)})
	for i, part := range q.Parts {
		part.WholeKey = ""  // Its pattern is in part.Requested.
		if q.IsCrossing() { // An exhausted limit denies every crossing charge, however small.
			part.Cost = 0
		}
		waitsForWindowEnd := q.policies[i].HasFixedWindows() && q.policies[i].Kind != policy.FairShare
		if len(q.Parts) == 1 && waitsForWindowEnd {
			cost, part.Cost = part.Cost, 0
		}
		maphash.WriteComparable(&h, part)
	}
	return h.Sum64(), cost
}
