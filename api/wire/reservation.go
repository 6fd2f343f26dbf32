package wire

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// DefaultReservationTTL is the lifetime, in ms, of a reservation whose request does not set ttl_ms.
const DefaultReservationTTL clock.Millis = 600_000

// ReservationCommand converts a request of Reservations.Reserve and validates it. The caller must set the
// command's Owner and Nonce.
func ReservationCommand(req *tkcoordv1.ReserveRequest) (*fsm.Reserve, error) {
	if len(req.Parts) > fsm.MaxParts {
		return nil, tooMany("parts", len(req.Parts), fsm.MaxParts)
	}
	cmd := &fsm.Reserve{
		Parts: make([]fsm.ReservedPart, len(req.Parts)), TTL: cmp.Or(clock.Millis(req.TtlMs), DefaultReservationTTL),
		MaxDelay: MaxDelay(req.MaxDelayMs),
	}
	for i, p := range req.Parts {
		cost := cmp.Or(p.GetCost(), 1) // Unlike in a check, a negative cost is an error.
		part := fsm.Part{Policy: p.GetPolicy(), Key: p.GetKey(), Cost: cost, Requested: policy.Requested{Plan: p.GetPlan()}}
		cmd.Parts[i] = fsm.ReservedPart{Part: part, Final: p.GetFinal()}
	}
	return cmd, cmd.Validate()
}

// ReservationResponse converts the result of the command that ReservationCommand returned for req.
func ReservationResponse(req *tkcoordv1.ReserveRequest, r *fsm.Result) (*tkcoordv1.ReserveResponse, error) {
	if len(r.Decisions) != len(req.Parts) { // A caller has made the hashes of two requests collide.
		return nil, fsm.ErrOtherRequest
	}
	v := strategy.Combine(strategy.All, r.Decisions)
	res := &tkcoordv1.ReserveResponse{
		Decision: DecisionToProto(new(v.Decision())), Parts: DecisionsToProto(v.Parts),
		BindingPart: uint32(v.Binding), BindingPolicy: req.Parts[v.Binding].GetPolicy(),
	}
	if r.Reservation != nil {
		res.Id, res.ExpiresAtMs = r.Reservation.ID, int64(r.Reservation.ExpiresAt)
	}
	return res, nil
}

// ReservationDecision returns the decisions in a response of Reservations.Reserve to a request with the
// given number of parts. It fails if the response has another number of parts.
func ReservationDecision(res *tkcoordv1.ReserveResponse, parts int) (strategy.StackDecision, error) {
	if len(res.GetParts()) != parts || int(res.GetBindingPart()) >= parts {
		return strategy.StackDecision{}, fmt.Errorf("the response has %d of %d parts", len(res.GetParts()), parts)
	}
	return StackDecisionFromProto(&throttlekitv1.CheckResponse{Decision: res.Decision, Parts: res.Parts, BindingPart: res.BindingPart}), nil
}

// SettleCommand converts a request of Reservations.Settle and validates it. The caller must set the
// command's Owner.
func SettleCommand(req *tkcoordv1.SettleRequest) (*fsm.Settle, error) {
	cmd := &fsm.Settle{ID: req.Id, Costs: req.Costs}
	return cmd, cmd.Validate()
}

// SettleResponse converts the result of an [fsm.Settle].
func SettleResponse(r *fsm.Result) *tkcoordv1.SettleResponse {
	return &tkcoordv1.SettleResponse{Repeated: r.Settlement.Repeated, Late: r.Settlement.Late, Costs: r.Settlement.Costs}
}
