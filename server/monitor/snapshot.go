package monitor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// LensVersion is the version of the snapshot format, which the ThrottleKit contract calls
// lensVersion.
const LensVersion = "1"

// ModeCluster is the Meta.Mode of a snapshot that describes a whole cluster. The ThrottleKit
// contract also defines the mode "process" for a single node, which tkcoord does not use.
const ModeCluster = "cluster"

// A Snapshot is the data that the Monitor service returns, for all nodes of a cluster together. Its
// JSON encoding is the raw_json of the ThrottleKit contract, extended by the fields nodes, missing,
// warnings and omittedPolicies of Meta, the fields unleasedBusyKeys and inherited of a policy, the
// field refusedByReason of Analytics, and the fields node and reason of a denial.
type Snapshot struct {
	Meta Meta `json:"meta"`
	// Policies lists the limiters and then the admitters, each sorted by name, and last
	// OtherPolicies if it has counts.
	Policies          []PolicyView       `json:"policies"`
	ConcurrencyLimits []ConcurrencyLimit `json:"guards"`
	Stats             []Stat             `json:"stats"`
	RecentDenials     []RecentDenial     `json:"recentDenials"` // oldest first
	RecentFences      []Fence            `json:"recentFences"`  // oldest first
	Health            *Health            `json:"health,omitempty"`
	// FailingCalls has those of known callers first, by frequency. Only the snapshots for tkcoord top have this field.
	FailingCalls []FailingCall `json:"failingCalls,omitempty"`
}

// A FailingCall counts the calls of one application that were invalid or forbidden for the same reason, and that have recently recurred.
type FailingCall struct {
	// Caller is the name in the token or the certificate, or "" if there is none. Address is that of the latest call.
	Caller  string `json:"caller"`
	Address string `json:"address"`
	Method  string `json:"method"`
	// Cause is the reason for programs, such as UNKNOWN_POLICY. Error says what is wrong, and what to change.
	Cause  string `json:"cause"`
	Error  string `json:"error"`
	Calls  int64  `json:"calls"`
	LastAt int64  `json:"lastAt"` // a node's wall clock, Unix ms
}

// Meta describes when a snapshot was made and which nodes it covers.
type Meta struct {
	GeneratedAt int64  `json:"generatedAt"` // cluster clock, Unix ms
	WindowMs    int64  `json:"windowMs"`
	Mode        string `json:"mode"`
	LensVersion string `json:"lensVersion"`
	// NodeID is the node that served the request for the snapshot.
	NodeID string `json:"nodeId,omitempty"`
	// Nodes lists the nodes that responded. Missing lists those that did not, whose decisions are
	// therefore not included.
	Nodes    []string      `json:"nodes"`
	Missing  []MissingNode `json:"missing,omitempty"`
	Warnings []string      `json:"warnings,omitempty"`
	// OmittedPolicies is how many of the least busy policies were omitted so that the snapshot fits
	// in one message.
	OmittedPolicies int `json:"omittedPolicies,omitempty"`
}

// A MissingNode is a node that did not respond to the request for its Report, with the error.
type MissingNode struct {
	Node  string `json:"node"`
	Error string `json:"error"`
}

// A PolicyView is the part of a Snapshot for one policy.
type PolicyView struct {
	Name     string `json:"name"`
	Kind     string `json:"kind"`
	Strategy string `json:"strategy,omitempty"`
	// Shadow is true if the whole policy is in shadow mode.
	Shadow    bool      `json:"shadow,omitempty"`
	Analytics Analytics `json:"analytics"`
	// Limit is nil until the policy has had a decision.
	Limit    *int64    `json:"limit,omitempty"`
	Latency  *Latency  `json:"latency,omitempty"`
	Forecast *Forecast `json:"forecast,omitempty"`
	// ForecastUnavailable is "idle" or "unsupported" if Forecast is nil.
	ForecastUnavailable string `json:"forecastUnavailable,omitempty"`
	// UnleasedBusyKeys has the busy keys of a policy that is not leased only because it lacks a leasing block, each with the number of
	// its admitted requests in the current window.
	UnleasedBusyKeys []KeyCount `json:"unleasedBusyKeys,omitempty"`
	// Inherited is true if the cluster is a region, and the policy belongs to the root.
	Inherited bool `json:"inherited,omitempty"`
}

// Analytics holds a policy's counts for the current window.
type Analytics struct {
	WindowStartedAt int64 `json:"windowStartedAt"`
	WindowMs        int64 `json:"windowMs"`
	Allowed         int64 `json:"allowed"`
	Denied          int64 `json:"denied"`
	Total           int64 `json:"total"`
	// DenyRate is Denied/Total, or 0 if there were no requests.
	DenyRate     Number     `json:"denyRate"`
	TopRequested []KeyCount `json:"topRequested"`
	TopDenied    []KeyCount `json:"topDenied"`
	// RefusedByReason has the reasons that occurred, by name. UNAVAILABLE and OVERLOADED count requests
	// that nobody decided, which are not part of Denied and Total.
	RefusedByReason map[string]int64 `json:"refusedByReason,omitempty"`
	// ShadowedByReason counts the requests that only shadow mode has allowed, by the name of the reason with
	// which they would have been denied. TopShadowed has their most frequent keys.
	ShadowedByReason map[string]int64 `json:"shadowedByReason,omitempty"`
	TopShadowed      []KeyCount       `json:"topShadowed,omitempty"`
	// DeniedByLane is set only for admitters, and then has all four lanes.
	DeniedByLane    map[string]int64      `json:"deniedByLane,omitempty"`
	TopDeniedByLane map[string][]KeyCount `json:"topDeniedByLane,omitempty"`
}

// A KeyCount is a Count with the JSON encoding of the ThrottleKit contract.
type KeyCount struct {
	Key   string `json:"key"`
	Count int64  `json:"count"`
}

// A Forecast predicts the available credits of a policy's most denied key or, if no key was denied,
// of its most requested key.
type Forecast struct {
	Key             string `json:"key"`
	SpendableNow    int64  `json:"spendableNow"`
	NextReplenishAt int64  `json:"nextReplenishAt"`
	FullAt          int64  `json:"fullAt"`
}

// A ConcurrencyLimit is the state of the adaptive concurrency limit of one admitter.
type ConcurrencyLimit struct {
	Name     string `json:"name"`
	Limit    Number `json:"limit"`
	Inflight int64  `json:"inflight"`
	// RTTNoload is the round-trip time without load, in ms. It is not finite before the first
	// sample.
	RTTNoload Number `json:"rttNoload"`
	// LastRTT is the latest round-trip time, in ms.
	LastRTT Number `json:"lastRtt"`
}

// A Stat holds additional data for policies that have more to show than counts. For a fair share,
// Kind is "wfe" and Value is a TenantUsage.
type Stat struct {
	Name  string `json:"name"`
	Kind  string `json:"kind"`
	Value any    `json:"value"`
}

// TenantUsage describes how the tenants of a fair share divide its budget in the current
// window. The fields heldBack and expected, and a tenant's fields other than its name, weight and
// usage, are extensions of the ThrottleKit contract. In that contract, all credits that have left the
// pool are used, so the usage here includes leased, reserved and assumed credits.
type TenantUsage struct {
	WindowStart int64 `json:"windowStart"`
	Limit       int64 `json:"limit"`
	// EffectiveLimit always equals Limit.
	EffectiveLimit int64 `json:"effectiveLimit"`
	// Pool is the number of credits of Limit that have not been used.
	Pool      int64 `json:"pool"`
	TotalUsed int64 `json:"totalUsed"`
	// HeldBack is the part of Pool that is kept for tenants that are expected but not yet active.
	HeldBack int64 `json:"heldBack"`
	// Expected is the number of tenants for which credits are held back.
	Expected      int64 `json:"expected"`
	ActiveTenants int64 `json:"activeTenants"`
	// Tenants lists the tenants with the highest usage.
	Tenants []TenantFairShare `json:"tenants"`
}

// A TenantFairShare is the fair share and the usage of one tenant.
type TenantFairShare struct {
	Tenant     string  `json:"tenant"`
	Weight     float64 `json:"weight"`
	Used       int64   `json:"used"`
	Guaranteed int64   `json:"guaranteed"`
	// Borrowed is how many credits the tenant used beyond Guaranteed.
	Borrowed int64 `json:"borrowed"`
	// Refused counts the tenant's denied requests.
	Refused int64 `json:"refused"`
	// RefusedForOthers is the part of Refused that was denied to protect the shares of other
	// tenants, and not because the budget was exhausted.
	RefusedForOthers int64 `json:"refusedForOthers"`
}

// A RecentDenial is a Denial with the JSON encoding of the ThrottleKit contract.
type RecentDenial struct {
	At       int64        `json:"at"`
	Policy   string       `json:"policy"`
	Key      string       `json:"key"`
	Lane     string       `json:"lane,omitempty"`
	Allowed  bool         `json:"allowed"`
	Decision DecisionView `json:"decision"`
	Node     string       `json:"node,omitempty"`
	Reason   string       `json:"reason,omitempty"` // the name of a strategy.Reason
}

// A DecisionView is a decision with the JSON encoding of the ThrottleKit contract.
type DecisionView struct {
	Allowed      bool  `json:"allowed"`
	Limit        int64 `json:"limit"`
	Remaining    int64 `json:"remaining"`
	ResetAt      int64 `json:"resetAt"`
	RetryAfterMs int64 `json:"retryAfterMs"`
}

// A Fence records that a lease was refused because its epoch was stale. The ThrottleKit contract
// defines it, but tkcoord does not produce any.
type Fence struct {
	At     int64  `json:"at"`
	Policy string `json:"guard"`
}

// Health describes the state of the backend that makes the decisions.
type Health struct {
	Backend        string `json:"backend"`
	FailMode       string `json:"failMode"`
	Reachable      *bool  `json:"reachable,omitempty"`
	LeaseTableSize *int64 `json:"leaseTableSize,omitempty"`
	ReclaimCount   *int64 `json:"reclaimCount,omitempty"`
}

// A Number is a float64 that is encoded as null in JSON if it is infinite or NaN.
type Number float64

// MarshalJSON implements json.Marshaler.
func (n Number) MarshalJSON() ([]byte, error) {
	if f := float64(n); math.IsNaN(f) || math.IsInf(f, 0) {
		return []byte("null"), nil
	}
	return json.Marshal(float64(n))
}

// A ConfiguredPolicy is a policy that exists in the cluster. A snapshot lists it even if it has had
// no requests.
type ConfiguredPolicy struct {
	Name, Strategy string
	Kind           Kind
	Shadow         bool
	// NeedsLeasingBlock is the result of the policy's method of that name.
	NeedsLeasingBlock bool
	// Inherited is true if the cluster is a region, and the policy belongs to the root.
	Inherited bool
}

// A View holds the inputs of a snapshot other than the nodes' reports.
type View struct {
	At int64 // cluster clock, Unix ms
	// Node is the node that serves the request for the snapshot.
	Node              string
	Missing           []MissingNode
	Policies          []ConfiguredPolicy
	ConcurrencyLimits []ConcurrencyLimit
	Stats             []Stat
	Health            *Health
	FailingCalls      []FailingCall
	// Forecast returns the forecast of key for requests of cost 1, or false if the policy does not
	// support forecasts. Forecast may be nil.
	Forecast func(policy, key string) (strategy.Forecast, bool)
	// WouldLease reports whether a key with the given number of admitted requests a second would be leased if its policy had a leasing
	// block. It is called only for the policies that need one.
	WouldLease func(policy, key string, perSecond int64) bool
}

// NewSnapshot builds a snapshot from reports, which has one report from each node that responded.
// It omits policies that are not in v.Policies, except for OtherPolicies.
func NewSnapshot(v View, reports []Report) Snapshot {
	all := Merge(append([]Report{{At: v.At}}, reports...)...)
	s := Snapshot{
		Meta: Meta{
			GeneratedAt: v.At, WindowMs: WindowMs, Mode: ModeCluster, LensVersion: LensVersion, NodeID: v.Node,
			Nodes: []string{}, Missing: v.Missing,
		},
		ConcurrencyLimits: append([]ConcurrencyLimit{}, v.ConcurrencyLimits...),
		Stats:             append([]Stat{}, v.Stats...), RecentFences: []Fence{}, Health: v.Health, FailingCalls: v.FailingCalls,
	}
	for _, r := range reports {
		s.Meta.Nodes = append(s.Meta.Nodes, r.Node)
	}
	slices.Sort(s.Meta.Nodes)
	for _, m := range v.Missing {
		s.Meta.Warnings = append(s.Meta.Warnings, fmt.Sprintf("node %s did not respond, so its decisions are missing: %s", m.Node, m.Error))
	}
	s.Policies = v.policies(windowOf(all.At), all.Policies)
	s.RecentDenials = recentDenials(all.Denials)
	return s
}

// policies returns the views of the configured policies, followed by the view of OtherPolicies if
// it has counts.
func (v *View) policies(window int64, seen []PolicyReport) []PolicyView {
	byName := make(map[string]*PolicyReport, len(seen))
	for i := range seen {
		byName[seen[i].Name] = &seen[i]
		window = max(window, seen[i].Window)
	}
	configured := slices.Clone(v.Policies)
	slices.SortFunc(configured, func(a, b ConfiguredPolicy) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	views := make([]PolicyView, 0, len(configured))
	for _, c := range configured {
		o := byName[c.Name]
		if o == nil {
			o = &PolicyReport{Window: window}
		}
		views = append(views, v.policy(c, o))
	}
	if o := byName[OtherPolicies]; o != nil && !slices.ContainsFunc(configured,
		func(c ConfiguredPolicy) bool { return c.Name == OtherPolicies }) {
		views = append(views, v.policy(ConfiguredPolicy{Name: OtherPolicies, Kind: o.Kind}, o))
	}
	return views
}

func (v *View) policy(c ConfiguredPolicy, o *PolicyReport) PolicyView {
	p := PolicyView{
		Name: c.Name, Kind: c.Kind.String(), Strategy: c.Strategy, Shadow: c.Shadow, Inherited: c.Inherited,
		Analytics: Analytics{
			WindowStartedAt: o.Window, WindowMs: WindowMs, Allowed: o.Allowed, Denied: o.Denied, Total: o.Allowed + o.Denied,
			TopRequested: keyCounts(o.TopRequested), TopDenied: keyCounts(o.TopDenied), RefusedByReason: o.ByReason.byName(),
			ShadowedByReason: o.Shadowed.byName(), TopShadowed: keyCounts(o.TopShadowed),
		},
	}
	if p.Analytics.Total > 0 {
		p.Analytics.DenyRate = Number(float64(o.Denied) / float64(p.Analytics.Total))
	}
	if o.LimitAt != 0 {
		p.Limit = &o.Limit
	}
	if len(o.Latency) > 0 {
		l := summarize(o.Latency)
		p.Latency = &l
	}
	if c.Kind == Admitter {
		p.Strategy = "" // The ThrottleKit contract shows no strategy for an admitter.
		p.Analytics.DeniedByLane, p.Analytics.TopDeniedByLane = map[string]int64{}, map[string][]KeyCount{}
		for i, l := range Lanes {
			p.Analytics.DeniedByLane[l.String()] = o.ByLane[i]
			p.Analytics.TopDeniedByLane[l.String()] = keyCounts(o.TopByLane[i])
		}
	}
	if c.NeedsLeasingBlock {
		p.UnleasedBusyKeys = v.unleasedBusyKeys(c.Name, o)
	}
	p.Forecast, p.ForecastUnavailable = v.forecast(c, o)
	return p
}

// A key is busy if it has averaged busyRate admitted requests a second in the current window. The average covers at least minBusyMs, so
// that a burst at the start of a window does not count.
const (
	busyRate  = 10
	minBusyMs = 10_000
)

// unleasedBusyKeys returns the busy keys in the report of the named policy that a leasing block would make leased, with the numbers of
// their admitted requests.
func (v *View) unleasedBusyKeys(policy string, o *PolicyReport) (busy []KeyCount) {
	elapsed := max(minBusyMs, v.At-o.Window)
	for _, k := range o.TopRequested.Top().Keys {
		admitted := k.Count - k.Error
		if i := slices.IndexFunc(o.TopDenied.Keys, func(d Count) bool { return d.Key == k.Key }); i >= 0 {
			admitted -= o.TopDenied.Keys[i].Count
		}
		if perSecond := 1000 * admitted / elapsed; perSecond >= busyRate && v.WouldLease(policy, k.Key, perSecond) {
			busy = append(busy, KeyCount{Key: k.Key, Count: admitted})
		}
	}
	return busy
}

// forecast returns the forecast for the policy's most denied or most requested key, or nil and the
// reason why there is no forecast.
func (v *View) forecast(c ConfiguredPolicy, o *PolicyReport) (*Forecast, string) {
	hottest := slices.Concat(o.TopDenied.Keys, o.TopRequested.Keys)
	switch {
	case c.Kind == Admitter || v.Forecast == nil:
		return nil, "unsupported"
	case len(hottest) == 0:
		return nil, "idle"
	}
	f, ok := v.Forecast(c.Name, hottest[0].Key)
	if !ok {
		return nil, "unsupported"
	}
	return &Forecast{Key: hottest[0].Key, SpendableNow: f.SpendableNow, NextReplenishAt: f.NextReplenishAt, FullAt: f.FullAt}, ""
}

func keyCounts(r Ranking) []KeyCount {
	counts := r.Top().Keys
	out := make([]KeyCount, len(counts))
	for i, c := range counts {
		out[i] = KeyCount{c.Key, c.Count}
	}
	return out
}

func recentDenials(denials []Denial) []RecentDenial {
	out := make([]RecentDenial, len(denials))
	for i, d := range denials {
		out[i] = RecentDenial{
			At: d.At, Policy: d.Policy, Key: d.Key, Lane: d.Lane.String(), Node: d.Node, Reason: d.Decision.Reason.String(),
			Decision: DecisionView{d.Decision.Allowed, d.Decision.Limit, d.Decision.Remaining, d.Decision.ResetAt, d.Decision.RetryAfter},
		}
	}
	return out
}

// KeepBusiest keeps the n policies with the most requests, in their existing order, and adds the
// number of removed policies to Meta.OmittedPolicies. It also removes the concurrency limits of the
// removed policies. n must not be negative.
func (s *Snapshot) KeepBusiest(n int) {
	if len(s.Policies) <= n {
		return
	}
	totals := make([]int64, len(s.Policies))
	for i, p := range s.Policies {
		totals[i] = p.Analytics.Total
	}
	slices.SortFunc(totals, func(a, b int64) int { return cmp.Compare(b, a) })
	least := totals[max(n-1, 0)] // If n is 0, then ties is 0 too, and no policy is kept.
	// ties is how many policies with exactly least requests are kept.
	ties := 0
	for _, t := range totals[:n] {
		if t == least {
			ties++
		}
	}
	s.Meta.OmittedPolicies += len(s.Policies) - n
	s.Policies = slices.DeleteFunc(s.Policies, func(p PolicyView) bool {
		if p.Analytics.Total == least {
			ties--
			return ties < 0
		}
		return p.Analytics.Total < least
	})
	kept := make(map[string]bool, n)
	for _, p := range s.Policies {
		kept[p.Name] = true
	}
	s.ConcurrencyLimits = slices.DeleteFunc(s.ConcurrencyLimits, func(l ConcurrencyLimit) bool { return !kept[l.Name] })
}
