package policy

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestFallbackPolicy(t *testing.T) {
	for _, c := range []struct{ policy, want string }{
		{
			"limit: 9, period: month, overdraft: true, shadow: true, maxKeys: 7, onMaxKeys: deny, blockFor: 1h, leasing: never, " +
				"windows: {s: {limit: 1, period: 1s}}, fallback: {strategy: gcra, limit: 3, period: 1m}",
			"strategy: gcra, limit: 3, period: 1m, overdraft: true, shadow: true, maxKeys: 7, onMaxKeys: deny",
		},
		{
			"limit: 9, period: 1h, fallback: {limit: 3, period: 1m, blockFor: 5m}, patterns: {bot*: {limit: 0}}, " +
				"plans: {pro: {limit: 90}, top: {limit: 900, fallback: {limit: 30}}, free: {unlimited: true}}",
			"limit: 3, period: 1m, blockFor: 5m, plans: {pro: {}, top: {limit: 30}, free: {unlimited: true}}, patterns: {bot*: {limit: 0}}",
		},
		{
			"limit: 5, period: month, then: credits, plans: {paid: {limit: 0}}, fallback: {limit: 3, period: 1m}",
			"limit: 3, period: 1m, plans: {paid: {}}",
		},
	} {
		got, _ := mustParse(t, nativeFile(c.policy))[0].FallbackPolicy()
		want := mustParse(t, nativeFile(c.want+", leasing: never"))[0]
		want.Name, want.FallbackOf = "p@fallback", "p"
		if !got.Equal(want) {
			t.Errorf("%s:\n got %+v\nwant %+v", c.policy, got, want)
		}
		checkRoundTrip(t, mustParse(t, nativeFile(c.policy)))
	}
	shares := mustParse(t, nativeFile("limit: 9, period: 1h, fairShare: true, plans: {a: {weight: 2}}, fallback: {limit: 3, period: 1m}"))
	if got, _ := shares[0].FallbackPolicy(); got.Kind != FairShare || got.Plans["a"].Weight != 2*fair.One {
		t.Errorf("the fallback of a fair share is %+v", got)
	}
}

func TestInvalidFallbacks(t *testing.T) {
	const limit, fallback = "limit: 9, period: 1h, ", "fallback: {limit: 3, period: 1m}"
	for spec, want := range map[string]string{
		limit + "fallback: 3":                                                        "such as {limit: 30, period: 1m}",
		limit + "fallback: {}":                                                       "fallback.limit: required",
		limit + "fallback: {limit: 3, period: never}":                                "cannot have `period: never`",
		limit + "fallback: {limit: 3, period: month, billingPeriods: true}":          "cannot have billingPeriods",
		limit + "fallback: {limit: 3, period: 1m, shadow: true}":                     "belongs to the policy",
		limit + "fallback: {limit: 3, period: 1m, blockfor: 1m}":                     "did you mean blockFor",
		limit + "fairShare: true, fallback: {strategy: gcra, limit: 3, period: 1m}":  "fairShare: needs the strategy fixedWindow",
		limit + "fairShare: true, plans: {a: {fallback: {limit: 5}}}, " + fallback:   "give a tenant a weight",
		limit + "counter: other, " + fallback:                                        "excludes counter",
		limit + "plans: {a: {fallback: {limit: 5}}}":                                 "the policy has no fallback",
		limit + "plans: {a: {unlimited: true, fallback: {limit: 5}}}, " + fallback:   "unlimited holds for the fallback too",
		limit + "windows: {fallback: {limit: 3, period: 1m}}":                        "reserved for the policy's fallback",
		"concurrency: {limit: 5}, " + fallback:                                       "does not apply to a concurrency limit",
		"limit: 9, period: day, timezone: +01:00, fallback: {limit: 3, period: day}": "fallback.timezone: required",
	} {
		checkRejected(t, nativeFile(spec), want)
	}
	checkRejected(t, "policies:\n  p@fallback: {limit: 9, period: 1h}", "reserved for the fallbacks")
}

func TestPreviewStatesCostOfFallback(t *testing.T) {
	const limit = "limit: 9, period: 1h"
	for options, want := range map[string]string{
		"fallback: {limit: 30, period: 1m}":                                           "may admit 1830 units beyond the limit for each key",
		"fallback: {limit: 30, period: day}, overdraft: true":                         "60 units beyond the limit for each key, plus over",
		"fallback: {strategy: gcra, limit: 30, period: 1m, burst: 5}":                 "may admit 1805 units",
		"fallback: {limit: 30, period: 1h}, fairShare: true":                          "60 units beyond the limit for all tenants",
		"fallback: {limit: 30, period: 1h}, plans: {a: {fallback: {limit: 50}}}":      "and 100 under the largest plan or pattern",
		"fallback: {limit: 3, period: 1h}, plans: {a: {fallback: {unlimited: true}}}": "and any number under a plan",
	} {
		without, with := mustParse(t, nativeFile(limit)), mustParse(t, nativeFile(limit+", "+options))
		for _, current := range [][]Policy{nil, without} {
			if got := Preview(current, with, false)[0].String(); !strings.Contains(got, want) {
				t.Errorf("the plan lacks %q:\n%s", want, got)
			}
		}
		if got := Preview(with, without, false)[0]; !slices.Contains(got.Notes, noteNoFallback) {
			t.Errorf("the plan does not explain the removal of the fallback:\n%s", got)
		}
	}
}

// A caller who takes every unit as soon as it is free gets no more in an hour than the plan has stated, and not much less.
func TestMostUnitsInAnHour(t *testing.T) {
	const hour, step = 3_600_000, 1000
	property.Check(t, func(t *rapid.T) {
		spec := rapid.SampledFrom([]string{
			"strategy: fixedWindow", "strategy: gcra, burst: 20", "strategy: tokenBucket", "strategy: slidingWindow, buckets: 2",
			"strategy: slidingWindowLog", "strategy: leakyBucket, maxDelay: 10m",
		}).Draw(t, "strategy")
		spec += ", limit: 7, period: " + rapid.SampledFrom([]string{"1m", "7m", "1h", "5h"}).Draw(t, "period")
		p, start := mustParse(t, nativeFile(spec))[0], rapid.Int64Range(0, 5*hour).Draw(t, "start")
		limit, err := strategy.New(p.Params())
		if err != nil {
			t.Fatal(err)
		}
		var state strategy.State
		admitted := 0.0
		for now := start; now <= start+hour; now += step {
			for limit.Check(&state, now, 1).Allowed {
				admitted++
			}
		}
		if stated := p.mostUnitsInAnHour(Size{}); admitted > stated || stated > 3*admitted {
			t.Fatalf("%s admits %v units, and the plan states %v", spec, admitted, stated)
		}
	})
}

func TestPreviewWarnsThatAFallbackIgnoresStoredPlans(t *testing.T) {
	const limit, fallback, plans = "limit: 9, period: 1h", ", fallback: {limit: 3, period: 1m}", ", plans: {pro: {limit: 50}}"
	for _, c := range []struct {
		before, after string
		warns         bool
	}{
		{"", limit + fallback + plans, true},
		{limit + plans, limit + fallback + plans, true},
		{limit + fallback, limit + fallback + plans, true},
		{limit + fallback + plans, limit + fallback + plans + ", plansFrom: other", true},
		{limit + fallback + plans, limit + fallback + plans + ", description: text", false},
		{"", limit + fallback, false},
		{"", limit + plans, false},
	} {
		var current []Policy
		if c.before != "" {
			current = mustParse(t, nativeFile(c.before))
		}
		got := Preview(current, mustParse(t, nativeFile(c.after)), false)[0]
		if slices.Contains(got.Notes, noteFallbackIgnoresPlans) != c.warns {
			t.Errorf("from {%s} to {%s}:\n%s", c.before, c.after, got)
		}
	}
}
