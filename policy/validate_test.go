package policy

import (
	"math"
	"testing"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestValidate(t *testing.T) {
	const known = "fixedWindow, slidingWindow, slidingWindowLog, gcra, tokenBucket, leakyBucket"
	bucket := strategy.Params{Name: TokenBucket, Limit: 1, Period: 1000, Burst: 1}
	valid := Policy{Name: "a", Strategy: FixedWindow, Limit: 5, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000}, MaxKeys: 10}
	for _, tc := range []struct {
		name string
		edit func(*Policy)
		want string // "" if valid
	}{
		{"valid", func(*Policy) {}, ""},
		{"largest", func(p *Policy) { p.Limit, p.MaxKeys = escrow.MaxCredits, MaxMaxKeys }, ""},
		{"everything", func(p *Policy) { *p = Policy{} }, `a name must have 1 to 256 bytes, this one has 0
strategy: "" is none of ` + known + ``},
		{"limit", func(p *Policy) { p.Limit = escrow.MaxCredits + 1 }, "limit: 9007199254740992 is outside [0, 9007199254740991]"},
		{"description", func(p *Policy) { p.Description = "\xff" }, "description: must have at most 1024 bytes of UTF-8"},
		{"control", func(p *Policy) { p.Name = "a\x00" }, `name "a\x00" has a control character`},
		{"encoding", func(p *Policy) { p.Name = "\xff" }, `name "\xff" is not valid UTF-8`},
		{"reserved", func(p *Policy) { p.Name = "__proto__" }, `name "__proto__" is reserved in the ThrottleKit contract`},
		{
			"anchor", func(p *Policy) { p.Cadence.Anchor = 1000 },
			"period: anchor 1000 ms is outside [0, 1000): add or subtract whole periods",
		},
		{"offset of fixed", func(p *Policy) { p.Cadence.OffsetMinutes, p.Cadence.WeekStart = 5, 6 },
			"period: a fixed cadence has no offset (5 minutes)\na fixed cadence has no first day of the week (6)"},
		{"period of a calendar", func(p *Policy) { p.Cadence.Kind = escrow.CalendarDay },
			"period: a day cadence has no period (1000 ms) and no anchor (0 ms)"},
		{"week start of a month", func(p *Policy) { p.Cadence = escrow.Cadence{Kind: escrow.CalendarMonth, WeekStart: 1} },
			"period: a month cadence has no first day of the week (1)"},
		{"window by the calendar", func(p *Policy) { p.Cadence = escrow.Cadence{Kind: escrow.CalendarDay} }, ""},
		{"kind", func(p *Policy) { p.Kind = 60 }, "unknown kind 60"},
		{"strategy", func(p *Policy) { p.Strategy = "quota" }, `strategy: "quota" is none of ` + known},
		{"rate without parameters", func(p *Policy) { *p = Policy{Name: "a", Strategy: GCRA, MaxKeys: 1} },
			"strategy: the policy must have the parameters of gcra, and no others"},
		{"parameters of another strategy", func(p *Policy) { *p = Policy{Name: "a", Strategy: SlidingWindowLog, MaxKeys: 1, Rate: bucket} },
			"strategy: the policy must have the parameters of slidingWindowLog, and no others"},
		{"parameters out of range", func(p *Policy) {
			*p = Policy{Name: "a", Strategy: TokenBucket, MaxKeys: 1, Rate: bucket}
			p.Rate.Burst = math.NaN()
		}, "burst NaN: must be above 0 and at most 9007199254740991"},
		{"a rate beside fixed windows", func(p *Policy) { p.Rate = strategy.Params{Name: FixedWindow, Limit: 5, Period: 1000} },
			"strategy: the policy must have the parameters of fixedWindow, and no others"},
		{"fixed windows beside a rate", func(p *Policy) { p.Strategy, p.Rate = TokenBucket, bucket },
			"strategy: the policy must have the parameters of tokenBucket, and no others"},
		{"fields of other kinds", func(p *Policy) { p.Rules, p.Concurrency.MinLimit = []Rule{{}}, 1 },
			"only a domain has rules\nconcurrency: needs a policy of the kind concurrency"},
		{"own counter", func(p *Policy) { p.Counter = p.Name }, "counter: must be empty if it is the policy's own name"},
		{"batch", func(p *Policy) { p.Leasing = Leasing{ByNodes: true, Batch: -1} }, "leasing: batch -1 is outside [0, 9007199254740991]"},
		{"lowWater", func(p *Policy) { p.Leasing = Leasing{ByNodes: true, Batch: 1, LowWater: math.NaN()} },
			"leasing: lowWater NaN is outside [0, 9007199254740991]"},
		{"returnIdleAfter", func(p *Policy) { p.Leasing = Leasing{ByNodes: true, Batch: 1, ReturnIdleAfter: -1} },
			"leasing: returnIdleAfter -1 ms is outside [0, 316224000000]"},
		{"sizes without windows", func(p *Policy) {
			*p = Policy{Name: "a", Strategy: TokenBucket, MaxKeys: 1, Rate: bucket}
			p.Leasing = Leasing{ByNodes: true, Batch: 1, Sizing: EOQ, OrderCost: 20, StrandPenalty: 1}
		}, "leasing: sizing eoq learns from the demand of windows, which only fixedWindow has: write a batch instead"},
		{"prices", func(p *Policy) {
			p.Leasing = Leasing{ByNodes: true, Batch: 1, Sizing: PredictiveEOQ, OrderCost: math.Inf(1), StrandPenalty: 1}
		}, "leasing: orderCost +Inf or strandPenalty 1 is outside (0, 1e9]"},
		{"prices of nothing", func(p *Policy) { p.Leasing = Leasing{ByNodes: true, Batch: 1, OrderCost: 1} },
			"leasing: orderCost and strandPenalty need a learned size"},
		{"sizing", func(p *Policy) { p.Leasing = Leasing{ByNodes: true, Batch: 1, Sizing: "large"} },
			`leasing: sizing "large" is none of fixed, eoq, eoq-predicted`},
		{"batch without leasing by nodes", func(p *Policy) { p.Leasing.Batch = 1 }, "leasing: has settings that need a batch size"},
		{"Fleet leases without windows", func(p *Policy) {
			*p = Policy{Name: "a", Strategy: TokenBucket, MaxKeys: 1, Rate: bucket, FleetLeases: true}
		}, "fleetLeases: needs the strategy fixedWindow: remove it"},
		{"fair share with an anchor", func(p *Policy) { p.Kind, p.Cadence.Anchor = FairShare, 5 },
			"fairShare: needs the strategy fixedWindow with a duration as its period, such as 1d, and without an anchor"},
		{"origin", func(p *Policy) { p.ThrottleKit.Block = "meter" }, `throttlekit: block "meter" is none of tokenBudget, fleetBudget, ` +
			"fairEscrow, federatedFairEscrow, concurrency, distributedConcurrency, twoTier, federated"},
		{"concurrency", func(p *Policy) {
			*p = Policy{Name: "a", Kind: Concurrency, MaxKeys: 1, Concurrency: concurrency.DefaultConfig(), Limit: 1}
			p.Concurrency.MinLimit = 0
		}, `strategy: is missing, although the policy has a limit or a period
concurrency: adaptive.min: got 0, want 1 to 1000000`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p := valid
			tc.edit(&p)
			got := ""
			if err := p.Validate(); err != nil {
				got = err.Error()
			}
			if got != tc.want {
				t.Errorf("Validate() = %s, want %s", got, tc.want)
			}
		})
	}
}
