package strategy

import "strconv"

// A Reason says why a request was refused. docs/reference/denials.md explains each reason. The values are
// those of the enum throttlekit.v1.Reason, and are stored in snapshots: never renumber them.
type Reason uint8

// The reasons for a refusal. All but the two for which Undecided is true are denials, which no fail
// policy overrides.
const (
	// ReasonNone belongs to a request that was admitted by its policy.
	ReasonNone Reason = iota
	// ReasonLimit means that the units charged to the key leave no room for the request.
	ReasonLimit
	// ReasonTooLarge means that the cost exceeds the limit or the burst, so that waiting does not help.
	ReasonTooLarge
	// ReasonTooManyKeys means that the policy has reached maxKeys, and that its sketch or its setting
	// onMaxKeys refused the key.
	ReasonTooManyKeys
	// ReasonLeasedElsewhere means that the rest of the limit may be unspent, but is held by a holder
	// that has not answered a recall, by an Envoy, or by a Fleet client.
	ReasonLeasedElsewhere
	// ReasonFairShare means that the rest of a shared budget is kept for other tenants.
	ReasonFairShare
	// ReasonRecovering means that the policy is on hold after a recovery of the cluster.
	ReasonRecovering
	// ReasonUnavailable means that no cluster decided the request in time, so the fail policy did.
	ReasonUnavailable
	// ReasonOverloaded means that the cluster shed the request, so the fail policy decided it.
	ReasonOverloaded
	// ReasonBlocked means that the key is blocked, by its record or because it has exceeded its limit.
	ReasonBlocked
	// ReasonReserved means that open reservations hold the rest of the limit. They may be settled for less.
	ReasonReserved
	// ReasonInsufficientBalance means that the key's prepaid balance does not cover the cost. Waiting does not help.
	ReasonInsufficientBalance
	// ReasonBelowPrice means that the request's value is below its bid price. Only the SDK has prices.
	ReasonBelowPrice

	// NumReasons is the number of reasons, including ReasonNone.
	NumReasons = iota
)

var reasonNames = [NumReasons]string{
	"NONE", "LIMIT", "TOO_LARGE", "TOO_MANY_KEYS", "LEASED_ELSEWHERE", "FAIR_SHARE", "RECOVERING", "UNAVAILABLE", "OVERLOADED",
	"BLOCKED", "RESERVED", "INSUFFICIENT_BALANCE", "BELOW_PRICE",
}

// String returns the name under which the APIs, the CLI and the metrics show the reason, such as
// "LEASED_ELSEWHERE".
func (r Reason) String() string {
	if r >= NumReasons {
		return "Reason(" + strconv.Itoa(int(r)) + ")"
	}
	return reasonNames[r]
}

// Undecided reports whether no policy decided the request, so that a fail policy did.
func (r Reason) Undecided() bool { return r == ReasonUnavailable || r == ReasonOverloaded }

// WaitingNeverHelps reports whether a denial for this reason lasts until somebody changes the key or its policy. hasRetryTime
// is true if the denial's retry time is above 0.
func (r Reason) WaitingNeverHelps(hasRetryTime bool) bool {
	switch r {
	case ReasonTooLarge, ReasonInsufficientBalance, ReasonBelowPrice:
		return true
	case ReasonBlocked, ReasonRecovering, ReasonTooManyKeys:
		return !hasRetryTime
	}
	return false
}
