package cli

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// explainMinimums adds the costs of its regionMinimum to each policy that a root's plan adds or updates.
func (p *plan) explainMinimums(regions []*tkcoordv1.RegionStatus) {
	withMinimum := 0
	for _, r := range regions {
		if !r.Removed && !r.Draining {
			withMinimum++
		}
	}
	for i := range p.Changes {
		if c := &p.Changes[i]; putsPolicy(*c) {
			c.Notes = append(c.Notes, c.New.DescribeMinimumCosts(withMinimum)...)
		}
	}
}

// warnOfDelays adds a warning to each change in a root's plan that does not reach a region at once.
func (p *plan) warnOfDelays(regions []*tkcoordv1.RegionStatus) {
	for _, r := range regions {
		minimums := make(map[string]int64, len(r.Holdings))
		for _, h := range r.Holdings {
			minimums[h.Policy] = h.Minimum
		}
		for i := range p.Changes {
			c := &p.Changes[i]
			if note := delayNote(c, r, minimums[c.Name]); note != "" {
				c.Notes = append(c.Notes, note)
			}
		}
	}
}

// delayNote says for how long the region r, whose guaranteed minimum under the changed policy is the given
// number of credits, goes on admitting requests as before the change. It returns "" if r does not.
func delayNote(c *policy.Change, r *tkcoordv1.RegionStatus, minimum int64) string {
	if !changesPolicy(*c) || r.Removed && minimum == 0 {
		return ""
	}
	if r.SilentMs <= regionSilentAfterMs {
		if c.Kind == policy.Update && c.New.SmallestLimit() < c.Old.SmallestLimit() && minimum > 0 {
			return fmt.Sprintf("region %s may spend its old guaranteed minimum of %d for each key until the current window ends, "+
				"and for as long as it is cut off before it receives this change", r.Name, minimum)
		}
		return ""
	}
	silent := fmt.Sprintf("warning: region %s has been silent for %s, and gets this change only when it reaches the root again",
		r.Name, formatDuration(r.SilentMs/1000*1000))
	ttl := int64(escrow.MaxPendingLease)
	if c.Old.CountsInWindows() {
		ttl = int64(c.Old.Cadence.MaxLeaseTTL(escrow.MaxLease))
	}
	switch {
	case minimum > 0:
		return fmt.Sprintf("%s. Until then, however long that takes, it goes on admitting its guaranteed minimum of %d "+
			"for each key in every window", silent, minimum)
	case c.Kind != policy.Add && c.Old.Delegates() && r.DelegatedKeys > 0:
		return silent + ". Until then, it spends its credits, and admits half of the old limit for each key of which it is the home"
	case c.Kind != policy.Add && c.Old.GrantsLeases() && r.SilentMs < ttl:
		return fmt.Sprintf("%s. It may spend the credits that it holds for up to %s more", silent,
			formatDuration((ttl-r.SilentMs+999)/1000*1000))
	case c.New.RegionMinimum > 0:
		return silent + ". It has no guaranteed minimum until then"
	}
	return silent
}

// pendingMinimumsText describes the guaranteed minimums of a region that are not in force for all keys yet.
func pendingMinimumsText(escrows []*tkcoordv1.EscrowStatus) string {
	var b strings.Builder
	for _, e := range escrows {
		switch {
		case e.MinimumStartsInMs > 0:
			b.WriteString(wrapText("", fmt.Sprintf("The guaranteed minimum of %q comes into force in %s.",
				e.Policy, formatDuration((e.MinimumStartsInMs+999)/1000*1000))))
		case e.Minimum > 0 && e.MinimumExceptions > 0:
			b.WriteString(wrapText("", fmt.Sprintf("Keys of %q that had too little left for the new minimum, and get it "+
				"with their next window: %d.", e.Policy, e.MinimumExceptions)))
		}
	}
	return b.String()
}
