// Package policy holds the limits that a cluster enforces: what a policy is,
// how a file of them is read, and what a change would do.
//
// The package is pure: no clock, no goroutine, no I/O.
package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// Strategy names how a policy counts, as written in its file.
type Strategy = strategy.Name

// The strategies that a policy may have.
const (
	GCRA             = strategy.GCRA             // evenly spaced, with a burst
	TokenBucket      = strategy.TokenBucket      // a bucket that refills
	FixedWindow      = strategy.FixedWindow      // windows of one length, aligned on the epoch
	SlidingWindow    = strategy.SlidingWindow    // the last Period, by buckets
	SlidingWindowLog = strategy.SlidingWindowLog // the last Period, exactly
	Quota            = strategy.Quota            // calendar windows, fixed ones with an anchor, or a sliding one
	LeakyBucket      = strategy.Leaky            // evenly spaced: requests wait for their turn
)

// Limits on policies. A file beyond them is refused.
const (
	MaxPolicies = 10_000
	MaxNameLen  = 256     // bytes
	MaxFileSize = 4 << 20 // bytes
	// DefaultMaxKeys is Policy.MaxKeys of a policy whose file does not have it.
	DefaultMaxKeys = 1_000_000
	MaxMaxKeys     = 100_000_000
)

// Kind says which operations a policy serves, see Serves. It follows from the
// blocks that its file has.
type Kind uint8

const (
	Plain     Kind = iota // a strategy and no block: Check, Peek, Forecast
	TwoTier               // a strategy and twoTier: Check, and Peek and Forecast in mode strict
	Federated             // a strategy and federated: Check and Reserve
	Meter                 // tokenBudget or fleetBudget: Debit
	Guarded               // concurrency, with or without a strategy: Admit, Release, Heartbeat
	Fair                  // fairEscrow: Check, and the keys are tenants that share one budget
	Domain                // descriptors: none; it says which policies limit the requests that Envoy describes
)

var kindNames = [...]string{Plain: "plain", TwoTier: "twoTier", Federated: "federated", Meter: "meter", Guarded: "guarded", Fair: "fair", Domain: "domain"}

func (k Kind) String() string {
	if k.Known() {
		return kindNames[k]
	}
	return fmt.Sprintf("Kind(%d)", uint8(k))
}

// Known reports whether this version has the kind.
func (k Kind) Known() bool { return int(k) < len(kindNames) }

// ParseKind returns the kind that String calls by a name.
func ParseKind(name string) (Kind, error) {
	if i := slices.Index(kindNames[:], name); i >= 0 {
		return Kind(i), nil
	}
	return 0, fmt.Errorf("kind: got %.40q, want one of %s", name, strings.Join(kindNames[:], ", "))
}

// Mode says how a TwoTier policy decides.
type Mode string

const (
	Strict     Mode = "strict"      // every check is a command
	CachedDeny Mode = "cached-deny" // every check is a command, but a node repeats a denial by itself until its RetryAfter is over
	Leased     Mode = "leased"      // a node spends credits that it holds, and asks for Batch more when they run low
)

// Sizing says how large the batches of a Leased tier are.
type Sizing string

const (
	FixedSizes    Sizing = ""              // always Batch; "fixed" in a file
	EOQ           Sizing = "eoq"           // each key learns its economic order quantity from its demand
	PredictiveEOQ Sizing = "eoq-predicted" // the same, and it also goes by the demand that is expected
)

// A Tier holds the keys of the block twoTier. All but Mode have an effect only
// in mode Leased.
type Tier struct {
	Mode Mode
	// Batch is how many credits a node asks for at once, in [1,
	// escrow.MaxCredits]. In the other modes it may be 0. Credits that a node
	// still holds at the end of a window are lost, so a large batch can waste
	// much. With a Sizing it is what each key begins with.
	Batch int
	// LowWater: with so many credits left, or fewer, a node asks for more in
	// advance. It is in [0, escrow.MaxCredits]; with 0 a node asks only when it
	// has none.
	LowWater float64
	// WindowCoupled: credits are lost once the ResetAt of the newest reply has
	// passed. Those of a Ledger are always lost when their window ends.
	WindowCoupled bool
	// ReturnIdleAfter is after how many ms without a request for a key a node
	// gives its credits up, in [0, escrow.MaxPeriod]; 0 is never.
	ReturnIdleAfter escrow.Millis
	// Sizing other than FixedSizes is for policies with a Ledger, and what nodes and edges go by.
	Sizing Sizing
	// OrderCost is the price of a batch and StrandPenalty that of a credit that nobody uses, above 0 and at
	// most 1e9. The higher the former, the larger and fewer batches are. Both are 0 for FixedSizes.
	OrderCost, StrandPenalty float64
}

// MeterName is the block by which a file declares a meter. Both mean the same
// here, but only a FleetBudget has a Pool.
type MeterName string

const (
	TokenBudget MeterName = "tokenBudget"
	FleetBudget MeterName = "fleetBudget"
)

// A Policy is one named limit. Each of its keys is counted alone, unless it is Fair, and
// apart from equal keys of other policies. Equal values mean the same policy. Fields
// that its kind does not use are zero.
type Policy struct {
	Name string // 1 to MaxNameLen bytes, no control characters
	Kind Kind
	// Strategy is "" for a Meter, a Domain and a Guarded policy that limits nothing but
	// concurrency.
	Strategy Strategy
	// Limit is how many credits each window of Cadence has, in [1,
	// escrow.MaxCredits]. Only policies with a Ledger and meters have it; for the
	// others it is 0 and their limit is in Rate. A limit with a fraction is
	// rounded down, which gives the same answers since costs are whole.
	Limit   escrow.Credits
	Cadence escrow.Cadence // windows of the policies that have a Limit
	// MaxKeys bounds how many keys may be in use at once, in [1, MaxMaxKeys]: keys
	// for which something is counted that still matters. A new key beyond it is
	// refused with an error. No other key is forgotten to make room, since that
	// would break its limit.
	MaxKeys int
	// Rate holds the parameters of a strategy that has a state for each key: gcra,
	// tokenBucket, slidingWindow, slidingWindowLog and a rolling quota. It is zero
	// for policies with a Ledger and for those without a strategy. The method
	// Params returns the parameters of all.
	Rate  strategy.Params
	Tier  Tier // of a TwoTier policy
	Batch int  // of a Federated policy: credits that a node asks for, in [1, escrow.MaxCredits]
	// Reserve of a Federated policy is the part of the limit that each region owns, and may use while
	// it is cut off. With 0 such a region denies.
	Reserve Fraction
	Meter   MeterName // of a Meter
	// Pool is the prefix of a fleetBudget, 1 to MaxNameLen bytes. Policies with one Pool and
	// windows of one length share a budget for each key: what one counts, all count. Each
	// compares it with its own Limit. "" for all others.
	Pool    string
	Guard   concurrency.Config // of a Guarded policy
	Sharing Sharing            // of a Fair policy
	Rules   Rules              // of a Domain
}

// Ledger reports whether the policy counts in windows on an escrow.Ledger. That
// is so for fixedWindow, a quota that is not rolling, and everything federated.
// Each window of Cadence has Limit credits.
func (p *Policy) Ledger() bool {
	return p.Strategy != "" && p.Rate == strategy.Params{}
}

// Params returns the parameters of the policy's strategy, also if it counts on
// a ledger. Without a strategy they are zero. Federated policies count as
// fixedWindow.
func (p *Policy) Params() strategy.Params {
	switch {
	case !p.Ledger():
		return p.Rate
	case p.Strategy == Quota && p.Kind != Federated:
		return strategy.Params{Name: Quota, Limit: float64(p.Limit), Cadence: p.Cadence}
	}
	return strategy.Params{Name: FixedWindow, Limit: float64(p.Limit), Period: float64(p.Cadence.Period)}
}
