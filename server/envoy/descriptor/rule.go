package descriptor

import (
	"cmp"

	"github.com/tkcoord/tkcoord/policy"
)

// A Counter is a policy that can count requests, with the tables of its plans and patterns. It is
// immutable.
type Counter struct {
	*policy.Policy
	// MoreWindows holds the policy's additional windows.
	MoreWindows []*Counter
	// FallbackCounter is the policy's fallback, or nil.
	FallbackCounter *Counter
	plans, patterns *policy.SizeTable
}

func newCounter(p *policy.Policy) *Counter {
	c := &Counter{Policy: p, plans: p.Plans.Table(), patterns: p.Patterns.Table()}
	for _, w := range p.WindowPolicies() {
		c.MoreWindows = append(c.MoreWindows, newCounter(&w))
	}
	if fallback, ok := p.FallbackPolicy(); ok {
		c.FallbackCounter = newCounter(&fallback)
	}
	return c
}

// LimitsOf returns the limit per period that a key without a record has, and the limit that its
// decisions report. The two differ under gcra and the buckets, whose decisions report what is admitted at once.
func (c *Counter) LimitsOf(key string, requested policy.Requested) (perPeriod, decided int64) {
	size := policy.Size{Limit: requested.Limit}
	if named := cmp.Or(c.plans.Named(requested.Plan), c.patterns.MatchWhole(key)); named != nil && size.Limit == 0 {
		size = named.Size
	}
	if hasNoRate := size.Unlimited || size.ZeroLimit; hasNoRate || c.HasFixedWindows() {
		n := int64(size.CreditsOr(c.Limit))
		return n, n
	}
	rate := c.Rate.Resized(size.Limit, size.Burst)
	return int64(rate.Limit), int64(rate.AtOnce())
}

// Counters holds the policies of a cluster that can count requests, by name.
type Counters map[string]*Counter

// NewCounters selects the Counters among a cluster's policies, which must not be modified
// afterwards.
func NewCounters(policies map[string]*policy.Policy) Counters {
	counters := Counters{}
	for name, p := range policies {
		if p.ServesPart(policy.Charge, true) {
			counters[name] = newCounter(p)
		}
	}
	return counters
}

// A Rule is a rule of a domain together with its policy. Its field Shadow is also true if that
// policy is in shadow mode.
type Rule struct {
	policy.Rule
	// Counter is the policy that the field Policy names. It is nil if that policy does not exist or
	// cannot count requests.
	Counter *Counter
	// ReservingRule is the value of fsm.Part.ReservingRule for the rule's estimates and permits.
	ReservingRule uint32
}

// Bind returns r together with its policy.
func (c Counters) Bind(r policy.Rule) Rule {
	bound := Rule{Rule: r, Counter: c[r.Policy]}
	if bound.TakesPermits() && r.ReserveFor == 0 { // The root may have created the policy after a region's rule.
		bound.Counter = nil
	}
	if bound.Counter != nil && bound.Counter.Shadow {
		bound.Shadow = true
	}
	return bound
}

// HasEffect reports whether the rule says anything about the descriptors that match it.
func (r *Rule) HasEffect() bool { return r.Policy != "" || r.Deny != 0 || r.Unlimited }

// TakesPermits reports whether the rule's policy is a concurrency limit.
func (r *Rule) TakesPermits() bool { return r.Counter != nil && r.Counter.Serves(policy.Acquire) }

// lacksCounter reports whether the rule names a policy that is missing or cannot count requests.
func (r *Rule) lacksCounter() bool { return r.Policy != "" && r.Counter == nil }

// RequestFor returns the size that a request must name to get the rule's limit for key. It is zero
// if the policy gives the key that limit anyway, so that the request can be decided from leased
// credits.
func (r *Rule) RequestFor(key string) policy.Requested {
	if r.Limit == 0 || r.Counter == nil {
		return policy.Requested{Plan: r.Plan}
	}
	if limit, _ := r.Counter.LimitsOf(key, policy.Requested{}); limit == r.Limit {
		return policy.Requested{}
	}
	return policy.Requested{Limit: r.Limit}
}
