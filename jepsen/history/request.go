package history

import "github.com/tkcoord/tkcoord/escrow"

// A Request records one request of a black-box run, whether or not it got a decision.
type Request struct {
	// Stream is the index of the request's stream in the plan of the run. The stream has the policy and the cost.
	Stream   int    `json:"s"`
	Key      string `json:"key,omitempty"`
	Sent     Time   `json:"f"`
	Received Time   `json:"l"`
	// Outcome is OK if the request was admitted or denied. Otherwise only Reason and IsRejected say more.
	Outcome Outcome `json:"is"`
	Allowed bool    `json:"allowed,omitempty"`
	// Reason is the reason of a denial or the text of an error.
	Reason string `json:"why,omitempty"`
	// IsRejected is true if the error says that the request is invalid or forbidden, which no fault explains.
	IsRejected bool `json:"rejected,omitempty"`
	// Window names the further window of the policy that has denied the request, if one has.
	Window string `json:"window,omitempty"`
	// ResetAt and ChargedAt are those of the decision, in Unix ms on the cluster clock. Each is 0 if the client was not told.
	ResetAt   escrow.Millis `json:"reset,omitempty"`
	ChargedAt escrow.Millis `json:"charged,omitempty"`
	// FromBalance is how much of the cost a prepaid balance has paid.
	FromBalance int64 `json:"balance,omitempty"`
	// Fallback is true if the fallback of a region has decided.
	Fallback bool `json:"fallback,omitempty"`
	// HeldFrom and HeldUntil are the first and the last time at which the client found that it held its part of a concurrency limit.
	// They are 0 if it never did.
	HeldFrom  Time `json:"held_from,omitempty"`
	HeldUntil Time `json:"held_until,omitempty"`
}
