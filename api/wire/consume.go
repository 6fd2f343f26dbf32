package wire

import (
	"errors"
	"math"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// ConsumeRequest returns the request that charges the costs of the parts. It has no idempotency key,
// and lacks the parts' requested limits; see RequestedLimits.
func ConsumeRequest(parts []policy.Part) *tkcoordv1.ConsumeRequest {
	return &tkcoordv1.ConsumeRequest{Parts: partsToProto(parts)}
}

// ConsumeCommand converts a request to an [fsm.Consume] and validates it.
func ConsumeCommand(req *tkcoordv1.ConsumeRequest) (*fsm.Consume, error) {
	cmd := &fsm.Consume{Parts: make([]fsm.Part, len(req.GetParts()))}
	for i, p := range req.GetParts() {
		cmd.Parts[i] = PartFromProto(p)
		cmd.Parts[i].Key, cmd.Parts[i].Cost = escrow.KeyOf(p.GetKey()), p.GetCost()
	}
	return cmd, cmd.Validate()
}

// SpendMinimumCommand converts a request to an [fsm.SpendMinimum] and validates it.
func SpendMinimumCommand(req *tkcoordv1.SpendMinimumRequest) (*fsm.SpendMinimum, error) {
	cmd := &fsm.SpendMinimum{Parts: make([]fsm.Part, len(req.GetParts())), Mode: fsm.SpendMode(min(req.GetMode(), math.MaxUint8))}
	for i, p := range req.GetParts() {
		cmd.Parts[i] = fsm.Part{Policy: p.GetPolicy(), Key: escrow.KeyOf(p.GetKey()), Cost: p.GetCost()}
		cmd.Parts[i].Requested.Plan = p.GetPlan()
	}
	return cmd, cmd.Validate()
}

// ConsumeResponse converts the result of an [fsm.Consume].
func ConsumeResponse(r *fsm.Result) *tkcoordv1.ConsumeResponse {
	res := new(tkcoordv1.ConsumeResponse)
	for _, c := range r.Consumptions() {
		part := &tkcoordv1.Consumption{Decision: DecisionToProto(&c.Decision), Balance: c.Balance, Leased: c.Leased}
		if c.Err != nil {
			part.Error = c.Err.Error()
		}
		res.Parts = append(res.Parts, part)
	}
	return res
}

// ConsumptionFromProto converts one part of a ConsumeResponse. An error keeps only its message.
func ConsumptionFromProto(p *tkcoordv1.Consumption) strategy.Consumption {
	c := strategy.Consumption{Decision: DecisionFromProto(p.GetDecision()), Balance: p.GetBalance(), Leased: p.GetLeased()}
	if p.GetError() != "" {
		c.Err = errors.New(p.GetError())
	}
	return c
}
