package jsonv1

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Subject names one key of one policy.
type Subject struct {
	Policy string `json:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	Key    string `json:"key" example:"ann" doc:"Whose usage is counted, such as a customer's ID. It may be any string."`
}

// A Decision is the answer for one key.
type Decision struct {
	Allowed      bool   `json:"allowed" doc:"Whether the request may proceed."`
	Reason       string `json:"reason" example:"LIMIT" doc:"NONE, or why the request was refused, such as LIMIT, BLOCKED or UNAVAILABLE."`
	Advice       string `json:"advice,omitempty" doc:"What an operator can do, if the reason is TOO_MANY_KEYS. It is not for end users."`
	Window       string `json:"window,omitempty" doc:"The further window of the policy that has denied the request, if one has."`
	Limit        int64  `json:"limit" doc:"The key's limit, or the burst of a bucket."`
	Remaining    int64  `json:"remaining" doc:"How many more requests with a cost of 1 would be allowed now."`
	RetryAfterMs int64  `json:"retry_after_ms" doc:"How long a denied request must wait. It is 0 if waiting does not help."`
	ResetAtMs    int64  `json:"reset_at_ms" doc:"When the key has its whole limit again, or 0 if that is unknown or never."`
	ResetAfterMs int64  `json:"reset_after_ms" doc:"The time from now until reset_at_ms."`
	FromBalance  int64  `json:"from_balance,omitempty" doc:"How much of the cost the policy's balance has paid. A stack has the sum."`
	ChargedAtMs  int64  `json:"charged_at_ms,omitempty" doc:"When the cost was counted, for a refund. Absent if nothing can be refunded."`
	Shadow       bool   `json:"shadow,omitempty" doc:"True if only shadow mode allows the request. reason says why it would be denied."`
	Unenforced   bool   `json:"unenforced,omitempty" doc:"True if the numbers describe a limit in shadow mode. Do not show them to users."`
	Fallback     bool   `json:"fallback,omitempty" doc:"True if the region is cut off, and the numbers are those of the policy's fallback."`

	RemainingIsEstimate bool `json:"remaining_is_estimate" doc:"False if remaining is exact. For a busy key, it may be too high."`
}

// A PartDecision is the answer for one part of a stack.
type PartDecision struct {
	Subject
	Decision
}

// A CheckResponse is the answer to a check. For a stack, its decision is that of the binding part.
type CheckResponse struct {
	Decision
	BindingPolicy string         `json:"binding_policy,omitempty" doc:"For a stack, the policy that denied it or has the least left."`
	Parts         []PartDecision `json:"parts,omitempty" doc:"For a stack, the decision of each part, in the order of the request."`
	Wait          *WaitStatus    `json:"wait,omitempty" doc:"Present if the request was allowed to wait for its turn."`
}

// A WaitStatus describes a request that has been allowed to wait. Its instants are on the wall clock of the responding node.
type WaitStatus struct {
	Queued        bool  `json:"queued" doc:"True if the request still waits. Repeat the call at once, with arrival_us and wait_ms."`
	ArrivalUs     int64 `json:"arrival_us" doc:"The stamp by which the request is ordered among the waiting requests of its keys."`
	WaitMs        int64 `json:"wait_ms" doc:"If queued is true, for how long the request may still wait."`
	ReceivedAtMs  int64 `json:"received_at_ms" doc:"When the node received the call."`
	RespondedAtMs int64 `json:"responded_at_ms" doc:"When the node responded."`
	ProceedByMs   int64 `json:"proceed_by_ms,omitempty" doc:"When the turn of an allowed request ends. A later caller should wait again."`
}

// WaitStatusOf converts s, and returns nil for nil.
func WaitStatusOf(s *tkcoordv1.WaitStatus) *WaitStatus {
	if s == nil {
		return nil
	}
	return &WaitStatus{
		Queued: s.Queued, ArrivalUs: s.ArrivalUs, WaitMs: s.WaitMs,
		ReceivedAtMs: s.ReceivedAtMs, RespondedAtMs: s.RespondedAtMs, ProceedByMs: s.ProceedByMs,
	}
}

// A ReserveResponse is the answer to a reservation.
type ReserveResponse struct {
	CheckResponse
	ID          string `json:"id,omitempty" doc:"Names the reservation in its settlement, at any node. A denial has no id."`
	ExpiresAtMs int64  `json:"expires_at_ms,omitempty" doc:"When the estimates are charged, unless the reservation has been settled."`

	PermitTTLMs     int64 `json:"permit_ttl_ms,omitempty" doc:"How long after the first attempt its permits are safe, if it has any."`
	PermitsInShadow bool  `json:"permits_in_shadow,omitempty" doc:"True if they are in shadow mode: their loss must not stop the work."`
}

// A Settlement is the answer to a settlement.
type Settlement struct {
	Costs    []int64 `json:"costs" doc:"The cost that was charged for each part."`
	Repeated bool    `json:"repeated" doc:"True if the reservation had been settled with the same costs, or canceled. Nothing has changed."`
	Late     bool    `json:"late" doc:"True if the reservation had expired. Only estimates under fixed windows were corrected."`
	Canceled bool    `json:"canceled,omitempty" doc:"True if an operator has canceled the reservation."`

	CorrectedPeriodEndMs int64 `json:"corrected_period_end_ms,omitempty" doc:"The end of the ended period that was corrected, if any."`
}

// DecisionOf converts d at the time nowMs, in Unix ms.
func DecisionOf(d strategy.Decision, nowMs int64) Decision {
	out := Decision{
		Allowed: d.Allowed, Reason: d.Reason.String(), Limit: d.Limit, Remaining: d.Remaining, RetryAfterMs: d.RetryAfter,
		ResetAtMs: d.ResetAt, ResetAfterMs: max(0, d.ResetAt-nowMs), FromBalance: d.FromBalance,
		Shadow: d.Shadowed(), Unenforced: d.Unenforced, RemainingIsEstimate: d.RemainingIsEstimate, Window: d.Window, Fallback: d.Fallback,
		ChargedAtMs: d.ChargedAt, Advice: strategy.PropertiesOf(d.Reason).Advice,
	}
	if out.Allowed {
		out.RetryAfterMs = 0
	}
	return out
}

// CheckResponseOf converts v at the time nowMs, in Unix ms. subjects has an element for each part
// of the request. If v does not have as many parts, the result lists none.
func CheckResponseOf(v strategy.StackDecision, subjects []Subject, nowMs int64) CheckResponse {
	out := CheckResponse{Decision: DecisionOf(v.Decision(), nowMs)}
	if len(subjects) > 1 && len(v.Parts) == len(subjects) {
		out.BindingPolicy = subjects[v.Binding].Policy
		for i, d := range v.Parts {
			out.Parts = append(out.Parts, PartDecision{subjects[i], DecisionOf(d, nowMs)})
		}
	}
	return out
}

// SettlementOf converts res.
func SettlementOf(res *tkcoordv1.SettleResponse) Settlement {
	return Settlement{
		Costs: res.Costs, Repeated: res.Repeated, Late: res.Late, Canceled: res.Canceled, CorrectedPeriodEndMs: res.CorrectedPeriodEndMs,
	}
}
