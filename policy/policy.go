// Package policy defines the limits that a cluster enforces. It parses, validates and formats
// policy files, and computes the effects of changing them.
//
// The package reads no clock and starts no goroutine. Its only I/O is that the functions which parse
// files look up the rules of the time zones that a file names.
//
// This package is not a stable API.
package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// Strategy is the name of a policy's rate-limiting algorithm, as written in its file.
type Strategy = strategy.Name

// The strategies that a policy may have.
const (
	GCRA             = strategy.GCRA             // evenly spaced, with a burst
	TokenBucket      = strategy.TokenBucket      // a bucket that refills
	FixedWindow      = strategy.FixedWindow      // windows of one length, aligned on the epoch
	SlidingWindow    = strategy.SlidingWindow    // the last Period, approximated with buckets
	SlidingWindowLog = strategy.SlidingWindowLog // the last Period, exactly
	Quota            = strategy.Quota            // calendar, anchored or rolling windows
	LeakyBucket      = strategy.Leaky            // evenly spaced: requests wait for their turn
)

// These constants bound policies. A file that exceeds them is rejected.
const (
	MaxPolicies = 10_000
	MaxNameLen  = 256      // bytes
	MaxFileSize = 16 << 20 // bytes
	// DefaultMaxKeys is the default of Policy.MaxKeys.
	DefaultMaxKeys = 1_000_000
	MaxMaxKeys     = 100_000_000
)

// Kind determines which operations a policy serves; see Policy.Serves. It follows from the block
// that the policy declares in its file.
type Kind uint8

const (
	// Plain has a strategy and no block. Every check is decided through the log or from a lease.
	Plain Kind = iota
	// TwoTier has a strategy and a twoTier block. In the mode leased, nodes decide checks locally.
	TwoTier
	// Federated has a strategy and a federated block. Nodes decide checks from leased credits.
	Federated
	// Meter has a tokenBudget or fleetBudget block. It counts tokens after they were spent.
	Meter
	// Guarded has a concurrency or distributedConcurrency block, with or without a strategy. It
	// limits the requests in flight.
	Guarded
	// Fair has a fairEscrow or federatedFairEscrow block. Its keys are tenants that share one
	// budget.
	Fair
	// Domain has a descriptors block, and serves no operation. It maps Envoy's descriptors to the
	// policies that limit them.
	Domain
)

var kindNames = [...]string{
	Plain:     "plain",
	TwoTier:   "twoTier",
	Federated: "federated",
	Meter:     "meter",
	Guarded:   "guarded",
	Fair:      "fair",
	Domain:    "domain",
}

func (k Kind) String() string {
	if k.Known() {
		return kindNames[k]
	}
	return fmt.Sprintf("Kind(%d)", uint8(k))
}

// Known reports whether this version of tkcoord supports the kind.
func (k Kind) Known() bool { return int(k) < len(kindNames) }

// ParseKind is the inverse of Kind.String.
func ParseKind(name string) (Kind, error) {
	if i := slices.Index(kindNames[:], name); i >= 0 {
		return Kind(i), nil
	}
	return 0, fmt.Errorf("kind: got %.40q, want one of %s", name, strings.Join(kindNames[:], ", "))
}

// Mode selects how a TwoTier policy decides checks.
type Mode string

const (
	// Strict decides every check with a command in the Raft log, even a repeated denial.
	Strict Mode = "strict"
	// CachedDeny is like Strict, except that a node may answer a repeated denial from its cache, as
	// it does under a Plain policy.
	CachedDeny Mode = "cached-deny"
	// Leased lets a node spend leased credits, and request Batch more when they run low. Under a
	// strategy without fixed windows, the credits are pending units; see strategy.Pending.
	Leased Mode = "leased"
)

// Sizing selects how the batch size of a Leased tier is chosen.
type Sizing string

const (
	// FixedSizes always uses Batch. A policy file spells it "fixed".
	FixedSizes Sizing = ""
	// EOQ learns the economic order quantity of each key from its demand.
	EOQ Sizing = "eoq"
	// PredictiveEOQ is like EOQ, but also uses a prediction of the demand.
	PredictiveEOQ Sizing = "eoq-predicted"
)

// A Tier holds the settings of a twoTier block. All fields but Mode apply only in mode Leased.
type Tier struct {
	Mode Mode
	// Batch is how many credits a node requests at once, in [1, escrow.MaxCredits]. In other modes
	// it is 0. With a learned Sizing, Batch is each key's initial size.
	Batch int
	// LowWater is the number of remaining credits at or below which a node requests more in
	// advance. It is in [0, escrow.MaxCredits]. With 0, a node requests credits when it has spent
	// the last one.
	LowWater float64
	// WindowCoupled is accepted for the ThrottleKit contract, and has no effect: credits always expire
	// with their window.
	WindowCoupled bool
	// ReturnIdleAfter is how many ms without a request for a key a node waits before it gives up
	// the key's credits. It is in [0, escrow.MaxPeriod], and 0 means never.
	ReturnIdleAfter escrow.Millis
	// Sizing selects how nodes and edges size their batches. Values other than FixedSizes require a
	// policy that uses a ledger.
	Sizing Sizing
	// OrderCost is the cost of requesting one batch, and StrandPenalty is the cost of one unused
	// credit. Both are in (0, 1e9], or 0 for FixedSizes. A higher OrderCost gives larger and fewer
	// batches.
	OrderCost, StrandPenalty float64
}

// MeterName is the name of the block that declares a meter. The two blocks mean the same in
// tkcoord, except that only a FleetBudget has a Pool.
type MeterName string

const (
	TokenBudget MeterName = "tokenBudget"
	FleetBudget MeterName = "fleetBudget"
)

// A Policy is one named limit. Each key is counted separately (except in a Fair policy), and
// separately from the same key in other policies (except those with the same Pool). Policies can be
// compared with ==. Fields that the policy's kind does not use are zero.
type Policy struct {
	Name string // 1 to MaxNameLen bytes, no control characters
	Kind Kind
	// Strategy is empty for a Meter, for a Domain, and for a Guarded policy that limits only
	// concurrency.
	Strategy Strategy
	// Limit is the number of credits in each window of Cadence, in [1, escrow.MaxCredits]. It is
	// set only for meters and for policies that use a ledger. For other policies it is 0, and their
	// limit is in Rate. A fractional limit in a file is rounded down, which changes no decision
	// because costs are integers.
	Limit escrow.Credits
	// Cadence defines the windows of a policy that has a Limit.
	Cadence escrow.Cadence
	// MaxKeys bounds the number of keys that are in use at once, in [1, MaxMaxKeys]. A key is in
	// use while its recorded usage can still affect a decision. No key is evicted, because that key
	// could then exceed its limit.
	MaxKeys int
	// OnMaxKeys says how the requests of new keys beyond MaxKeys are decided.
	OnMaxKeys Overflow
	// NoDenialCache is true if the file says cacheDenials: false. It is set only for policies that
	// serve Check or Debit. See CachesDenials.
	NoDenialCache bool
	// NeverLeases is true if the file says leasing: never, so that the root's log decides every request.
	// The policy still serves Lease, because holders may have credits from before the setting to return.
	NeverLeases bool
	// Shadow is true if the policy is in shadow mode: it counts as if it were enforced, but admits the
	// requests that it would deny. Permits are exempt. A Domain cannot be in shadow mode, and a window can.
	Shadow bool
	// Rate holds the parameters of a strategy that keeps a strategy.State per key: gcra,
	// tokenBucket, leakyBucket, slidingWindow, slidingWindowLog or a rolling quota. It is zero for
	// policies that use a ledger or have no strategy. Params returns the parameters of any
	// strategy.
	Rate strategy.Params
	Tier Tier // set for a TwoTier policy
	// Batch is how many credits a node requests at once under a Federated policy, in [1,
	// escrow.MaxCredits].
	Batch int
	// RegionMinimum is the fraction of the limit, and of the limit of each of Windows, that is
	// guaranteed to each region, and that the region may use while its parent is unreachable. With
	// 0, a region that is cut off denies requests. It requires CountsInWindows.
	RegionMinimum Fraction
	Meter         MeterName // set for a Meter policy
	// Pool is the prefix of a fleetBudget policy, 1 to MaxNameLen bytes, and is empty for other
	// policies. Policies with the same Pool and window length share one counter per key, and each
	// compares that counter with its own Limit.
	Pool  string
	Guard concurrency.Config // set for a Guarded policy
	Rules Rules              // set for a Domain policy
	// Plans and Patterns give some keys another size of limit, on the same count. A key gets a plan from
	// its record or from the request, and otherwise the longest pattern that matches it.
	Plans, Patterns Sizes

	// Windows lists further limits that each request must also pass. Only a Plain policy or a Meter
	// has any.
	Windows Windows
	// WindowOf is set only in the results of WindowPolicies, to the name of the policy that has the window.
	WindowOf string
	// BlockFor is how many ms a key is blocked after a request has exceeded its limit, in [0,
	// escrow.MaxPeriod]. 0 means not at all. Only a Plain policy or a Meter has it.
	BlockFor escrow.Millis
}

// UsesLedger reports whether the policy counts in windows on an escrow.Ledger, with Limit credits
// in each window of Cadence. That is true for fixedWindow, for a quota that is not rolling, and for
// all federated policies. It is also true for a Fair policy, whose strategy is fixedWindow,
// although package fair counts its tenants.
func (p *Policy) UsesLedger() bool {
	return p.Strategy != "" && p.Rate == strategy.Params{}
}

// Params returns the parameters of the policy's strategy, even if the policy uses a ledger. They
// are zero if the policy has no strategy. A federated policy is described as fixedWindow.
func (p *Policy) Params() strategy.Params {
	switch {
	case !p.UsesLedger():
		return p.Rate
	case p.Strategy == Quota && p.Kind != Federated:
		return strategy.Params{Name: Quota, Limit: float64(p.Limit), Cadence: p.Cadence}
	}
	return strategy.Params{Name: FixedWindow, Limit: float64(p.Limit), Period: float64(p.Cadence.Period)}
}
