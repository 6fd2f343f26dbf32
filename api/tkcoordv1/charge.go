package tkcoordv1

import "github.com/tkcoord/tkcoord/api/throttlekitv1"

// PartDecisions returns the decision of each part of the request: the field parts or, if that is
// empty, the field decision. x may be nil.
func (x *ChargeResponse) PartDecisions() []*throttlekitv1.Decision {
	if len(x.GetParts()) == 0 && x.GetDecision() != nil {
		return []*throttlekitv1.Decision{x.Decision}
	}
	return x.GetParts()
}
