// Package policy defines the limits that a cluster enforces. It parses, validates and formats
// policy files, and computes the effects of changing them.
//
// A Policy has the shape of the native file format. The files of ThrottleKit and of envoyproxy/ratelimit
// are converted to it, by the code in throttlekit*.go and ratelimit*.go.
//
// The package reads no clock and starts no goroutine. Its only I/O is that the functions which parse
// files look up the rules of the time zones that a file names.
package policy

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Strategy is the name of a policy's rate-limiting algorithm, as written in its file.
type Strategy = strategy.Name

// The strategies that a policy may have.
const (
	GCRA             = strategy.GCRA             // evenly spaced, with a burst
	TokenBucket      = strategy.TokenBucket      // a bucket that refills
	FixedWindow      = strategy.FixedWindow      // consecutive windows, of one length or by the calendar
	SlidingWindow    = strategy.SlidingWindow    // the last Period, approximated with buckets
	SlidingWindowLog = strategy.SlidingWindowLog // the last Period, exactly
	LeakyBucket      = strategy.Leaky            // evenly spaced: requests wait for their turn
)

// These constants bound policies. A file that exceeds them is rejected.
const (
	MaxPolicies       = 10_000
	MaxNameLen        = policyset.MaxNameLen // 256 bytes
	MaxFileSize       = 16 << 20             // bytes
	MaxDescriptionLen = 1024                 // bytes
	MaxMaxKeys        = 100_000_000
)

// Kind says what a policy limits, and so which operations it serves; see Policy.Serves.
type Kind uint8

const (
	// Limit gives each key its own number of units in each period.
	Limit Kind = iota
	// FairShare has one budget in each window. Its keys are tenants that share the budget by weight.
	FairShare
	// Concurrency limits the requests in flight. It may also have a strategy, which limits the rate of each key.
	Concurrency
	// Domain limits nothing itself. It maps Envoy's descriptors to the policies that limit them.
	Domain
)

var kindNames = [...]string{Limit: "limit", FairShare: "fairShare", Concurrency: "concurrency", Domain: "domain"}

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

// A Policy is one named limit. Each key is counted separately (except in a FairShare), and separately
// from the same key in other policies (except those with the same counter). Fields that do not apply to a
// policy are zero.
//
// Copies of a Policy share its maps, slices and Fallback, which therefore must be replaced and never modified.
type Policy struct {
	Name string // 1 to MaxNameLen bytes, no control characters
	// Description is a text for people, of at most MaxDescriptionLen bytes.
	Description string
	Kind        Kind
	// Strategy is empty for a Domain, and for a policy that limits only concurrency.
	Strategy Strategy
	// Limit is the number of credits in each window of Cadence, in [0, escrow.MaxCredits]. Both are set
	// only under the strategy FixedWindow. A limit of 0 admits only what is topped up.
	Limit   escrow.Credits
	Cadence escrow.Cadence
	// Rate holds the limit, the period and the further parameters of the other strategies, which keep a
	// strategy.State for each key. Params returns the parameters of any strategy.
	Rate strategy.Params
	// Overdraft is true if a request is admitted as long as one unit is left, and is then counted in full.
	// An estimate must fit in full nevertheless.
	Overdraft bool
	// Counter names the count that the policy draws on, and is empty if that is the policy's own name. Limits
	// with the same CounterName and the same windows share one count for each key, and each compares that
	// count with its own Limit. Counter has at most MaxNameLen bytes, and requires the strategy FixedWindow.
	Counter string
	// Then names the prepaid balance that pays, under the same key, for what the limit does not cover. It is empty if there is none.
	Then string
	// Journal is true if nodes write a line to their journal for each change of a count.
	Journal     bool
	Concurrency concurrency.Config // set for the kind Concurrency
	// Rules is set for a Domain. If two patterns match a request, the earlier rule wins.
	Rules []Rule

	// Plans and Patterns give some keys another size of limit, on the same count. A key gets a plan from
	// its record or from the request, and otherwise the pattern that SizeTable.Match selects.
	Plans, Patterns Sizes
	// PlansFrom names the policy that stores the plans and the billing periods of the keys, and whose blocks apply too; see IsDependent.
	// It is empty or the policy's own name if the policy stores them itself. Its own name allows it to reuse the plan names of others.
	PlansFrom string
	// Windows lists up to MaxWindows further limits, sorted by name. A request is charged to the policy's own
	// limit and to all of these, or to none of them. Each element has the window's name, strategy, limit and
	// Shadow, and the sizes that the policy's plans and patterns give to the window. Its other fields are zero.
	Windows []Policy
	// WindowOf is set only in the results of WindowPolicies, to the name of the policy that has the window.
	WindowOf string
	// Fallback, if it is not nil, limits the requests that a region cannot otherwise decide while it is cut off. It has a strategy,
	// a limit, a BlockFor, and the sizes that the policy's plans and patterns give to it. Its other fields are zero.
	Fallback *Policy
	// FallbackOf is set only in the result of FallbackPolicy, to the name of the policy that has the fallback.
	FallbackOf string
	// BlockFor is how many ms a key is blocked after a request has exceeded its limit, in [0,
	// escrow.MaxPeriod]. 0 means not at all.
	BlockFor escrow.Millis
	// Shadow is true if the policy is in shadow mode: it counts as if it were enforced, but admits the
	// requests that it would deny. Permits are exempt. A Domain cannot be in shadow mode, and a window can.
	Shadow bool

	// MaxKeys bounds the number of keys that are in use at once, in [0, MaxMaxKeys]. 0 means that only the
	// cluster's maximum state size bounds them; see KeyBound. A key is in use while its recorded usage can still
	// affect a decision. No key is evicted, because that key could then exceed its limit.
	MaxKeys int
	// OnMaxKeys says how the requests of new keys beyond MaxKeys or the maximum state size are decided.
	OnMaxKeys Overflow
	// NoDenialCache is true if the file says cacheDenials: false; see CachesDenials.
	NoDenialCache bool
	// NeverFailsOpen is true if the file says failOpen: false; see FailsClosed.
	NeverFailsOpen bool
	Leasing        Leasing
	// FleetLeases is true if clients may take Fleet leases, which cannot be recalled.
	FleetLeases bool
	// ApplicationRefunds is true if applications may reset and refund the policy's keys. Support staff and
	// operators always may. It requires a Strategy.
	ApplicationRefunds bool

	// ThrottleKit is set if the policy was converted from a file of ThrottleKit.
	ThrottleKit Origin
}

// Equal reports whether two policies have the same definition.
func (p Policy) Equal(q Policy) bool {
	if !maps.Equal(p.Plans, q.Plans) || !maps.Equal(p.Patterns, q.Patterns) ||
		!slices.EqualFunc(p.Windows, q.Windows, Policy.Equal) || !slices.EqualFunc(p.Rules, q.Rules, Rule.Equal) {
		return false
	}
	q.Plans, q.Patterns, q.Windows, q.Rules = p.Plans, p.Patterns, p.Windows, p.Rules // DeepEqual tells nil from empty.
	if p.Fallback != nil && q.Fallback != nil && p.Fallback.Equal(*q.Fallback) {
		q.Fallback = p.Fallback
	}
	return reflect.DeepEqual(p, q)
}

// CounterName returns the name of the count that the policy draws on.
func (p *Policy) CounterName() string { return cmp.Or(p.Counter, p.Name) }

// HasFixedWindows reports whether the policy counts Limit credits in each window of Cadence. The keys of a
// FairShare are counted together, and those of other policies each on an escrow.Ledger.
func (p *Policy) HasFixedWindows() bool { return p.Strategy == FixedWindow }

// Params returns the parameters of the policy's strategy. They are zero if the policy has none.
func (p *Policy) Params() strategy.Params {
	switch {
	case !p.HasFixedWindows():
		return p.Rate
	case p.Cadence.Kind == escrow.Fixed && p.Cadence.Anchor == 0:
		return strategy.Params{Name: FixedWindow, Limit: float64(p.Limit), Period: float64(p.Cadence.Period)}
	}
	return strategy.Params{Name: FixedWindow, Limit: float64(p.Limit), Cadence: p.Cadence}
}
