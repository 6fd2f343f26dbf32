package policy

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// maxDescribedLimits is the number of different limits for which DescribeMinimumCosts has a note.
const maxDescribedLimits = 8

// DescribeMinimumCosts returns the notes of a plan that say what RegionMinimum costs while all links are up, if
// the given number of regions has a minimum. It returns nil if the policy has no RegionMinimum.
func (p *Policy) DescribeMinimumCosts(regions int) (notes []string) {
	if p.RegionMinimum == 0 {
		return nil
	}
	whole, user := "each key's limit", "a key gets"
	if p.Kind == FairShare {
		whole, user = "the common budget", "all tenants together get"
	} else {
		notes = append(notes, "the keys of a policy with regionMinimum get no home region")
	}
	minimum := p.MinimumCredits()
	if minimum == 0 {
		return notes // minimumWarnings reports this case.
	}
	rule := fmt.Sprintf("regionMinimum withholds %d of %s for each region, even while all links are up", minimum, whole)
	if regions == 0 {
		return append(notes, rule+"; there is no region yet")
	}
	withheld := p.SmallestLimit() // The minimums of all regions together never exceed this limit.
	if escrow.Credits(regions) <= withheld/minimum {
		withheld = escrow.Credits(regions) * minimum
	}
	notes = append(notes, fmt.Sprintf("%s; that is %d in all (regions: %d)", rule, withheld, regions))
	for i, limit := range p.finiteLimits() {
		if i == maxDescribedLimits {
			return append(notes, "the higher limits of other plans and patterns lose the same amounts")
		}
		notes = append(notes, fmt.Sprintf("under the limit %d%s, %s at most %d in a single region, or %d at the root",
			limit, p.ownerOfLimit(limit), user, limit-withheld+minimum, limit-withheld))
	}
	return notes
}

// finiteLimits returns the different limits of the policy, its plans and its patterns, in ascending order.
func (p *Policy) finiteLimits() []escrow.Credits {
	limits := []escrow.Credits{p.Limit}
	for _, sizes := range [...]Sizes{p.Plans, p.Patterns} {
		for _, s := range sizes.All() {
			if !s.Unlimited {
				limits = append(limits, s.CreditsOr(p.Limit))
			}
		}
	}
	slices.Sort(limits)
	return slices.Compact(limits)
}
