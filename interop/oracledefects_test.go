package main

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// defects are where we decide differently from the scripts on purpose.
var defects = []struct {
	name string
	page string // what docs/reference/throttlekit.md calls it
	params
	asks         []ask // After may be negative: then the clock runs back
	theirs, ours int64 // units admitted in all
}{
	{
		name: "units due less than half a step of the clock apart are free", page: "gcra above 4,096 units per ms",
		params: params{
			strategy.Params{Name: strategy.GCRA, Limit: 10_000, Period: 1, Burst: 5},
			map[string]float64{"limit": 10_000, "periodMs": 1, "burst": 5},
		},
		asks: slices.Repeat([]ask{{Cost: 1}}, 8), theirs: 8, ours: 5,
	},
	{
		name: "a full bucket lacks a part of a token", page: "a token bucket in the ms in which it is full again",
		params: params{
			strategy.Params{Name: strategy.TokenBucket, Burst: 29, Limit: 1160, Period: 1000},
			map[string]float64{"capacity": 29, "refillPerSec": 1160},
		},
		asks: []ask{{Cost: 29}, {After: 25, Cost: 29}}, theirs: 29, ours: 58,
	},
	{
		name: "an earlier window opens again", page: "It never runs back",
		params: params{
			strategy.Params{Name: strategy.FixedWindow, Limit: 1, Period: 1000}, map[string]float64{"limit": 1, "windowMs": 1000},
		},
		asks: []ask{{Cost: 1}, {After: -1, Cost: 1}, {After: 1, Cost: 1}}, theirs: 3, ours: 1,
	},
	{
		name: "an earlier window misses what came after", page: "It never runs back",
		params: params{
			strategy.Params{Name: strategy.SlidingWindow, Limit: 1, Period: 1000, Buckets: 10},
			map[string]float64{"limit": 1, "windowMs": 1000, "buckets": 10},
		},
		asks: []ask{{Cost: 1}, {After: -100, Cost: 1}}, theirs: 2, ours: 1,
	},
	{
		name: "an admission counts from an earlier instant", page: "It never runs back",
		params: params{
			strategy.Params{Name: strategy.SlidingWindowLog, Limit: 2, Period: 1000}, map[string]float64{"limit": 2, "windowMs": 1000},
		},
		asks: []ask{{Cost: 1}, {After: -500, Cost: 1}, {After: 1000, Cost: 1}}, theirs: 3, ours: 2,
	},
	{
		name: "the same time refills a bucket twice", page: "It never runs back",
		params: params{
			strategy.Params{Name: strategy.TokenBucket, Burst: 2, Limit: 1, Period: 1000},
			map[string]float64{"capacity": 2, "refillPerSec": 1},
		},
		asks: []ask{{Cost: 1}, {After: -1000, Cost: 1}, {After: 1000, Cost: 1}}, theirs: 3, ours: 2,
	},
}

// params are those of a strategy, and as arguments of its script.
type params struct {
	strategy.Params
	args map[string]float64
}

// testDefects checks that the scripts have the defects that we do not copy, that we do
// not have them, and that the page says so.
func testDefects(t *testing.T, r *reference) {
	page, err := os.ReadFile("docs/reference/throttlekit.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range defects {
		t.Run(d.name, func(t *testing.T) {
			if !strings.Contains(string(page), d.page) {
				t.Errorf("docs/reference/throttlekit.md does not say %q", d.page)
			}
			st, err := strategy.New(d.Params)
			if err != nil {
				t.Fatal(err)
			}
			w := &oracleCase{params: d.Params, script: string(d.Name), args: d.args}
			now, state := int64(1_700_000_000_000), strategy.State{}
			var theirs, ours int64
			for _, a := range d.asks {
				now += a.After
				answer, err := r.decide(t, w, t.Name(), now, a.Cost)
				if err != nil {
					t.Fatal(err)
				}
				if answer.Allowed {
					theirs += a.Cost
				}
				if st.Check(&state, now, float64(a.Cost)).Allowed {
					ours += a.Cost
				}
			}
			if theirs != d.theirs || ours != d.ours {
				t.Errorf("the script admits %d and we %d, want %d and %d", theirs, ours, d.theirs, d.ours)
			}
		})
	}
}
