package tkcoordv1

import (
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// MaxPoll is the longest time for which a node holds the call of a waiting request; see ChargeRequest.PollMs. It is below the usual
// timeouts of proxies, and well below the time for which the cluster remembers an idempotency key.
const MaxPoll = 10 * time.Second

// FinalCosts returns the costs with which to settle a reservation whose work has not run: 0 for each estimate, and the
// original cost of each other part.
func (x *ChargeRequest) FinalCosts() []int64 {
	costs := make([]int64, len(x.GetParts()))
	for i, p := range x.GetParts() {
		if !p.GetEstimate() {
			costs[i] = p.GetCost()
		}
	}
	return costs
}

// PartDecisions returns the decision of each part of the request: the field parts or, if that is
// empty, the field decision. x may be nil.
func (x *ChargeResponse) PartDecisions() []*throttlekitv1.Decision {
	if len(x.GetParts()) == 0 && x.GetDecision() != nil {
		return []*throttlekitv1.Decision{x.Decision}
	}
	return x.GetParts()
}
