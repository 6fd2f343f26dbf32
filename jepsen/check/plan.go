package check

import (
	"math"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Plan describes a black-box run: the policies under test, the traffic that tests them, and what the run leaves out.
type Plan struct {
	// Policies is a policy file in the native format.
	Policies string   `json:"policies"`
	Streams  []Stream `json:"streams"`
	// NotJudged lists the policies and settings about which no verdict says anything.
	NotJudged []Omission `json:"not_judged,omitempty"`
	// WithoutTraffic lists the policies that could be judged, but that have no stream.
	WithoutTraffic []Omission `json:"without_traffic,omitempty"`
}

// An Omission names something that a run leaves out.
type Omission struct {
	Policy string `json:"policy"`
	// Text lists the settings that are left out, or says why the whole policy is.
	Text string `json:"text"`
}

// A Stream is a sequence of equal requests, which all clients of a run send in turns. The first stream of a policy is above its limit.
// All streams of a policy that are above its limit have the same cost, and so have all streams of a concurrency limit.
type Stream struct {
	Policy string `json:"policy"`
	Key    string `json:"key,omitempty"`
	Plan   string `json:"plan,omitempty"`
	Cost   int64  `json:"cost"`
	// Gap is the time from one request to the next.
	Gap time.Duration `json:"gap"`
	// IsAbove is true if the stream asks for more than its key's limit, or than its tenant's fair share.
	IsAbove bool `json:"above,omitempty"`
	// RequestsPerKey, if it is not 0, is the number of requests after which the stream goes on with a new key.
	RequestsPerKey int64 `json:"requests_per_key,omitempty"`
	// Weight is that of the tenant Key under a fair share.
	Weight float64 `json:"weight,omitempty"`
	// Hold is for how long a request stays in flight under a concurrency limit. It is 0 under other policies.
	Hold time.Duration `json:"hold,omitempty"`
	// Alternates is true if the streams above and below the limit share their key, and therefore alternate.
	Alternates bool `json:"alternates,omitempty"`
	// UsesPermits makes the SDK take permits instead of a share, because the policy lets shares exceed the limit in an outage.
	UsesPermits bool `json:"uses_permits,omitempty"`
	// Wait is for how long a request may wait for its turn.
	Wait time.Duration `json:"wait,omitempty"`
	// IsPaced is true if the policy makes requests wait without their asking for it.
	IsPaced bool `json:"paced,omitempty"`
	// Balance, if it is not empty, names the prepaid balance in which Key gets TopUp units every second.
	Balance string `json:"balance,omitempty"`
	TopUp   int64  `json:"top_up,omitempty"`
	// Pause, if it is not 0, is the length of the pauses that Key gets every few seconds.
	Pause time.Duration `json:"pause,omitempty"`
}

// A Bound is one of the limits that a policy with a strategy puts on a key.
type Bound struct {
	// Window is the name of a further window, or "" for the policy's own limit.
	Window string
	// Params has a Cadence, and no Period, if its strategy is FixedWindow.
	strategy.Params
}

// Bounds returns the limits that p enforces for key. It leaves out those in shadow mode, and those that a pattern lifts.
func Bounds(p *policy.Policy, key string) (all []Bound) {
	add := func(window string, of *policy.Policy) {
		var size policy.Size
		if matched := of.Patterns.Table().MatchWhole(key); matched != nil {
			size = matched.Size
		}
		switch {
		case of.Shadow || of.Strategy == "" || size.Unlimited:
		case of.HasFixedWindows():
			all = append(all, Bound{window, fixedWindows(size.CreditsOr(of.Limit), of.Cadence)})
		case size.ZeroLimit:
			all = append(all, Bound{window, fixedWindows(0, escrow.Cadence{Kind: escrow.Never})})
		default:
			all = append(all, Bound{window, of.Rate.Resized(size.Limit, size.Burst)})
		}
	}
	add("", p)
	for i, w := range p.WindowPolicies() {
		add(p.Windows[i].Name, &w)
	}
	return all
}

func fixedWindows(limit escrow.Credits, cadence escrow.Cadence) strategy.Params {
	return strategy.Params{Name: strategy.FixedWindow, Limit: float64(limit), Cadence: cadence}
}

// hasFixedWindows reports whether the bound counts in consecutive windows.
func (b Bound) hasFixedWindows() bool { return b.Name == strategy.FixedWindow }

// Length returns the period of the bound, but at most a day, which is longer than any run.
func (b Bound) Length() time.Duration {
	const longest = 24 * time.Hour
	switch {
	case !b.hasFixedWindows():
		return time.Duration(math.Min(b.Period*clock.NanosPerMilli, float64(longest)))
	case b.Cadence.Kind == escrow.Fixed:
		return min(time.Duration(b.Cadence.Period)*time.Millisecond, longest)
	}
	return longest
}

// UnitsIn returns about how many units the bound admits in a span that begins with an idle key.
func (b Bound) UnitsIn(span time.Duration) float64 {
	if b.HasBurst() || b.Name == strategy.Leaky {
		return b.Burst + b.Limit*float64(span)/(b.Period*clock.NanosPerMilli)
	}
	return b.Limit * max(1, float64(span)/float64(b.Length()))
}
