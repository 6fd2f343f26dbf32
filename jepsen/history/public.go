package history

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Method names an RPC of the public contract.
type Method string

// The methods that clients call.
const (
	Check     Method = "check"
	CheckMany Method = "checkMany"
	Peek      Method = "peek"
	Debit     Method = "debit"
	Reserve   Method = "reserve"
	Admit     Method = "admit"
	Release   Method = "release"
	Heartbeat Method = "heartbeat"
)

// Public is the request of a call of the public contract. Amount is the cost, the number of tokens,
// or the number of credits requested.
type Public struct {
	Method  Method   `json:"m"`
	Policy  string   `json:"policy,omitempty"`
	Keys    []string `json:"keys,omitempty"` // the lease ids of Release and Heartbeat
	Amount  int64    `json:"n,omitempty"`
	Dropped bool     `json:"dropped,omitempty"`
	// IdempotencyKey is the call's idempotency key, if any. A call with a key was retried until it
	// received a response, and perhaps once more. All attempts together are one operation.
	IdempotencyKey string `json:"once,omitempty"`
}

// PublicReply is the response to a Public call. A response from a node's fail mode, produced
// because the cluster could not decide, is recorded as an unknown outcome instead.
type PublicReply struct {
	// Index is the index of the entry that decided the call, and Clock is the cluster clock after
	// that entry. A Peek was served from the state after that entry, at that time.
	Index uint64        `json:"index,omitempty"`
	Clock escrow.Millis `json:"clock"`
	// Local: the node decided, from credits that it holds. There is no Index then.
	Local     bool                `json:"local,omitempty"`
	Decisions []strategy.Decision `json:"d,omitempty"`
	Lease     string              `json:"lease,omitempty"` // of an Admit that took a slot
	Expires   escrow.Millis       `json:"expires,omitempty"`
	Axis      string              `json:"axis,omitempty"`
	Live      []string            `json:"live,omitempty"`
	Reclaimed []string            `json:"reclaimed,omitempty"`
	Granted   escrow.Credits      `json:"g,omitempty"` // by a Reserve
	Limit     escrow.Credits      `json:"l,omitempty"`
	End       escrow.Millis       `json:"e,omitempty"` // of its window
	// Other is the response to a repeat with the same idempotency key, if it was another.
	Other *PublicReply `json:"other,omitempty"`
}

// A SlotHold records when a client considered a slot its own. First and Last are the first and the
// last time at which the client read its clock and found the slot still valid. The client may have
// held the slot slightly beyond Last, but never for a shorter time.
type SlotHold struct {
	Policy string `json:"policy"`
	Lease  string `json:"lease"`
	First  Time   `json:"f"`
	Last   Time   `json:"l"`
	// Abandoned is true if the client neither released the slot nor kept it until it was lost, so
	// that the slot expires by itself.
	Abandoned bool `json:"left,omitempty"`
	// Wrote is the number that the resource took from the holder, 0 for none. Refused says that it refused the
	// holder's token, and StillHeld that the slot was held after that.
	Wrote     int64 `json:"wrote,omitempty"`
	Refused   bool  `json:"refused,omitempty"`
	StillHeld bool  `json:"still_held,omitempty"`
}

// A Reservation records the first part of an allowed Reserve, and the responses to its settlements and its cancellation.
type Reservation struct {
	Policy string `json:"policy"`
	Key    string `json:"key"`
	// Cost is the real cost of the request, which is at most Estimate.
	Estimate int64 `json:"estimate"`
	Cost     int64 `json:"cost"`
	// HasPermit is true if another part has taken a permit, whose use a SlotHold records.
	HasPermit bool `json:"permit,omitempty"`
	// Sent and Received are the times of the Reserve and of its response.
	Sent        Time         `json:"f"`
	Received    Time         `json:"l"`
	Settlements []Settlement `json:"settled,omitempty"`
}

// A ShadowStack records a check of two parts with the same key and cost, of which the first is in shadow mode.
type ShadowStack struct {
	// Policy is that of the second part. AllInShadow is true if it is in shadow mode too.
	Policy      string `json:"policy"`
	AllInShadow bool   `json:"all,omitempty"`
	Key         string `json:"key"`
	Cost        int64  `json:"cost"`
	// Sent and Received are the times of the request and of its response.
	Sent     Time              `json:"f"`
	Received Time              `json:"l"`
	Decision strategy.Decision `json:"d"`
	// Parts may be empty if a node's fail mode has answered.
	Parts []strategy.Decision `json:"parts,omitempty"`
}

// A VisitKind says what a Visit asks for.
type VisitKind string

// The kinds of visits.
const (
	VisitCheck   VisitKind = "check"
	VisitDebit   VisitKind = "debit"
	VisitReserve VisitKind = "reservation"
)

// A Visit records one request under a policy with a fallback, whether or not it got a decision.
type Visit struct {
	Kind VisitKind `json:"kind"`
	// ViaSDK is true if the Go SDK has sent the request, and false for a unary gRPC call.
	ViaSDK bool   `json:"sdk,omitempty"`
	Policy string `json:"policy"`
	Key    string `json:"key"`
	// Estimate is the cost in the request. Cost is the same, except that a reservation may be settled for less.
	Estimate int64 `json:"estimate"`
	Cost     int64 `json:"cost"`
	// Sent and Ended enclose the request and its settlement.
	Sent     Time              `json:"f"`
	Ended    Time              `json:"l"`
	Decision strategy.Decision `json:"d"`
	// Error is that of the request, or of its settlement if the Decision allows a reservation.
	Error string `json:"error,omitempty"`
}

// A Settlement is the response to a Settle.
type Settlement struct {
	Repeated bool  `json:"repeated,omitempty"`
	Late     bool  `json:"late,omitempty"`
	Charged  int64 `json:"n"`
}

// IsDenial reports whether r denies all keys of its call, or is a Fleet lease without credits.
func (r *PublicReply) IsDenial() bool {
	if len(r.Decisions) == 0 {
		return r.End != 0 && r.Granted == 0
	}
	return !slices.ContainsFunc(r.Decisions, func(d strategy.Decision) bool { return d.Allowed })
}
