package policy

import (
	"fmt"
	"strconv"
	"strings"
)

// This file describes policies in a few words, for the command line and the console.

// DescribeLimit formats the amount that a policy admits, without the period; see DescribePeriod.
func DescribeLimit(p *Policy) string {
	r := p.Rate
	switch {
	case p.Kind == Domain:
		return formatCount(int64(len(p.Rules)), "rule")
	case p.HasFixedWindows():
		return strconv.FormatInt(int64(p.Limit), 10)
	case r.Name == LeakyBucket:
		return formatNumber(r.Limit) + ", delay " + FormatPeriod(r.MaxDelay)
	case r.HasBurst() && r.Burst != r.Limit:
		return formatNumber(r.Limit) + ", burst " + formatNumber(r.Burst)
	case r.Name != "":
		return formatNumber(r.Limit)
	}
	return slotsText(p)
}

// DescribePeriod formats the period of a policy's limit. It returns "" for a policy that limits only concurrency.
func DescribePeriod(p *Policy) string {
	r := p.Rate
	switch {
	case p.Cadence.Period > 0:
		return FormatPeriod(float64(p.Cadence.Period))
	case p.Cadence.Zone != "":
		return p.Cadence.Kind.String() + " (" + p.Cadence.Zone.Name() + ")"
	case p.HasFixedWindows():
		return p.Cadence.Kind.String()
	case r.Name != "":
		return FormatPeriod(r.Period)
	}
	return ""
}

// slotsText formats a policy's concurrency limit.
func slotsText(p *Policy) string {
	c := p.Concurrency
	if c.PerKey {
		return formatCount(int64(c.MaxLimit), "slot") + " per key"
	}
	if c.MinLimit == c.MaxLimit {
		return formatCount(int64(c.MaxLimit), "slot")
	}
	return fmt.Sprintf("%d-%d slots", c.MinLimit, c.MaxLimit)
}

// Describe summarizes a policy in a few words: "gcra 100 per 1m, burst 20".
func Describe(p *Policy) string {
	var b strings.Builder
	switch {
	case p.Kind == Domain:
		b.WriteString(DescribeLimit(p) + " for descriptors of Envoy")
	case p.IsOverride():
		b.WriteString("the limit per " + DescribePeriod(p) + " that its request brings")
	case p.IsBalance():
		b.WriteString("prepaid balance")
	case p.NeverResets():
		b.WriteString("lifetime allowance of " + DescribeLimit(p))
	case p.Rate.Name == LeakyBucket:
		fmt.Fprintf(&b, "leakyBucket %s per %s, with a wait of up to %s",
			formatNumber(p.Rate.Limit), DescribePeriod(p), FormatPeriod(p.Rate.MaxDelay))
	case p.Rate.HasBurst():
		fmt.Fprintf(&b, "%s %s per %s, burst %s", p.Strategy, formatNumber(p.Rate.Limit), DescribePeriod(p), formatNumber(p.Rate.Burst))
	case p.Strategy != "":
		fmt.Fprintf(&b, "%s %s per %s", p.Strategy, DescribeLimit(p), DescribePeriod(p))
	}
	if p.Then != "" {
		b.WriteString(", then " + p.Then)
	}
	if p.Overdraft {
		b.WriteString(", with overdraft")
	}
	if p.Leasing.ByNodes {
		b.WriteString(", leased by nodes")
	}
	if p.Leasing.Sizing != FixedSizes {
		fmt.Fprintf(&b, ", sized by %s", p.Leasing.Sizing)
	}
	switch p.Kind {
	case FairShare:
		b.WriteString(", shared by tenants")
	case Concurrency:
		if p.Strategy != "" {
			b.WriteString(", ")
		}
		b.WriteString(slotsText(p))
		if !p.Concurrency.PerKey {
			b.WriteString(", shared by all keys")
		}
	}
	for _, w := range p.Windows {
		b.WriteString(", and " + Describe(&w))
	}
	if p.BlockFor > 0 {
		b.WriteString(", then blocked for " + FormatPeriod(float64(p.BlockFor)))
	}
	if p.IsDependent() {
		b.WriteString("; plans from " + p.PlansFrom)
	}
	if p.Fallback != nil {
		b.WriteString("; fallback " + Describe(p.Fallback))
	}
	return b.String()
}

// formatCount returns n with a noun, which gets its plural unless n is 1.
func formatCount(n int64, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
