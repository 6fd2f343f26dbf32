// Package policytext describes policies in a few words, for the command line and the console.
package policytext

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/policy"
)

// Limit formats the amount that a policy admits, without the period; see Window.
func Limit(p *policy.Policy) string {
	r := p.Rate
	switch {
	case p.Kind == policy.Domain:
		return formatCount(int64(len(p.Rules)), "rule")
	case p.HasFixedWindows():
		return strconv.FormatInt(int64(p.Limit), 10)
	case r.Name == policy.LeakyBucket:
		return formatNumber(r.Limit) + ", delay " + policy.FormatPeriod(r.MaxDelay)
	case r.HasBurst() && r.Burst != r.Limit:
		return formatNumber(r.Limit) + ", burst " + formatNumber(r.Burst)
	case r.Name != "":
		return formatNumber(r.Limit)
	}
	return slotsText(p)
}

// Window formats the period of a policy's limit. It returns "" for a policy that limits only concurrency.
func Window(p *policy.Policy) string {
	r := p.Rate
	switch {
	case p.Cadence.Period > 0:
		return policy.FormatPeriod(float64(p.Cadence.Period))
	case p.Cadence.Zone != "":
		return p.Cadence.Kind.String() + " (" + p.Cadence.Zone.Name() + ")"
	case p.HasFixedWindows():
		return p.Cadence.Kind.String()
	case r.Name != "":
		return policy.FormatPeriod(r.Period)
	}
	return ""
}

// slotsText formats a policy's concurrency limit.
func slotsText(p *policy.Policy) string {
	g := p.Guard
	if g.PerKey {
		return formatCount(int64(g.MaxLimit), "slot") + " per key"
	}
	if g.MinLimit == g.MaxLimit {
		return formatCount(int64(g.MaxLimit), "slot")
	}
	return fmt.Sprintf("%d-%d slots", g.MinLimit, g.MaxLimit)
}

// Describe summarizes a policy in a few words: "gcra 100 per 1m, burst 20".
func Describe(p *policy.Policy) string {
	var b strings.Builder
	switch {
	case p.Kind == policy.Domain:
		b.WriteString(Limit(p) + " for descriptors of Envoy")
	case p.IsOverride():
		b.WriteString("the limit per " + Window(p) + " that its request brings")
	case p.IsBalance():
		b.WriteString("prepaid balance")
	case p.NeverResets():
		b.WriteString("lifetime allowance of " + Limit(p))
	case p.Rate.Name == policy.LeakyBucket:
		fmt.Fprintf(&b, "leakyBucket %s per %s, with a wait of up to %s",
			formatNumber(p.Rate.Limit), Window(p), policy.FormatPeriod(p.Rate.MaxDelay))
	case p.Rate.HasBurst():
		fmt.Fprintf(&b, "%s %s per %s, burst %s", p.Strategy, formatNumber(p.Rate.Limit), Window(p), formatNumber(p.Rate.Burst))
	case p.Strategy != "":
		fmt.Fprintf(&b, "%s %s per %s", p.Strategy, Limit(p), Window(p))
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
	if p.Leasing.Sizing != policy.FixedSizes {
		fmt.Fprintf(&b, ", sized by %s", p.Leasing.Sizing)
	}
	switch p.Kind {
	case policy.FairShare:
		b.WriteString(", shared by tenants")
	case policy.Concurrency:
		if p.Strategy != "" {
			b.WriteString(", ")
		}
		b.WriteString(slotsText(p))
		if !p.Guard.PerKey {
			b.WriteString(", shared by all keys")
		}
	}
	for _, w := range p.Windows {
		b.WriteString(", and " + Describe(&w))
	}
	if p.BlockFor > 0 {
		b.WriteString(", then blocked for " + policy.FormatPeriod(float64(p.BlockFor)))
	}
	if p.Fallback != nil {
		b.WriteString("; fallback " + Describe(p.Fallback))
	}
	return b.String()
}

func formatNumber(x float64) string { return strconv.FormatFloat(x, 'g', -1, 64) }

// formatCount returns n with a noun, which gets its plural unless n is 1.
func formatCount(n int64, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
