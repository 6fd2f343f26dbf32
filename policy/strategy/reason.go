package strategy

import "strconv"

// A Reason says why a request was refused. docs/reference/denials.md explains each reason. The values are
// those of the enum throttlekit.v1.Reason, and are stored in snapshots: never renumber them.
type Reason uint8

// The reasons for a refusal. Those for which Undecided is false are denials, which no fail policy
// overrides.
const (
	// ReasonNone belongs to a request that was admitted by its policy.
	ReasonNone Reason = iota
	// ReasonLimit means that the units charged to the key leave no room for the request.
	ReasonLimit
	// ReasonTooLarge means that the cost exceeds the limit or the burst, so that waiting does not help.
	ReasonTooLarge
	// ReasonTooManyKeys means that the policy has had no room to count the key exactly, and that the estimate of
	// its sketch or its setting onMaxKeys refused the key.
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

// ReasonProperties describes a reason. Code that acts on a refusal asks for one of these properties
// instead of comparing reasons, so that a new reason needs only a row in the table below. The zero
// value describes an ordinary denial that ends at its retry time.
type ReasonProperties struct {
	// Name is the name under which the APIs, the CLI and the metrics show the reason.
	Name string
	// Title is the label of the reason in the console.
	Title string
	// Message tells the end user of a service why a call was denied. It is "" if the user needs to know
	// only that a rate limit has denied the call.
	Message string
	// Advice tells an operator what would help. It is "" unless the denial shows that the cluster lacks something.
	Advice string

	// Undecided is true if no policy has decided the request. Only such a request may fail open.
	Undecided bool
	// PrecedesPolicy is true if the SDK denies the request before any policy decides it. The cluster
	// never returns such a reason.
	PrecedesPolicy bool
	// Ends says whether the denial ends by waiting.
	Ends Ending

	// LimitReached is true if the usage that was counted for the key leaves no room. The retry time is
	// then exact and, within one window, the same for every higher cost up to the limit.
	LimitReached bool
	// ExceedsCapacity is true if the cost exceeds all that the key can have until somebody raises its
	// limit or tops it up. Every higher cost gets the same denial, and the limit may be 0.
	ExceedsCapacity bool
	// IsBlock is true if the key is denied whatever its usage and the request's cost are. The decision
	// describes no count and no window, it is reported before the denial of any limit, and neither the
	// fail mode of a node nor the fail policy of the SDK lifts it.
	IsBlock bool
	// HeldElsewhere is true if the request may be within its limit, but another process or region holds
	// the units that it needs. A recall may end the denial before its retry time.
	HeldElsewhere bool

	// NeverCached is true if a settlement at any node can end the denial at once, so that neither a node
	// nor the SDK may repeat it from a cache.
	NeverCached bool
	// CachedInOutage is true if the SDK repeats the denial for as long as the cluster is unreachable,
	// even if it fails open. Other denials are repeated for at most a second.
	CachedInOutage bool
	// CachedForAllPlans is true if the denial does not depend on the plan that the request names, so
	// that the SDK also repeats it for requests that name another plan.
	CachedForAllPlans bool
}

// An Ending says whether a denial ends by waiting.
type Ending uint8

const (
	// EndsByWaiting means that a retry may succeed although nobody has changed the key or its policy.
	EndsByWaiting Ending = iota
	// EndsIfRetryTime means that the denial ends by waiting only if it has a retry time.
	EndsIfRetryTime
	// EndsByChange means that the denial lasts until somebody changes the request, the key or its policy.
	EndsByChange
)

// reasons has the properties of every reason. docs/changing-the-code.md says how to add a reason.
var reasons = [NumReasons]ReasonProperties{
	ReasonNone:  {Name: "NONE", Title: "No reason reported"},
	ReasonLimit: {Name: "LIMIT", Title: "Limit reached", LimitReached: true, CachedInOutage: true},
	ReasonTooLarge: {
		Name: "TOO_LARGE", Title: "Cost above the limit", Message: "the cost of the call exceeds the rate limit",
		Ends: EndsByChange, ExceedsCapacity: true,
	},
	ReasonTooManyKeys: {
		Name: "TOO_MANY_KEYS", Title: "Too many keys", Ends: EndsIfRetryTime,
		Message: "the rate limiter has too many keys, and needs more memory or a higher maxKeys",
		Advice: "Other keys may have caused this denial, because the policy is or was full. A full policy needs more memory " +
			"or a higher maxKeys. The command tkcoord doctor says what helps now.",
	},
	ReasonLeasedElsewhere: {Name: "LEASED_ELSEWHERE", Title: "Leased elsewhere", HeldElsewhere: true},
	ReasonFairShare:       {Name: "FAIR_SHARE", Title: "Fair share used"},
	ReasonRecovering:      {Name: "RECOVERING", Title: "Recovery hold", Ends: EndsIfRetryTime},
	ReasonUnavailable:     {Name: "UNAVAILABLE", Title: "Cluster unavailable", Undecided: true},
	ReasonOverloaded:      {Name: "OVERLOADED", Title: "Cluster overloaded", Undecided: true},
	ReasonBlocked: {
		Name: "BLOCKED", Title: "Key blocked", Message: "the caller is blocked",
		Ends: EndsIfRetryTime, IsBlock: true, CachedInOutage: true, CachedForAllPlans: true,
	},
	ReasonReserved: {Name: "RESERVED", Title: "Held by reservations", NeverCached: true},
	ReasonInsufficientBalance: {
		Name: "INSUFFICIENT_BALANCE", Title: "Insufficient balance", Message: "the caller's balance does not cover the call",
		Ends: EndsByChange, ExceedsCapacity: true, CachedInOutage: true,
	},
	ReasonBelowPrice: {
		Name: "BELOW_PRICE", Title: "Value below the price", Message: "the value of the call is below its price",
		Ends: EndsByChange, PrecedesPolicy: true,
	},
}

// unknownReason has the properties of a reason that a later version has added.
var unknownReason ReasonProperties

// PropertiesOf returns the properties of r, which the caller must not change. They are zero for a reason
// that this version does not know.
//
// PropertiesOf is not a method, because the SDK exports Reason with all of its methods.
func PropertiesOf(r Reason) *ReasonProperties {
	if r >= NumReasons {
		return &unknownReason
	}
	return &reasons[r]
}

// PropertiesOfName is like PropertiesOf for the name of a reason, as it appears in JSON.
func PropertiesOfName(name string) *ReasonProperties {
	for r := range reasons {
		if reasons[r].Name == name {
			return &reasons[r]
		}
	}
	return &unknownReason
}

// WaitingNeverHelps implements Reason.WaitingNeverHelps.
func (p *ReasonProperties) WaitingNeverHelps(hasRetryTime bool) bool {
	return p.Ends == EndsByChange || (p.Ends == EndsIfRetryTime && !hasRetryTime)
}

// String returns the name under which the APIs, the CLI and the metrics show the reason, such as
// "LEASED_ELSEWHERE".
func (r Reason) String() string {
	if r >= NumReasons {
		return "Reason(" + strconv.Itoa(int(r)) + ")"
	}
	return reasons[r].Name
}

// Undecided reports whether no policy decided the request, so that a fail policy did.
func (r Reason) Undecided() bool { return PropertiesOf(r).Undecided }

// WaitingNeverHelps reports whether a denial for this reason lasts until somebody changes the key or its policy. hasRetryTime
// is true if the denial's retry time is above 0.
func (r Reason) WaitingNeverHelps(hasRetryTime bool) bool {
	return PropertiesOf(r).WaitingNeverHelps(hasRetryTime)
}
