package cli

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/internal/policytext"
	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyGetCommand(a *cli) *cobra.Command {
	var counters, stale bool
	var version uint64
	cmd := &cobra.Command{
		Use:   "get [NAME]...",
		Short: "Print policies as a file, or with their counters",
		Long: `Print the named policies, or all policies.

By default the output is a YAML policy file, which 'tkcoord policy apply'
accepts. With --counters it is a table of each policy's counters. KEYS, OUT
(outstanding credits) and USED are sums over the policy's live windows. USED
TOTAL and REFUSED count from the policy's creation. WORST is the highest usage
of any window minus its limit, and never exceeds 0. For a tokenBucket, LIMIT and
WINDOW show the capacity and the refill rate. For a policy that limits only
concurrency, LIMIT shows the slots. -o json has more counters.

In a region, a comment at the top names the policies that belong to the root.

With --stale, the first node that responds returns its own copy, even if there
is no leader. That copy may be out of date, or may never have taken effect.`,
		Example: `  tkcoord policy get > limits.yaml
  tkcoord policy get api --counters
  tkcoord policy get --at 7
  tkcoord policy get --stale --addr 192.0.2.2 > limits.yaml
  tkcoord policy get -o json | jq '.policies[].counters'`,
		ValidArgsFunction: a.completePolicies(0),
		RunE: func(cmd *cobra.Command, names []string) error {
			c, err := a.connect(cmd, formatYAML)
			if err != nil {
				return err
			}
			defer c.Close()
			req := &tkcoordv1.GetPoliciesRequest{Names: names, Stale: stale}
			if cmd.Flags().Changed("at") {
				req.Version = &version
			}
			res, err := fetchPolicies(cmd.Context(), c, req)
			if unavailable, ok := errors.AsType[*unavailableError](err); ok && unavailable.nodeResponded && !stale {
				err = hint(err, "--stale reads a node's own copy without a leader")
			}
			if err != nil {
				return err
			}
			format := formatYAML
			switch {
			case cmd.Flags().Changed("output"):
				format = a.opts.output
			case counters:
				format = formatTable
			}
			return writePolicies(a.stdout, format, res)
		},
	}
	cmd.Flags().BoolVar(&counters, "counters", false, "print a table with the counters, as -o table does")
	cmd.Flags().BoolVar(&stale, "stale", false, "read the node's own copy, even if there is no leader")
	cmd.Flags().Uint64Var(&version, "at", 0, "print the policies of this earlier `version`, which have no counters")
	cmd.MarkFlagsMutuallyExclusive("at", "counters")
	return cmd
}

func writePolicies(w io.Writer, format string, res *tkcoordv1.GetPoliciesResponse) error {
	if format == formatJSON {
		return writeJSON(w, newPoliciesReport(res))
	}
	all, err := policiesFromProto(res)
	if err != nil {
		return err
	}
	comments := ""
	if s := res.Stale; s != nil {
		comments = fmt.Sprintf("# Stale: the copy of node %s, as of %s on the cluster clock.\n", s.NodeId, formatMillis(s.ClockMs))
	}
	comments += inheritedComment(res)
	comments += holdComments(newHoldReports(res.Holds))
	if format == formatTable {
		if _, err := io.WriteString(w, comments); err != nil {
			return fmt.Errorf("write the output: %w", err)
		}
		return countersTable(res, all).write(w)
	}
	if _, err := w.Write(append([]byte(comments), policy.Format(all)...)); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// inheritedComment returns comment lines that name the policies that a region has from the root, or "" if
// there are none.
func inheritedComment(res *tkcoordv1.GetPoliciesResponse) string {
	var names []string
	for _, s := range res.Policies {
		if s.Inherited {
			names = append(names, oneLine(s.GetPolicy().GetName()))
		}
	}
	if len(names) == 0 {
		return ""
	}
	var b strings.Builder
	for line := range strings.Lines(wrapText("  ", "Policies of the root, which can be changed only there: "+strings.Join(names, ", "))) {
		b.WriteString("# " + strings.TrimLeft(line, " "))
	}
	return b.String()
}

func countersTable(res *tkcoordv1.GetPoliciesResponse, all []policy.Policy) *table {
	var t table
	// fits into 80 columns
	t.row("NAME", "LIMIT", "WINDOW", "KEYS", "OUT", "USED", "USED TOTAL", "REFUSED", "WORST")
	for i, p := range all {
		c := res.Policies[i].GetCounters()
		t.row(shadowLabel(p.Name, p.Shadow), policytext.Limit(&p), policytext.Window(&p),
			c.GetLiveKeys(), c.GetLiveOutstanding(), c.GetLiveUsed(),
			c.GetUsedTotal(), c.GetRefusedTotal(), c.GetWorstOvershoot())
	}
	return &t
}

// A policiesReport is the JSON output of tkcoord policy get.
type policiesReport struct {
	Version  uint64         `json:"version"`
	Stale    *staleReport   `json:"stale,omitempty"`
	Policies []policyReport `json:"policies"`
	// Holds lists the policies that are on hold after a recovery.
	Holds []holdReport `json:"holds,omitempty"`
}

// A staleReport identifies the node that served a stale read, and how recent its state was.
type staleReport struct {
	NodeID  string `json:"node_id"`
	Index   uint64 `json:"index"`
	ClockMs int64  `json:"clock_ms"`
}

// A policyReport describes one policy. Fields that the policy's kind does not use are zero, null or
// omitted.
type policyReport struct {
	Name     string `json:"name"`
	Kind     string `json:"kind"`
	Strategy string `json:"strategy"` // empty if the policy has none
	// Inherited is true if the cluster is a region, and the policy belongs to the root.
	Inherited bool `json:"inherited,omitempty"`
	// Limit is the limit of a windowed policy or a meter. It is 0 for other policies.
	Limit   int64             `json:"limit"`
	Cadence *cadenceReport    `json:"cadence"`
	MaxKeys int64             `json:"max_keys"`
	Rate    *rateReport       `json:"rate,omitempty"`
	Tier    *tierReport       `json:"tier,omitempty"`
	Batch   int64             `json:"batch,omitempty"`
	Meter   string            `json:"meter,omitempty"`
	Guard   *guardReport      `json:"guard,omitempty"`
	Rules   []*tkcoordv1.Rule `json:"rules,omitempty"`
	Shadow  bool              `json:"shadow,omitempty"`
	// OnMaxKeys is empty for the default, sketch.
	OnMaxKeys string `json:"on_max_keys,omitempty"`
	// NoDenialCache is true if the policy says cacheDenials: false.
	NoDenialCache bool `json:"no_denial_cache,omitempty"`
	// NeverLeases is true if the policy says leasing: never.
	NeverLeases bool                  `json:"never_leases,omitempty"`
	BlockForMs  int64                 `json:"block_for_ms,omitempty"`
	Plans       map[string]sizeReport `json:"plans,omitempty"`
	Patterns    map[string]sizeReport `json:"patterns,omitempty"`
	// Windows lists the limits in addition to the policy's own. They have no counters.
	Windows  []policyReport  `json:"windows,omitempty"`
	Counters *countersReport `json:"counters,omitempty"`
}

// A sizeReport describes a plan or a pattern. It omits the values that are those of the policy.
type sizeReport struct {
	Unlimited bool    `json:"unlimited,omitempty"`
	Limit     int64   `json:"limit,omitempty"`
	Burst     int64   `json:"burst,omitempty"`
	Weight    float64 `json:"weight,omitempty"`
}

func newSizeReports(sizes map[string]*tkcoordv1.LimitSize) map[string]sizeReport {
	by := make(map[string]sizeReport, len(sizes))
	for name, s := range sizes {
		by[name] = sizeReport{s.GetUnlimited(), s.GetLimit(), s.GetBurst(), float64(s.GetWeight()) / float64(fair.One)}
	}
	return by
}

type cadenceReport struct {
	Kind          string `json:"kind"`
	PeriodMs      int64  `json:"period_ms"`
	AnchorMs      int64  `json:"anchor_ms"`
	OffsetMinutes int32  `json:"offset_minutes"`
	WeekStart     int32  `json:"week_start"`
	Timezone      string `json:"timezone,omitempty"`
	BillingDays   bool   `json:"billing_days,omitempty"`
}

type rateReport struct {
	Limit        float64 `json:"limit,omitempty"`
	PeriodMs     float64 `json:"period_ms,omitempty"`
	Burst        float64 `json:"burst,omitempty"`
	Capacity     float64 `json:"capacity,omitempty"`
	RefillPerSec float64 `json:"refill_per_sec,omitempty"`
	Buckets      int64   `json:"buckets,omitempty"`
}

type tierReport struct {
	Mode              string  `json:"mode"`
	Batch             int64   `json:"batch"`
	LowWater          float64 `json:"low_water"`
	WindowCoupled     bool    `json:"window_coupled"`
	ReturnIdleAfterMs int64   `json:"return_idle_after_ms"`
	Sizing            string  `json:"sizing,omitempty"` // omitted for a fixed batch size
	OrderCost         float64 `json:"order_cost,omitempty"`
	StrandPenalty     float64 `json:"strand_penalty,omitempty"`
}

type guardReport struct {
	MinLimit     int64   `json:"min_limit"`
	MaxLimit     int64   `json:"max_limit"`
	InitialLimit int64   `json:"initial_limit"`
	Algorithm    string  `json:"algorithm"`
	RTTWindow    int64   `json:"rtt_window"`
	Smoothing    float64 `json:"smoothing"`
	Tolerance    float64 `json:"tolerance"`
	BackoffRatio float64 `json:"backoff_ratio"`
	PerKey       bool    `json:"per_key"`
}

type countersReport struct {
	LiveKeys        int64 `json:"live_keys"`
	LiveCapacity    int64 `json:"live_capacity"`
	LiveOutstanding int64 `json:"live_outstanding"`
	LiveUsed        int64 `json:"live_used"`
	GrantedTotal    int64 `json:"granted_total"`
	ReturnedTotal   int64 `json:"returned_total"`
	UsedTotal       int64 `json:"used_total"`
	RefusedTotal    int64 `json:"refused_total"`
	WorstOvershoot  int64 `json:"worst_overshoot"`
}

func newPoliciesReport(res *tkcoordv1.GetPoliciesResponse) policiesReport {
	r := policiesReport{Version: res.Version, Policies: []policyReport{}, Holds: newHoldReports(res.Holds)}
	if s := res.Stale; s != nil {
		r.Stale = &staleReport{s.NodeId, s.Index, s.ClockMs}
	}
	for _, s := range res.Policies {
		p := newPolicyReport(s.GetPolicy())
		p.Inherited = s.Inherited
		c := s.GetCounters()
		p.Counters = &countersReport{
			LiveKeys: c.GetLiveKeys(), LiveCapacity: c.GetLiveCapacity(), LiveOutstanding: c.GetLiveOutstanding(),
			LiveUsed:     c.GetLiveUsed(),
			GrantedTotal: c.GetGrantedTotal(), ReturnedTotal: c.GetReturnedTotal(), UsedTotal: c.GetUsedTotal(),
			RefusedTotal: c.GetRefusedTotal(), WorstOvershoot: c.GetWorstOvershoot(),
		}
		r.Policies = append(r.Policies, p)
	}
	return r
}

func newPolicyReport(p *tkcoordv1.Policy) policyReport {
	r := policyReport{
		Name: p.GetName(), Kind: p.GetKind(), Strategy: p.GetStrategy(), Limit: p.GetLimit(), MaxKeys: p.GetMaxKeys(),
		Batch: p.GetBatch(), Meter: p.GetMeter(), Rules: p.GetRules(), NoDenialCache: p.GetNoDenialCache(), OnMaxKeys: p.GetOnMaxKeys(),
		NeverLeases: p.GetNeverLeases(), BlockForMs: p.GetBlockForMs(), Shadow: p.GetShadow(),
		Plans: newSizeReports(p.GetPlans()), Patterns: newSizeReports(p.GetPatterns()),
	}
	for _, w := range p.GetWindows() {
		r.Windows = append(r.Windows, newPolicyReport(w))
	}
	if c := p.GetCadence(); c != nil {
		r.Cadence = &cadenceReport{
			c.GetKind(), c.GetPeriodMs(), c.GetAnchorMs(), c.GetOffsetMinutes(), c.GetWeekStart(), c.GetTimezone(), c.GetBillingDays(),
		}
	}
	if x := p.GetRate(); x != nil {
		r.Rate = &rateReport{x.GetLimit(), x.GetPeriodMs(), x.GetBurst(), x.GetCapacity(), x.GetRefillPerSec(), x.GetBuckets()}
	}
	if t := p.GetTier(); t != nil {
		r.Tier = &tierReport{
			t.GetMode(), t.GetBatch(), t.GetLowWater(), t.GetWindowCoupled(), t.GetReturnIdleAfterMs(),
			t.GetSizing(), t.GetOrderCost(), t.GetStrandPenalty(),
		}
	}
	if g := p.GetGuard(); g != nil {
		r.Guard = &guardReport{
			g.GetMinLimit(), g.GetMaxLimit(), g.GetInitialLimit(), g.GetAlgorithm(), g.GetRttWindow(),
			g.GetSmoothing(), g.GetTolerance(), g.GetBackoffRatio(), g.GetPerKey(),
		}
	}
	return r
}
