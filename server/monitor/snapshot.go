package monitor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/strategy"
)

// LensVersion is the version of the snapshot's format.
const LensVersion = "1"

// ModeCluster says that a snapshot describes a whole cluster. The contract has another mode,
// "process", for one node; it is not used.
const ModeCluster = "cluster"

// A Snapshot is what Monitor shows, for all nodes of a cluster together. Its
// JSON is the contract's raw_json, with these fields added: nodes, missing,
// warnings and omittedPolicies of Meta, and node of a denial.
type Snapshot struct {
	Meta          Meta           `json:"meta"`
	Policies      []PolicyView   `json:"policies"` // limiters, then admitters, each by name
	Guards        []Guard        `json:"guards"`
	Stats         []Stat         `json:"stats"`
	RecentDenials []RecentDenial `json:"recentDenials"` // oldest first
	RecentFences  []Fence        `json:"recentFences"`  // oldest first
	Health        *Health        `json:"health,omitempty"`
}

// Meta says what a snapshot describes.
type Meta struct {
	GeneratedAt int64  `json:"generatedAt"` // cluster clock, Unix ms
	WindowMs    int64  `json:"windowMs"`
	Mode        string `json:"mode"`
	LensVersion string `json:"lensVersion"`
	NodeID      string `json:"nodeId,omitempty"` // the node that was asked
	// Nodes have answered. Missing have not, so their decisions are not included.
	Nodes    []string      `json:"nodes"`
	Missing  []MissingNode `json:"missing,omitempty"`
	Warnings []string      `json:"warnings,omitempty"`
	// OmittedPolicies is how many policies were left out, the least busy first, so that
	// the snapshot fits into one message.
	OmittedPolicies int `json:"omittedPolicies,omitempty"`
}

// MissingNode is a node that did not answer, and why.
type MissingNode struct {
	Node  string `json:"node"`
	Error string `json:"error"`
}

// A PolicyView shows one policy.
type PolicyView struct {
	Name                string    `json:"name"`
	Kind                string    `json:"kind"`
	Strategy            string    `json:"strategy,omitempty"`
	Analytics           Analytics `json:"analytics"`
	Limit               *int64    `json:"limit,omitempty"` // nil until one was seen
	Latency             *Latency  `json:"latency,omitempty"`
	Forecast            *Forecast `json:"forecast,omitempty"`
	ForecastUnavailable string    `json:"forecastUnavailable,omitempty"` // idle or unsupported
}

// Analytics are the counts of the current window.
type Analytics struct {
	WindowStartedAt int64                 `json:"windowStartedAt"`
	WindowMs        int64                 `json:"windowMs"`
	Allowed         int64                 `json:"allowed"`
	Denied          int64                 `json:"denied"`
	Total           int64                 `json:"total"`
	DenyRate        Number                `json:"denyRate"` // 0 without requests
	TopRequested    []KeyCount            `json:"topRequested"`
	TopDenied       []KeyCount            `json:"topDenied"`
	DeniedByLane    map[string]int64      `json:"deniedByLane,omitempty"` // admitters: all four lanes
	TopDeniedByLane map[string][]KeyCount `json:"topDeniedByLane,omitempty"`
}

// A KeyCount is a Count in the JSON of the contract.
type KeyCount struct {
	Key   string `json:"key"`
	Count int64  `json:"count"`
}

// A Forecast is that of the key that is denied most or, if none is, requested
// most.
type Forecast struct {
	Key             string `json:"key"`
	SpendableNow    int64  `json:"spendableNow"`
	NextReplenishAt int64  `json:"nextReplenishAt"`
	FullAt          int64  `json:"fullAt"`
}

// A Guard is the adaptive limit of one admitter.
type Guard struct {
	Name      string `json:"name"`
	Limit     Number `json:"limit"`
	Inflight  int64  `json:"inflight"`
	RTTNoload Number `json:"rttNoload"` // ms, not finite before the first sample
	LastRTT   Number `json:"lastRtt"`   // ms
}

// A Stat is for kinds of policies that show more than counts. Fair policies have the kind
// "wfe" and Shares as their value.
type Stat struct {
	Name  string `json:"name"`
	Kind  string `json:"kind"`
	Value any    `json:"value"`
}

// TenantUsage is how tenants share a budget in the window that runs. heldBack, expected and what a
// tenant has beside its weight and use are not in the contract.
type TenantUsage struct {
	WindowStart    int64         `json:"windowStart"`
	Limit          int64         `json:"limit"`
	EffectiveLimit int64         `json:"effectiveLimit"` // the limit
	Pool           int64         `json:"pool"`           // what is left
	TotalUsed      int64         `json:"totalUsed"`
	HeldBack       int64         `json:"heldBack"` // of the pool, for tenants that may still come
	Expected       int64         `json:"expected"` // those tenants
	ActiveTenants  int64         `json:"activeTenants"`
	Tenants        []TenantShare `json:"tenants"` // those that used most
}

// A TenantShare is what one tenant has.
type TenantShare struct {
	Tenant           string  `json:"tenant"`
	Weight           float64 `json:"weight"`
	Used             int64   `json:"used"`
	Guaranteed       int64   `json:"guaranteed"`
	Borrowed         int64   `json:"borrowed"`         // used beyond what was guaranteed
	Refused          int64   `json:"refused"`          // requests that were denied
	RefusedForOthers int64   `json:"refusedForOthers"` // of these, because others had less
}

// A RecentDenial is a Denial in the JSON of the contract.
type RecentDenial struct {
	At       int64        `json:"at"`
	Policy   string       `json:"policy"`
	Key      string       `json:"key"`
	Lane     string       `json:"lane,omitempty"`
	Allowed  bool         `json:"allowed"`
	Decision DecisionView `json:"decision"`
	Node     string       `json:"node,omitempty"`
}

// A DecisionView is a decision in the JSON of the contract.
type DecisionView struct {
	Allowed      bool  `json:"allowed"`
	Limit        int64 `json:"limit"`
	Remaining    int64 `json:"remaining"`
	ResetAt      int64 `json:"resetAt"`
	RetryAfterMs int64 `json:"retryAfterMs"`
}

// A Fence is a lease that was refused because its epoch is too old. There are
// none yet.
type Fence struct {
	At    int64  `json:"at"`
	Guard string `json:"guard"`
}

// Health describes the backend that decides.
type Health struct {
	Backend        string `json:"backend"`
	FailMode       string `json:"failMode"`
	Reachable      *bool  `json:"reachable,omitempty"`
	LeaseTableSize *int64 `json:"leaseTableSize,omitempty"`
	ReclaimCount   *int64 `json:"reclaimCount,omitempty"`
}

// A Number is written as null in JSON if it is infinite or NaN.
type Number float64

// MarshalJSON implements json.Marshaler.
func (n Number) MarshalJSON() ([]byte, error) {
	if f := float64(n); math.IsNaN(f) || math.IsInf(f, 0) {
		return []byte("null"), nil
	}
	return json.Marshal(float64(n))
}

// ConfiguredPolicy is a policy that a snapshot lists, also without requests.
type ConfiguredPolicy struct {
	Name, Strategy string
	Kind           Kind
}

// A View holds what a snapshot shows beside the reports.
type View struct {
	At       int64  // cluster clock, Unix ms
	Node     string // the node that was asked
	Missing  []MissingNode
	Policies []ConfiguredPolicy
	Guards   []Guard
	Stats    []Stat
	Health   *Health
	// Forecast returns the forecast of a key for a cost of 1, and false if its
	// policy has none. May be nil.
	Forecast func(policy, key string) (strategy.Forecast, bool)
}

// NewSnapshot makes a snapshot from the reports of the nodes that answered, one
// of each. Policies that are not configured are left out.
func NewSnapshot(v View, reports []Report) Snapshot {
	all := Merge(append([]Report{{At: v.At}}, reports...)...)
	s := Snapshot{
		Meta: Meta{
			GeneratedAt: v.At, WindowMs: WindowMs, Mode: ModeCluster, LensVersion: LensVersion, NodeID: v.Node,
			Nodes: []string{}, Missing: v.Missing,
		},
		Guards: append([]Guard{}, v.Guards...), Stats: append([]Stat{}, v.Stats...), RecentFences: []Fence{}, Health: v.Health,
	}
	for _, r := range reports {
		s.Meta.Nodes = append(s.Meta.Nodes, r.Node)
	}
	slices.Sort(s.Meta.Nodes)
	for _, m := range v.Missing {
		s.Meta.Warnings = append(s.Meta.Warnings, fmt.Sprintf("node %s did not answer, so what it decided is missing: %s", m.Node, m.Error))
	}
	s.Policies = v.policies(windowOf(all.At), all.Policies)
	s.RecentDenials = recentDenials(all.Denials)
	return s
}

// policies shows the configured ones.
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
	if o := byName[OtherPolicies]; o != nil && !slices.ContainsFunc(configured, func(c ConfiguredPolicy) bool { return c.Name == OtherPolicies }) {
		views = append(views, v.policy(ConfiguredPolicy{Name: OtherPolicies, Kind: o.Kind}, o))
	}
	return views
}

func (v *View) policy(c ConfiguredPolicy, o *PolicyReport) PolicyView {
	p := PolicyView{
		Name: c.Name, Kind: c.Kind.String(), Strategy: c.Strategy,
		Analytics: Analytics{
			WindowStartedAt: o.Window, WindowMs: WindowMs, Allowed: o.Allowed, Denied: o.Denied, Total: o.Allowed + o.Denied,
			TopRequested: keyCounts(o.TopRequested), TopDenied: keyCounts(o.TopDenied),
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
		p.Strategy = "" // the contract shows none
		p.Analytics.DeniedByLane, p.Analytics.TopDeniedByLane = map[string]int64{}, map[string][]KeyCount{}
		for i, l := range Lanes {
			p.Analytics.DeniedByLane[l.String()] = o.ByLane[i]
			p.Analytics.TopDeniedByLane[l.String()] = keyCounts(o.TopByLane[i])
		}
	}
	p.Forecast, p.ForecastUnavailable = v.forecast(c, o)
	return p
}

// forecast returns that of the hottest key, or why there is none.
func (v *View) forecast(c ConfiguredPolicy, o *PolicyReport) (*Forecast, string) {
	hottest := slices.Concat(o.TopDenied, o.TopRequested)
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

func keyCounts(counts []Count) []KeyCount {
	out := make([]KeyCount, len(counts))
	for i, c := range counts {
		out[i] = KeyCount(c)
	}
	return out
}

func recentDenials(denials []Denial) []RecentDenial {
	out := make([]RecentDenial, len(denials))
	for i, d := range denials {
		out[i] = RecentDenial{
			At: d.At, Policy: d.Policy, Key: d.Key, Lane: d.Lane.String(), Node: d.Node,
			Decision: DecisionView{d.Decision.Allowed, d.Decision.Limit, d.Decision.Remaining, d.Decision.ResetAt, d.Decision.RetryAfter},
		}
	}
	return out
}

// KeepBusiest keeps the n policies with the most requests, in their order, and adds
// the number of the others to OmittedPolicies.
func (s *Snapshot) KeepBusiest(n int) {
	if len(s.Policies) <= n {
		return
	}
	totals := make([]int64, len(s.Policies))
	for i, p := range s.Policies {
		totals[i] = p.Analytics.Total
	}
	slices.SortFunc(totals, func(a, b int64) int { return cmp.Compare(b, a) })
	least := totals[n-1]
	ties := 0 // for those with just that many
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
}
