package workload

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
)

// unitsIn returns the units that a stream offers in a span.
func unitsIn(s check.Stream, span time.Duration) float64 {
	return float64(s.Cost) * float64(span) / float64(s.Gap)
}

// Each limit gets clearly more than it admits on one key, and no key of the other stream gets near it.
func TestPlanIsAboveAndBelowEachLimit(t *testing.T) {
	const traffic = 30 * time.Second
	for _, limit := range []string{
		"limit: 3, period: month", "limit: 1000000000, period: day", "limit: 100, period: 1s", "limit: 50000, period: 1m",
		"limit: 20, period: never", "strategy: gcra, limit: 100, period: 1m, burst: 20", "strategy: tokenBucket, limit: 5000, period: 1s",
		"strategy: slidingWindowLog, limit: 3, period: 15m", "strategy: slidingWindow, limit: 400, period: 10s",
		"strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 2s", `limit: 10, period: 1s, patterns: {"*": {limit: 900}}`,
	} {
		policies := parsed("policies: {p: {" + limit + "}}")
		streams := newPlan(policies, traffic, false).Streams
		if len(streams) != 2 || !streams[0].IsAbove || streams[1].IsAbove {
			t.Fatalf("%s: got the streams %+v, want one above and one below", limit, streams)
		}
		above, below, bound := streams[0], streams[1], check.Bounds(&policies[0], streams[0].Key)[0]
		if got, allowed := unitsIn(above, traffic), bound.UnitsIn(traffic); got < 1.5*allowed || above.Gap < gapFor(maxRateAbove) {
			t.Errorf("%s: %+v offers %.0f units, and the limit admits %.0f", limit, above, got, allowed)
		}
		if got := below.Cost * below.RequestsPerKey; got < 1 || float64(got) > bound.AtOnce()/2 {
			t.Errorf("%s: %+v offers each key %d units", limit, below, got)
		}
	}
}

// If the tenants asked in proportion to their weights, a cluster that ignores weights would give them the right shares.
func TestPlanLetsAllTenantsAskForTheSame(t *testing.T) {
	streams := newPlan(parsed(`policies:
  p: {limit: 900, period: 1s, fairShare: true, plans: {gold: {weight: 3}}, patterns: {acme: {weight: 5}, "trial-*": {weight: 0.5}}}`),
		time.Minute, false).Streams
	var got []string
	for _, s := range streams {
		got = append(got, fmt.Sprint(s.Key, " ", s.Plan, " ", s.Weight))
		if share := 900 * s.Weight / 9.5; s.IsAbove != (unitsIn(s, time.Second) > share) || s.IsAbove && s.Gap != streams[0].Gap {
			t.Errorf("%+v offers %.0f units, and its share is %.0f", s, unitsIn(s, time.Second), share)
		}
	}
	if want := []string{"acme  5", "trial-tkjepsen-1  0.5", "tkjepsen-1-gold gold 3", "tkjepsen-1-below  1"}; !slices.Equal(got, want) {
		t.Errorf("got the tenants %q, want %q", got, want)
	}
}

func TestPlanListsWhatItLeavesOut(t *testing.T) {
	plan := newPlan(parsed(`
policies:
  plain: {description: "A limit.", strategy: gcra, limit: 5, period: 1s, burst: 2}
  rich:
    limit: 100
    period: day
    blockFor: 1m
    fallback: {limit: 5, period: 1h}
    plans: {pro: {limit: 1000}}
    windows: {second: {limit: 10, period: 1s, shadow: true}}
  trial: {limit: 5, period: 1s, shadow: true}
  both: {limit: 5, period: 1s, concurrency: {limit: 2}}
  free: {limit: 5, period: 1s, patterns: {"*": {unlimited: true}}}
  pool: {concurrency: {limit: 64, adaptive: {min: 4}, onOutage: local}}
  tenants: {limit: 100, period: 1h, fairShare: true, patterns: {acme: {weight: 2}}}
domains:
  shop: {user: {policy: plain}}
`), time.Minute, false)
	var got []string
	for _, o := range slices.Concat(plan.NotJudged, plan.WithoutTraffic) {
		got = append(got, o.Policy+": "+o.Text)
	}
	want := []string{
		"both: the whole policy, because only the gRPC method Admit serves a concurrency limit with a rate",
		"shop/: the whole policy, because the run sends no Envoy requests",
		"trial: the whole policy, because shadow mode denies nothing",
		"free: patterns",
		"pool: concurrency.adaptive, concurrency.onOutage",
		"rich: blockFor, fallback, plans, windows.second",
		"tenants: the weights, because the period is longer than a minute",
		"free: a pattern makes all keys unlimited",
	}
	if !slices.Equal(got, want) {
		t.Errorf("the plan leaves out\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

func TestPlanOfManyPoliciesIsBounded(t *testing.T) {
	text := "policies:\n"
	for i := range maxTestedPolicies + 5 {
		text += fmt.Sprintf("  p%d: {limit: 100000, period: 1s}\n", i)
	}
	plan, rate := newPlan(parsed(text), time.Minute, true), 0.0
	for _, s := range plan.Streams {
		rate += float64(time.Second) / float64(s.Gap)
	}
	if len(plan.WithoutTraffic) != 5 || rate > totalRateWithRegions+1 {
		t.Errorf("the plan has %.0f requests a second, and %d policies without traffic", rate, len(plan.WithoutTraffic))
	}
}
