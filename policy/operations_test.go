package policy

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/concurrency"
)

// TestServes lists every combination, so that a new kind or operation must be added here.
func TestServes(t *testing.T) {
	window, rate := Policy{Strategy: FixedWindow}, Policy{Strategy: GCRA}
	rate.Rate.Name = GCRA
	with := func(p Policy, k Kind, m Mode) Policy {
		p.Kind, p.Tier.Mode = k, m
		return p
	}
	for _, c := range []struct {
		name string
		p    Policy
		want string
	}{
		{"plain, in windows", with(window, Plain, ""), "charge check peek forecast lease"},
		{"plain, a rate", with(rate, Plain, ""), "charge check peek forecast lease"},
		{"two tiers, strict", with(window, TwoTier, Strict), "charge check peek forecast lease"},
		{"two tiers, cached-deny", with(rate, TwoTier, CachedDeny), "charge check lease"},
		{"two tiers, leased", with(window, TwoTier, Leased), "charge check lease"},
		{"federated", with(window, Federated, ""), "charge check lease reserve"},
		{"meter", Policy{Kind: Meter}, "charge peek forecast lease debit"},
		{"guarded, in windows", with(window, Guarded, ""), "admit"},
		{"guarded", Policy{Kind: Guarded}, "admit acquire"},
		{"guarded, per key", Policy{Kind: Guarded, Guard: concurrency.Config{PerKey: true}}, "admit acquire"},
		{"fair", with(window, Fair, ""), "charge check lease"},
	} {
		var got []string
		for op := range Operation(len(operationNames)) {
			if c.p.Serves(op) {
				got = append(got, op.String())
			}
		}
		if s := strings.Join(got, " "); s != c.want {
			t.Errorf("%s serves %q, want %q", c.name, s, c.want)
		}
	}
}
