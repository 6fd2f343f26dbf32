package policy

import "math/bits"

// A Part is the cost of a request for one key, with the policy itself instead of its name.
type Part struct {
	Policy *Policy
	Key    string // as escrow.KeyOf returns it
	Cost   int64  // in [0, strategy.MaxCost]
}

// FailsClosed reports whether the policy denies requests during an outage, whatever the node's fail
// mode is.
func (p *Policy) FailsClosed() bool { return p.NeverFailsOpen && !p.Shadow }

// MaxDelayWithin returns the longest delay, in ms, that a leaky bucket may impose on a call that
// must be answered within timeLeft ms. It is 0 if the policy cannot delay a request for that long
// anyway.
//
// A quarter of the time, and at most 500 ms, is left for deciding and responding. The result has only
// three significant bits, so that calls with the same timeout get the same bound and can share a cached
// denial.
func (p *Policy) MaxDelayWithin(timeLeft int64) int64 {
	ms := max(1, timeLeft-min(timeLeft/4, 500))
	if p.Shadow || float64(ms) >= p.LongestDelay() {
		return 0
	}
	dropped := max(0, bits.Len64(uint64(ms))-3)
	return ms >> dropped << dropped
}

// LongestDelay returns for how many ms the policy or its fallback may delay a request. It is 0 unless one of them is a leaky bucket.
func (p *Policy) LongestDelay() float64 {
	if p.Fallback != nil {
		return max(p.Rate.MaxDelay, p.Fallback.Rate.MaxDelay)
	}
	return p.Rate.MaxDelay
}
