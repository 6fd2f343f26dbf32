package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
)

func newRegionStatusCommand(a *cli) *cobra.Command {
	watch := false
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the parent and the regions, and the credits they hold",
		Long: `Show the parent and the regions of a cluster, and what they hold.

DELEGATED is the number of keys of which a region is the home. LOCAL is the
fraction of its requests under the root's policies that the region has decided
in the last minute, at its nodes or at its edges.

POLICY WITHOUT A FALLBACK lists those of the root's policies under which a
region that is cut off from its parent serves only the keys of which it is the
home, and the requests that its remaining credits cover.

In a region, CALLS says where the calls under a policy are decided: "here" from
an escrow, at the "root", or at the key's "home" once it has one.

In a region, HELD is the number of credits that the region holds of the root's
budgets, and GRANTED is how many of those it has granted in turn. The clock
sample comes from the parent's latest response. The region's credits expire at
most one lease TTL after it.

At a parent, HELD is what each region holds in the current windows, and USED is
the usage that it last reported.
Clusters that are waiting for 'tkcoord region add', destroyed regions that have
returned, and restored copies of regions are listed at the end.`,
		Example: `  tkcoord region status
  tkcoord region status --watch --addr eu-1:7700`,
		Args: wantArgs(0, 0, ""),
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.showEachSecond(cmd.Context(), watch, func() (string, any, error) {
				res, err := getRegions(cmd.Context(), c, &tkcoordv1.RegionsGetRequest{Holdings: true})
				if err != nil {
					return "", nil, err
				}
				return regionsText(res), newRegionsReport(res), nil
			})
		},
	}
	cmd.Flags().BoolVar(&watch, "watch", false, watchUsage)
	return cmd
}

func getRegions(ctx context.Context, c *client, req *tkcoordv1.RegionsGetRequest) (*tkcoordv1.RegionsGetResponse, error) {
	return scanCluster(ctx, c, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RegionsGetResponse, error) {
		return tkcoordv1.NewRegionsClient(conn).Get(ctx, req)
	})
}

func regionsText(res *tkcoordv1.RegionsGetResponse) string {
	var b strings.Builder
	write := func(t *table, rows int) {
		if rows > 0 {
			b.WriteByte('\n')
			_ = t.write(&b) // a Builder does not fail
		}
	}
	var escrows, regions, holdings table
	if p := res.Parent; p == nil {
		fmt.Fprintf(&b, "cluster %s is a root with %s\n", res.Cluster, pluralize(len(res.Regions), "region"))
	} else {
		b.WriteString(parentText(res.Cluster, p))
		escrows.row("POLICY", "CALLS", "KEYS", "HELD", "GRANTED", "REFUSED")
		for _, e := range p.Escrows {
			calls := "here"
			if e.Forwarded && e.MayHaveHomes {
				calls = "home"
			} else if e.Forwarded {
				calls = "root"
			}
			escrows.row(shortName(e.Policy), calls, e.Keys, e.Held, e.Outstanding, e.Refused)
		}
		write(&escrows, len(p.Escrows))
	}
	regions.row("REGION", "STATE", "ROUND TRIP", "DELEGATED", "LOCAL", "EXCHANGES", "REFUSED")
	holdings.row("REGION", "POLICY", "KEYS", "HELD", "USED")
	rows := 0
	for _, r := range res.Regions {
		regions.row(r.Name, regionState(r), formatDuration(r.RoundTripMs), r.DelegatedKeys, localFractionText(r.RecentRequests),
			r.Exchanges, r.Refused)
		for _, h := range r.Holdings {
			rows++
			holdings.row(r.Name, shortName(h.Policy), h.Keys, h.Held, usedAndAssumedText(h.Used, h.Assumed))
		}
	}
	write(&regions, len(res.Regions))
	b.WriteString(withoutFallbackText(res))
	write(&holdings, rows)
	b.WriteString(regionAccessText(res.Regions))
	b.WriteString(localPoliciesText(res))
	b.WriteString(nonmembersText(res))
	b.WriteString(claimsText(res.Regions))
	for _, r := range res.Regions {
		if r.MayHoldLostKeys {
			b.WriteString("\n" + wrapText("", health.Describe(health.OfAwaitedRegion(r.Name))))
		}
	}
	return b.String()
}

// maxPolicyRows bounds the rows of the lists of policies in the text of tkcoord region status.
const maxPolicyRows = 20

// withoutFallbackText lists the root's policies that have no fallback, unless the cluster is on its own.
func withoutFallbackText(res *tkcoordv1.RegionsGetResponse) string {
	names := res.PoliciesWithoutFallback
	if isAlone := res.Parent == nil && len(res.Regions) == 0; isAlone || len(names) == 0 {
		return ""
	}
	text := "\nPOLICY WITHOUT A FALLBACK\n"
	for _, name := range names[:min(len(names), maxPolicyRows)] {
		text += shortName(oneLine(name)) + "\n"
	}
	if more := len(names) - maxPolicyRows; more > 0 {
		text += fmt.Sprintf("and %d more\n", more)
	}
	return text
}

// regionAccessText describes the access of those regions that have another one than the default.
func regionAccessText(regions []*tkcoordv1.RegionStatus) (text string) {
	for _, r := range regions {
		if len(r.Policies) > 0 || r.MayChangeKeys {
			granted := fsm.RegionAccess{Policies: r.Policies, MayChangeKeys: r.MayChangeKeys}
			text = cmp.Or(text, "\n") + wrapText("", oneLine("region "+r.Name+" "+granted.String()))
		}
	}
	return text
}

// localFractionText formats the fraction of the requests that a region has decided itself, rounded down, or returns "-" if there were none.
func localFractionText(r *tkcoordv1.RecentRequests) string {
	if r.GetTotal() <= 0 {
		return "-"
	}
	return fmt.Sprintf("%d%%", 100*r.Local/r.Total)
}

// localPoliciesText lists the local policies of a region and of the regions below a cluster.
func localPoliciesText(res *tkcoordv1.RegionsGetResponse) string {
	reports := res.Regions
	if res.Parent != nil { // a region's own report includes the regions below it
		reports = []*tkcoordv1.RegionStatus{{Name: res.Cluster, LocalPolicies: res.Parent.LocalPolicies}}
	}
	var t table
	t.row("REGION", "LOCAL POLICY")
	rows, more := 0, uint64(0)
	for _, r := range reports {
		local := newLocalPoliciesReport(r.Name, r.LocalPolicies)
		more += local.Omitted
		for _, p := range local.Policies {
			if rows == maxPolicyRows {
				more++
				continue
			}
			rows++
			t.row(p.Region, shortName(oneLine(p.Name)))
		}
	}
	if rows == 0 {
		return ""
	}
	var b strings.Builder
	b.WriteByte('\n')
	_ = t.write(&b) // a Builder does not fail
	if more > 0 {
		fmt.Fprintf(&b, "and %d more\n", more)
	}
	return b.String()
}

// nonmembersText describes the clusters that a parent refuses, and what its operator can do about each.
func nonmembersText(res *tkcoordv1.RegionsGetResponse) string {
	var b strings.Builder
	for _, r := range res.Applicants {
		text := fmt.Sprintf("cluster %s (%s) asks to be a region and has not been added", r.Name, oneLine(r.ClusterId))
		b.WriteString("\n" + wrapText("", text))
		fmt.Fprintf(&b, "  to accept it: tkcoord region add %s\n", r.Name)
	}
	for _, r := range res.Destroyed {
		if r.SilentMs < 0 {
			continue
		}
		b.WriteString("\n" + wrapText("", fmt.Sprintf("!!! ALARM: region %s (%s) was declared destroyed and has returned; "+
			"it last asked %s ago. It is refused. Limits with delegated keys may have been exceeded.",
			r.Name, oneLine(r.ClusterId), formatDuration(r.SilentMs))))
		if findRegion(res.Regions, r.Name).GetClusterId() == "" {
			fmt.Fprintf(&b, "  to take it back: tkcoord region add %s\n", r.Name)
		}
		fmt.Fprintf(&b, "  after you have stopped its nodes: tkcoord region clear-alarm %s\n", r.Name)
	}
	return b.String()
}

// findRegion returns the first region with this name, or nil.
func findRegion(all []*tkcoordv1.RegionStatus, name string) *tkcoordv1.RegionStatus {
	for _, r := range all {
		if r.Name == name {
			return r
		}
	}
	return nil
}

func parentText(cluster string, p *tkcoordv1.ParentStatus) string {
	state, sample := "is reachable", "no clock sample"
	switch {
	case p.ClusterId == "":
		state = "has not accepted it yet"
	case p.Destroyed:
		state = "has declared it destroyed"
	case p.Removed:
		state = "has removed it"
	case p.Unreachable:
		state = "is unreachable"
	case p.Draining:
		state = "is draining it"
	}
	if p.ClockSampleAgeMs >= 0 {
		sample = "clock sample " + formatDuration(p.ClockSampleAgeMs) + " old"
	}
	text := wrapText("", fmt.Sprintf("cluster %s is a region of %s",
		cluster, cmp.Or(strings.Join(p.Addresses, ", "), "cluster "+p.ClusterId))) +
		fmt.Sprintf("the parent %s; round trip %s, %s\n", state, formatDuration(p.RoundTripMs), sample)
	home := "this region is the home of " + pluralize(p.DelegatedKeys, "key")
	if r := p.RecentRequests; r.GetTotal() > 0 {
		home += fmt.Sprintf(", and has decided %s of %s itself in the last minute", localFractionText(r), pluralize(r.Total, "request"))
	}
	text += wrapText("", home)
	if p.Problem != "" {
		text += wrapText("", "problem: "+p.Problem)
	}
	if p.Destroyed {
		text += wrapText("", "!!! ALARM: limits with delegated keys may have been exceeded "+
			"while this region was cut off")
	}
	if p.ClusterId == "" {
		text += fmt.Sprintf("to let it join, run this at the parent: tkcoord region add %s\n", cluster) +
			"  with --ca FILE if this cluster has a certificate authority of its own\n"
	}
	return text
}

// regionSilentAfterMs is the time without a request after which a region is shown as silent. A
// healthy region sends a request every two seconds.
const regionSilentAfterMs = 5000

func regionState(r *tkcoordv1.RegionStatus) string {
	switch {
	case r.Removed:
		return "removed"
	case r.Draining && pendingDrain(r) == "":
		return "drained"
	case r.Draining:
		return "draining"
	case r.SilentMs < 0:
		return "not seen yet"
	case r.SilentMs > regionSilentAfterMs:
		return "silent for " + formatDuration(r.SilentMs/1000*1000)
	}
	return "ok"
}

// A regionsReport is the JSON output of tkcoord region status.
type regionsReport struct {
	Cluster    string            `json:"cluster"`
	Parent     *parentReport     `json:"parent"`
	Regions    []regionReport    `json:"regions"`
	Applicants []nonmemberReport `json:"applicants"`
	Destroyed  []nonmemberReport `json:"destroyed"`
	// WithoutFallback has the names of the root's policies that have no fallback.
	WithoutFallback []string `json:"policies_without_fallback"`
}

// A localPoliciesReport lists the local policies of a region and of the regions below it.
type localPoliciesReport struct {
	Policies []localPolicyReport `json:"policies"`
	Omitted  uint64              `json:"omitted"` // number of policies that are not listed
}

type localPolicyReport struct {
	Region string `json:"region"`
	Name   string `json:"name"`
}

func newLocalPoliciesReport(region string, w *tkcoordv1.LocalPolicies) localPoliciesReport {
	report := localPoliciesReport{Policies: []localPolicyReport{}, Omitted: w.GetOmitted()}
	for _, p := range w.GetPolicies() {
		report.Policies = append(report.Policies, localPolicyReport{cmp.Or(p.Region, region), p.Name})
	}
	return report
}

// A nonmemberReport describes a cluster that the parent refuses.
type nonmemberReport struct {
	Name      string `json:"name"`
	ClusterID string `json:"cluster_id"`
	// SilentMs is the time since the cluster's last request, or -1 for a destroyed region that has
	// not returned.
	SilentMs int64 `json:"silent_ms"`
}

func newNonmemberReports(all []*tkcoordv1.RegionStatus) []nonmemberReport {
	reports := []nonmemberReport{}
	for _, r := range all {
		reports = append(reports, nonmemberReport{r.Name, r.ClusterId, r.SilentMs})
	}
	return reports
}

type parentReport struct {
	Addresses        []string            `json:"addresses"`
	ClusterID        string              `json:"cluster_id"`
	RootID           string              `json:"root_id"`
	RoundTripMs      int64               `json:"round_trip_ms"`
	ClockSampleAgeMs int64               `json:"clock_sample_age_ms"`
	Unreachable      bool                `json:"unreachable"`
	Removed          bool                `json:"removed"`
	Destroyed        bool                `json:"destroyed"`
	Draining         bool                `json:"draining"`
	Problem          string              `json:"problem"`
	Escrows          []escrowReport      `json:"escrows"`
	Local            localPoliciesReport `json:"local_policies"`
	homeReport
}

// A homeReport says how much a region decides itself. The requests are those of about the last minute.
type homeReport struct {
	DelegatedKeys  int64 `json:"delegated_keys"`
	RecentRequests int64 `json:"recent_requests"`
	LocalRequests  int64 `json:"recent_local_requests"`
}

func newHomeReport(delegatedKeys int64, recent *tkcoordv1.RecentRequests) homeReport {
	return homeReport{delegatedKeys, recent.GetTotal(), recent.GetLocal()}
}

type escrowReport struct {
	Policy      string `json:"policy"`
	Forwarded   bool   `json:"forwarded"`
	Keys        int64  `json:"keys"`
	Held        int64  `json:"held"`
	Outstanding int64  `json:"outstanding"`
	Refused     int64  `json:"refused"`
}

type regionReport struct {
	Name         string              `json:"name"`
	ClusterID    string              `json:"cluster_id"`
	Removed      bool                `json:"removed"`
	OwnAuthority bool                `json:"own_authority"`
	SilentMs     int64               `json:"silent_ms"`
	RoundTripMs  int64               `json:"round_trip_ms"`
	Exchanges    uint64              `json:"exchanges"`
	Refused      uint64              `json:"refused"`
	Holdings     []holdingReport     `json:"holdings"`
	Local        localPoliciesReport `json:"local_policies"`
	Draining     bool                `json:"draining"`
	Drained      bool                `json:"drained"`
	Generation   uint64              `json:"generation"`
	Claims       []claimReport       `json:"claims"`
	homeReport
	MayHoldLostKeys bool     `json:"may_hold_lost_keys"`
	Policies        []string `json:"policies"` // empty if the region may use all
	MayChangeKeys   bool     `json:"may_change_keys"`
}

// A claimReport describes a refused copy of a region.
type claimReport struct {
	Generation uint64 `json:"generation"`
	SilentMs   int64  `json:"silent_ms"`
}

type holdingReport struct {
	Policy  string `json:"policy"`
	Keys    int64  `json:"keys"`
	Held    int64  `json:"held"`
	Used    int64  `json:"used"`
	Assumed int64  `json:"assumed,omitempty"`
}

func newRegionsReport(res *tkcoordv1.RegionsGetResponse) regionsReport {
	all := regionsReport{Cluster: res.Cluster, Regions: []regionReport{}}
	all.WithoutFallback = append([]string{}, res.PoliciesWithoutFallback...)
	all.Applicants, all.Destroyed = newNonmemberReports(res.Applicants), newNonmemberReports(res.Destroyed)
	if p := res.Parent; p != nil {
		all.Parent = &parentReport{
			Addresses: append([]string{}, p.Addresses...), ClusterID: p.ClusterId, RootID: p.RootId, RoundTripMs: p.RoundTripMs,
			ClockSampleAgeMs: p.ClockSampleAgeMs, Unreachable: p.Unreachable, Removed: p.Removed, Destroyed: p.Destroyed,
			Draining: p.Draining, Problem: p.Problem, homeReport: newHomeReport(p.DelegatedKeys, p.RecentRequests),
			Escrows: []escrowReport{}, Local: newLocalPoliciesReport(res.Cluster, p.LocalPolicies),
		}
		for _, e := range p.Escrows {
			all.Parent.Escrows = append(all.Parent.Escrows, escrowReport{
				e.Policy, e.Forwarded, e.Keys, e.Held, e.Outstanding, e.Refused,
			})
		}
	}
	for _, r := range res.Regions {
		x := regionReport{
			r.Name, r.ClusterId, r.Removed, r.OwnAuthority, r.SilentMs, r.RoundTripMs, r.Exchanges, r.Refused, []holdingReport{},
			newLocalPoliciesReport(r.Name, r.LocalPolicies), r.Draining, pendingDrain(r) == "", r.Generation, []claimReport{},
			newHomeReport(r.DelegatedKeys, r.RecentRequests), r.MayHoldLostKeys, append([]string{}, r.Policies...), r.MayChangeKeys,
		}
		for _, c := range r.Claims {
			x.Claims = append(x.Claims, claimReport{c.Generation, c.SilentMs})
		}
		for _, h := range r.Holdings {
			x.Holdings = append(x.Holdings, holdingReport{h.Policy, h.Keys, h.Held, h.Used, h.Assumed})
		}
		all.Regions = append(all.Regions, x)
	}
	return all
}
