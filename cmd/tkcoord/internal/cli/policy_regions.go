package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/policy"
)

// localHelp is the part of the help of policy preview and policy apply that is about regions.
const localHelp = `Policies for a tree of regions are applied at the root. A policy that is applied
in a region counts only the requests of that region, so it is rejected unless
you confirm that with --local.`

// checkRegions adapts a preview to its cluster's position in a tree of regions. It adds warnings, and
// fails if the cluster would reject the preview. wanted are the policies in the files.
func (p *preview) checkRegions(ctx context.Context, c *client, wanted []policy.Policy) error {
	if err := p.excludeInherited(); err != nil {
		return err
	}
	if p.Local {
		p.declareLocal(wanted)
	}
	first := slices.IndexFunc(p.Changes, putsPolicy)
	switch {
	case p.inRegion && (first < 0 || p.Local), !slices.ContainsFunc(p.Changes, changesPolicy):
		return nil
	case p.inRegion:
		return hint(fmt.Errorf("this cluster is a region, so policy %q would count only the requests of this region, "+
			"and each region would admit its whole limit", p.Changes[first].Name),
			"apply it at the root for one limit over all regions, "+
				"or add --local if a limit for this region is meant")
	}
	res, err := getRegions(ctx, c, &tkcoordv1.RegionsGetRequest{})
	if err != nil {
		return nil // The remaining checks are advisory: the cluster makes its own, and raises its own alarms.
	}
	if p.Local && first >= 0 && len(res.Regions) > 0 {
		return hint(fmt.Errorf("cluster %s is a root, so its policies hold in all of its regions and cannot be local", res.Cluster),
			"leave --local out, or give the --addr of a region")
	}
	p.warnOfReplaced(res.Regions)
	p.warnOfDelays(res.Regions)
	p.warnOfLostHomes(res.Regions)
	p.warnOfUnsuitable(slices.DeleteFunc(res.Regions, (*tkcoordv1.RegionStatus).GetRemoved))
	return nil
}

// putsPolicy reports whether a change adds or updates a policy.
func putsPolicy(c policy.Change) bool { return c.Kind == policy.Add || c.Kind == policy.Update }

// changesPolicy reports whether a change adds, updates or deletes a policy.
func changesPolicy(c policy.Change) bool { return c.Kind != policy.Unchanged }

// excludeInherited removes the root's policies from a preview for a region. It fails if the files
// would change one of those policies.
func (p *preview) excludeInherited() error {
	for _, c := range p.Changes {
		if p.current[c.Name].GetInherited() && c.Kind == policy.Update {
			return hint(fmt.Errorf("policy %q belongs to the root, and this cluster is a region", c.Name),
				"apply the file at the root; tkcoord region status shows the parent")
		}
	}
	p.Changes = slices.DeleteFunc(p.Changes, func(c policy.Change) bool { return p.current[c.Name].GetInherited() })
	return nil
}

// declareLocal turns each unchanged policy of the files that is not declared local yet into an update.
func (p *preview) declareLocal(wanted []policy.Policy) {
	inFiles := make(map[string]bool, len(wanted))
	for i := range wanted {
		inFiles[wanted[i].Name] = true
	}
	for i := range p.Changes {
		if c := &p.Changes[i]; c.Kind == policy.Unchanged && inFiles[c.Name] && !p.current[c.Name].GetLocal() {
			c.Kind, c.Fields = policy.Update, []policy.FieldChange{{Key: "local", Old: "false", New: "true"}}
		}
	}
}

// warnOfReplaced adds a warning to each change in a root's preview that replaces a local policy of a
// region.
func (p *preview) warnOfReplaced(regions []*tkcoordv1.RegionStatus) {
	owners := make(map[string][]string) // policy name to the regions that have it
	var incomplete []string             // regions that have more local policies than they can report
	for _, r := range regions {
		for _, l := range r.LocalPolicies.GetPolicies() {
			if policyset.Set(r.Policies).Contains(l.Name) {
				owners[l.Name] = append(owners[l.Name], cmp.Or(l.Region, r.Name))
			}
		}
		if r.LocalPolicies.GetOmitted() > 0 {
			incomplete = append(incomplete, r.Name)
		}
	}
	for i := range p.Changes {
		c := &p.Changes[i]
		switch {
		case putsPolicy(*c) && len(owners[c.Name]) > 0:
			c.Notes = append(c.Notes, fmt.Sprintf("warning: this replaces the local policy of the same name in region %s. "+
				"What was admitted there is not counted at the root, so the limit may be exceeded in the current window",
				strings.Join(owners[c.Name], ", ")))
		case c.Kind == policy.Add && len(incomplete) > 0:
			c.Notes = append(c.Notes, fmt.Sprintf("warning: this may replace a local policy in region %s, "+
				"which has too many to report them all", strings.Join(incomplete, ", ")))
		}
	}
}

// warnOfDelays adds a warning to each change in a root's preview that does not reach a region at once.
func (p *preview) warnOfDelays(regions []*tkcoordv1.RegionStatus) {
	for _, r := range regions {
		for i := range p.Changes {
			if c := &p.Changes[i]; changesPolicy(*c) && !r.Removed && r.SilentMs > regionSilentAfterMs {
				c.Notes = append(c.Notes, delayNote(c, r))
			}
		}
	}
}

// delayNote says for how long the silent region r goes on admitting requests as before the change.
func delayNote(c *policy.Change, r *tkcoordv1.RegionStatus) string {
	silent := fmt.Sprintf("warning: region %s has been silent for %s, and gets this change only when it reaches the root again",
		r.Name, formatDuration(r.SilentMs/1000*1000))
	ttl := int64(escrow.MaxPendingLease)
	if c.Old.CountsInWindows() {
		ttl = int64(c.Old.Cadence.MaxLeaseTTL(escrow.MaxLease))
	}
	switch {
	case c.Kind != policy.Add && c.Old.Delegates() && r.DelegatedKeys > 0:
		return silent + ". Until then, it spends its credits, and admits half of the old limit for each key of which it is the home"
	case c.Kind != policy.Add && c.Old.GrantsLeases() && r.SilentMs < ttl:
		return fmt.Sprintf("%s. It may spend the credits that it holds for up to %s more", silent,
			formatDuration((ttl-r.SilentMs+999)/1000*1000))
	}
	return silent
}

// minWindowRoundTrips is the shortest window that causes no warning, measured in round trips to the
// farthest region. A region has no credits during the first round trip of each window.
const minWindowRoundTrips = 20

// warnOfUnsuitable adds a warning to each change in a root's preview whose window is too short for the
// regions.
func (p *preview) warnOfUnsuitable(regions []*tkcoordv1.RegionStatus) {
	if len(regions) == 0 {
		return
	}
	far := slices.MaxFunc(regions, func(a, b *tkcoordv1.RegionStatus) int { return cmp.Compare(a.RoundTripMs, b.RoundTripMs) })
	for i := range p.Changes {
		c := &p.Changes[i]
		q := &c.New
		if !putsPolicy(*c) || !q.ServedFromEscrow(policy.Charge) {
			continue
		}
		if length := int64(q.Cadence.Period); length > 0 && length < minWindowRoundTrips*far.RoundTripMs {
			c.Notes = append(c.Notes, fmt.Sprintf("warning: region %s has no credits for %s of each window of %s: "+
				"use windows of %s or more", far.Name, formatDuration(far.RoundTripMs), formatDuration(length),
				formatDuration(minWindowRoundTrips*far.RoundTripMs)))
		}
	}
}

// warnOfLostHomes adds a warning to each change in a root's preview after which the keys of a policy no longer get homes.
func (p *preview) warnOfLostHomes(regions []*tkcoordv1.RegionStatus) {
	if !slices.ContainsFunc(regions, func(r *tkcoordv1.RegionStatus) bool { return !r.Removed }) {
		return
	}
	for i := range p.Changes {
		if c := &p.Changes[i]; c.Kind == policy.Update && fsm.SuitsHomes(&c.Old) && !fsm.SuitsHomes(&c.New) {
			c.Notes = append(c.Notes, "warning: the keys of this policy no longer get home regions, "+
				"so the requests of ordinary users wait for the root, and are not decided in a region that is cut off")
		}
	}
}
