package policy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Fraction is a part of a limit, in millionths, from 0 to Whole.
type Fraction uint32

// Whole is the Fraction that stands for the entire limit.
const Whole Fraction = 1_000_000

// Of returns the fraction f of limit, rounded down.
func (f Fraction) Of(limit escrow.Credits) escrow.Credits {
	const whole = escrow.Credits(Whole)
	return limit/whole*escrow.Credits(f) + limit%whole*escrow.Credits(f)/whole
}

// String formats f as in a policy file, such as 0.1.
func (f Fraction) String() string { return formatNumber(float64(f) / float64(Whole)) }

// MinimumCredits returns the credits of each key and window that are guaranteed to each region. A region
// does not know the limit of a key, so RegionMinimum is a fraction of the smallest limit.
func (p *Policy) MinimumCredits() escrow.Credits { return p.RegionMinimum.Of(p.SmallestLimit()) }

// CountsInWindows reports whether the policy serves charges, and its own limit holds for fixed or calendar
// windows. Only such a limit can have a guaranteed minimum.
func (p *Policy) CountsInWindows() bool { return p.HasFixedWindows() && p.Serves(Charge) }

// SpendsMinimumFirst reports whether a region spends and leases its guaranteed minimum before it asks
// the root, which saves round trips. Under all other policies, a region keeps its minimum for the
// requests that the root cannot admit.
func (p *Policy) SpendsMinimumFirst() bool {
	return p.Leasing.ByNodes && p.Cadence.Kind == escrow.Fixed && !p.Overdraft
}

// readRegionMinimum reads the key regionMinimum.
func (m section) readRegionMinimum() Fraction {
	share := numberRule{"a fraction of the limit, from 0 to 1", func(x float64) bool { return x >= 0 && x <= 1 }}
	return Fraction(math.Round(m.number("regionMinimum", share, 0) * float64(Whole)))
}

// checkRegionMinimum reports a RegionMinimum that is out of range, or does not apply to p.
func (p *Policy) checkRegionMinimum(c *checker) {
	const key = "regionMinimum"
	switch {
	case p.RegionMinimum == 0:
		return
	case p.RegionMinimum > Whole:
		c.refuse(key, "%d millionths exceed the limit", p.RegionMinimum)
	case !p.CountsInWindows():
		c.refuse(key, "needs a limit with fixed or calendar windows, and no concurrency: remove it")
	case p.BlockFor > 0:
		c.refuse(key, "excludes blockFor, because no cluster knows when a key has used up all minimums: remove one of the two")
	case p.Cadence.BillingDays:
		c.refuse(key, "excludes billingDays, because a region does not know when the month of a key begins: remove one of the two")
	case p.HasWindows():
		c.refuse(key, "excludes windows, because a minimum is a part of a single limit: remove one of the two")
	case p.Counter != "":
		c.refuse(key, "excludes counter, because a minimum cannot be a part of a shared count: remove one of the two")
	}
}

// minimumWarnings returns a warning if RegionMinimum is set but guarantees nothing.
func minimumWarnings(p *Policy) []string {
	if p.RegionMinimum == 0 || p.MinimumCredits() > 0 {
		return nil
	}
	smallest := p.SmallestLimit()
	what := fmt.Sprintf("the limit %d", smallest) + p.ownerOfLimit(smallest)
	if smallest == 0 {
		return []string{fmt.Sprintf("warning: regionMinimum is a fraction of the smallest limit, which is %s, "+
			"so a region that is cut off admits nothing for any key: raise that limit, or remove regionMinimum", what)}
	}
	least := Fraction((escrow.Credits(Whole) + smallest - 1) / smallest)
	return []string{fmt.Sprintf("warning: regionMinimum %v of %s rounds to zero, so a region that is cut off admits "+
		"nothing for any key: raise that limit, or set regionMinimum to at least %v", p.RegionMinimum, what, least)}
}

// ownerOfLimit returns a phrase that names a plan or a pattern with the given limit, or "" if that is the
// policy's own limit.
func (p *Policy) ownerOfLimit(limit escrow.Credits) string {
	if limit == p.Limit {
		return ""
	}
	for name, s := range p.Plans.All() {
		if s.CreditsOr(p.Limit) == limit {
			return fmt.Sprintf(" of the plan %q", name)
		}
	}
	for name, s := range p.Patterns.All() {
		if s.CreditsOr(p.Limit) == limit {
			return fmt.Sprintf(" of the pattern %q", name)
		}
	}
	return ""
}
