package quota

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// A budgetID identifies a budget.
type budgetID struct{ policy, key string }

// entriesOf returns the entries of a bucket ID, sorted by name.
func entriesOf(id *envoyv1.BucketId) policy.Descriptor {
	var d policy.Descriptor
	for _, name := range slices.Sorted(maps.Keys(id.GetBucket())) {
		d = append(d, policy.Entry{Key: name, Value: string(id.Bucket[name])})
	}
	return d
}

// budgetOf returns the budget to which a bucket is charged. The bucket ID's entry "policy" names
// the policy, and its entry "key" gives the key. If there is no entry "key", the key is made of all
// entries other than "policy".
func budgetOf(id *envoyv1.BucketId) budgetID {
	name := string(id.Bucket["policy"])
	if key := id.Bucket["key"]; len(key) > 0 {
		// RLS derives the same key from this value.
		return budgetID{name, escrow.KeyOf(policy.Escape(string(key), ","))}
	}
	others := slices.DeleteFunc(entriesOf(id), func(e policy.Entry) bool { return e.Key == "policy" })
	return budgetID{name, escrow.KeyOf(descriptor.Key(others))}
}

// checkAssignable returns an error that explains why credits of p cannot be assigned to Envoys, or
// nil if they can. p may be nil.
func checkAssignable(p *policy.Policy) error {
	switch {
	case p == nil:
		return errors.New(`the "policy" entry of the bucket ID does not name an existing policy`)
	case isRefused(p):
		return fmt.Errorf("all requests of the bucket are denied, because %s and is never leased: use RLS", p.WhyNotLeased())
	case !p.HasFixedWindows() || !p.Serves(policy.Lease):
		return errors.New("the policy has no credits to lease: use the strategy fixedWindow without a shared counter, or use RLS")
	case !p.GrantsLeases():
		return fmt.Errorf("nothing can be leased, because %s: use RLS", p.WhyNotLeased())
	case windowLength(p) < 2*time.Second:
		return errors.New("the policy's windows are shorter than 2 s: use RLS")
	}
	return nil
}

// isRefused reports whether the buckets of p, which may be nil, get a denial instead of no assignment. Envoy allows all requests of a
// bucket without an assignment by default, and a policy that promises exact counts must not be bypassed like that.
func isRefused(p *policy.Policy) bool {
	return p != nil && p.Serves(policy.Charge) && p.CountsAtOwner() && !p.Shadow
}

// windowLength returns the length of p's windows. The result is approximate for calendar windows,
// whose lengths vary.
func windowLength(p *policy.Policy) time.Duration {
	// The instant is arbitrary.
	w := p.Cadence.At(1 << 40)
	return time.Duration(w.End-w.Start) * time.Millisecond
}

// A budget is the state that the buckets with the same policy and key share, across all streams of
// the node. It is guarded by Service.mu.
type budget struct {
	// buckets is the number of buckets that are charged to the budget.
	buckets int
	// demand is the total demand of the buckets, in requests per second.
	demand float64
	// lastGrant is the latest grant for the budget, or zero before the first grant.
	lastGrant edgehook.Grant
	// policyLimit is the limit that the budget's policy had at lastGrant.
	policyLimit escrow.Credits
	// changes counts the notices that the budget's key has changed.
	changes atomic.Uint64
	// prevOthers and prevHolders are Grant.Others and Grant.Holders of the previous window. The
	// first holder to request credits in a new window may not learn of the other holders from its
	// grant.
	prevOthers, prevHolders int64
}

// joinBudget counts a new bucket in the budget with the given ID, which it creates if necessary,
// and returns the budget.
func (s *Service) joinBudget(id budgetID) *budget {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.budgets[id] == nil {
		s.budgets[id] = new(budget)
	}
	s.budgets[id].buckets++
	s.Counts.Buckets.Add(1)
	return s.budgets[id]
}

// leaveBudget removes b from its budget, and deletes the budget if b was its last bucket.
func (s *Service) leaveBudget(b *bucket) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Counts.Buckets.Add(-1)
	b.shared.demand -= b.sharedDemand
	b.shared.buckets--
	if b.shared.buckets == 0 {
		delete(s.budgets, b.budgetID)
	}
}

// updateDemand updates b's contribution to the total demand of its budget.
func (s *Service) updateDemand(b *bucket) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b.shared.demand += b.demand - b.sharedDemand
	b.sharedDemand = b.demand
}

// recordGrant stores a grant in b's budget, unless it is for an older window than the stored grant.
func (s *Service) recordGrant(b *bucket, grant *edgehook.Grant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := b.shared
	if grant.Window.Start > g.lastGrant.Window.Start {
		g.prevOthers, g.prevHolders = g.lastGrant.Others, g.lastGrant.Holders
	}
	if grant.Window.Start >= g.lastGrant.Window.Start {
		g.lastGrant, g.policyLimit = *grant, b.resolved.Limit
	}
}

// outlook returns the estimated state of b's budget in the window that contains now.
func (s *Service) outlook(b *bucket, now instant) outlook {
	s.mu.Lock()
	defer s.mu.Unlock()
	g, grant := b.shared, &b.shared.lastGrant
	o := outlook{length: windowLength(b.resolved), limit: float64(b.resolved.Limit), margin: s.cfg.DeliveryDelay + b.margin}
	o.localDemand = max(g.demand, b.demand) * o.length.Seconds()
	o.otherDemand, o.buckets = float64(max(grant.Others, g.prevOthers)), float64(g.buckets)*float64(max(1, grant.Holders, g.prevHolders))
	isUnlimited := grant.Limit == int64(escrow.MaxCredits)
	// The limit in a grant is out of date once the policy's limit has changed. A tenant's share is still
	// used then, because the limit of a fair share is that of all tenants together.
	prefersGrant := b.resolved.Limit == g.policyLimit || b.resolved.Kind == policy.FairShare
	if isUnlimited {
		// Assigned tokens count as used if the key gets a limit again, so they must follow the demand.
		o.limit = max(o.limit, unlimitedHeadroom*(o.localDemand+o.otherDemand))
	} else if grant.Limit > 0 && prefersGrant {
		o.limit = float64(grant.Limit) // This is the key's own limit, or the tenant's share.
	}
	switch ends := instant(grant.Ends); {
	case grant.Limit == 0:
		// The budget has had no grant yet, so assume that a window starts now.
		o.left, o.windowEnd = o.limit, now+o.length
	case now >= ends-windowEndTolerance:
		// The window of the latest grant has ended, so assume that the current one is unused.
		o.left, o.windowEnd = o.limit, ends+(1+max(0, now-ends)/o.length)*o.length
	case isUnlimited:
		o.left, o.windowEnd = o.limit, ends
	default:
		// The policy's limit may have changed since the grant.
		o.left, o.windowEnd = max(0, float64(grant.Left-grant.Limit)+o.limit), ends
		if b.handle == grant.Handle {
			o.granted = float64(b.granted)
		}
	}
	return o
}

// unlimitedHeadroom is the limit with which the assignments of an unlimited key are planned, as a multiple
// of the key's demand.
const unlimitedHeadroom = 4

// windowEndTolerance is how much two grants may disagree about when the same window ends.
const windowEndTolerance = 100 * time.Millisecond
