package policy

import "math/bits"

// A Part is the cost of a request under one of the several policies that limit it.
type Part struct {
	Policy *Policy
	Key    string // as escrow.KeyOf returns it
	// Cost is in [1, strategy.MaxCost]. For the operation Consume it may also be 0.
	Cost int64
	// Limit, if nonzero, lowers the limit of a Plain policy that uses a ledger, for this request
	// only. Such a part is always decided through the Raft log.
	Limit int64
	// Requested is the plan or the limit that the request names. Such a part is always decided through the
	// Raft log.
	Requested Requested
	// MaxDelay, if nonzero, is how many ms the request can wait under a leaky bucket. It is the same
	// in all parts of a request that have one.
	MaxDelay int64
	// Local lets a node decide the part from its own leased credits even under a Plain policy, if
	// that policy uses a ledger.
	Local bool
}

// UsesLeasedCredits reports whether a node decides the part from credits that it has leased.
func (p *Part) UsesLeasedCredits() bool {
	return p.Limit == 0 && p.Requested == Requested{} && p.Policy.GrantsLeases() &&
		(p.Policy.LeasedByNodes() || p.Local && p.Policy.Kind == Plain)
}

// FailsClosed reports whether the part is denied during an outage, whatever the node's fail mode is.
func (p *Part) FailsClosed() bool { return p.Policy.Kind == Federated && !p.Policy.Shadow }

// MaxDelayWithin returns the value of Part.MaxDelay for a call that must be answered within timeLeft
// ms. It is 0 if the policy cannot delay a request for that long anyway.
//
// A quarter of the time, and at most 500 ms, is left for deciding and responding. The result has only
// three significant bits, so that calls with the same timeout get the same bound and can share a cached
// denial.
func (p *Policy) MaxDelayWithin(timeLeft int64) int64 {
	ms := max(1, timeLeft-min(timeLeft/4, 500))
	if p.Rate.Name != LeakyBucket || p.Shadow || float64(ms) >= p.Rate.Period {
		return 0
	}
	dropped := max(0, bits.Len64(uint64(ms))-3)
	return ms >> dropped << dropped
}
