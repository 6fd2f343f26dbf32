package policy

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Error messages contain the wording of the ThrottleKit contract, followed by more detail.
func TestContractTexts(t *testing.T) {
	for _, tc := range []struct{ text, want string }{
		{"", "config: missing `limiters` map"},
		{"limiters:\n", "config: missing `limiters` map"},
		{"[]", "config: expected an object at the top level"},
		{"limiters:\n  a: 5\n", "config.limiters[a]: expected an object"},
		{"limiters:\n  a:\n", "config.limiters[a]: expected an object"},
		{"limiters:\n  a: { limit: 5 }\n", "config.limiters[a].strategy: required"},
		{"limiters:\n  a: { strategy: gcra, period: 1m }\n", "config.limiters[a].limit: required"},
		{"limiters:\n  a: { strategy: gcra, limit: 1 }\n", "config.limiters[a].period: required"},
		{"limiters:\n  a: { strategy: tokenBucket, capacity: 1 }\n", "config.limiters[a].refillPerSec: required"},
		{"limiters:\n  a: { strategy: leaky }\n", `config.limiters[a].strategy: unknown strategy "leaky"`},
		{"limiters:\n  a: { strategy: quota, limit: 5 }\n", "config.limiters[a].resetCadence: required for quota"},
		{"limiters:\n  a: { strategy: gcra, limit: 5, period: 1 week }\n",
			`period: cannot parse "1 week" (use e.g. "30s", "1m", "1h", or a number of ms)`},
		{"limiters:\n  a:\n    twoTier:\n    concurrency:\n",
			"config.limiters[a]: a policy may declare at most one of tokenBudget / fleetBudget / fairEscrow / " +
				"federatedFairEscrow / concurrency / distributedConcurrency / twoTier / federated"},
		{"limiters:\n  a:\n    tokenBudget: { budget: 5 }\n", "config.limiters[a].tokenBudget: both `budget` and `windowMs` are required"},
		{"limiters:\n  a:\n    strategy: gcra\n    federated:\n", "config.limiters[a].federated: requires a window-coupled strategy"},
		{"limiters:\n  a:\n    strategy: slidingWindowLog\n    federated: {}\n", `"slidingWindowLog" cannot be federated`},
		{"limiters:\n  a:\n    strategy: gcra\n    limit: 5\n    period: 1m\n    twoTier: {}\n", "leased mode requires lease.batch"},
		{"limiters:\n    a: 1\n  b: 2\n", `YAML parse error at line 3: unexpected indentation at "b: 2"`},
		{"limiters:\n  a: { twoTier: { batch: 5 } }\n", "YAML parse error at line 2: nested flow maps are not supported"},
	} {
		if _, err := Parse("f", []byte(tc.text)); err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%q: got %v, want %s", tc.text, err, tc.want)
		}
	}
}

// TestThrottleKitBlocks checks which operations a converted policy serves, and which strategy the contract's services report.
func TestThrottleKitBlocks(t *testing.T) {
	const window = "strategy: fixedWindow, limit: 5, period: 1m"
	for _, tc := range []struct {
		spec, serves string
		strategy     Strategy
	}{
		{window, "charge check peek forecast lease", FixedWindow},
		{"strategy: quota, limit: 5, resetCadence: calendar-day", "charge check peek forecast lease", quota},
		{"strategy: quota, limit: 5, resetCadence: rolling, period: 1h", "charge check peek forecast lease", quota},
		{"tokenBudget: {budget: 5, windowMs: 1000}", "charge peek forecast debit lease", ""},
		{"fleetBudget: {budget: 5, windowMs: 1000}", "charge peek forecast debit lease", ""},
		{"fleetBudget: {budget: 5, windowMs: 1000, prefix: team}", "charge peek forecast debit", ""},
		{window + ", twoTier: {batch: 2}", "charge check lease", FixedWindow},
		{window + ", twoTier: {mode: cached-deny}", "charge check lease", FixedWindow},
		{window + ", twoTier: {mode: strict}", "charge check peek forecast lease", FixedWindow},
		{"strategy: slidingWindow, limit: 5, period: 1m, federated: {}", "charge check lease reserve", SlidingWindow},
		{"fairEscrow: {limit: 5, windowMs: 1000}", "charge check lease", FixedWindow},
		{"federatedFairEscrow: {limit: 5, windowMs: 1000}", "charge check lease", FixedWindow},
		{window + ", concurrency: {}", "admit", FixedWindow},
		{"concurrency: {}", "admit acquire", ""},
		{"distributedConcurrency: {}", "admit acquire", ""},
	} {
		p := &mustParse(t, throttleKitFile(tc.spec))[0]
		if got := servedOperations(p); got != tc.serves {
			t.Errorf("%s serves %q, want %q", tc.spec, got, tc.serves)
		}
		if got := p.ContractStrategy(); got != tc.strategy {
			t.Errorf("%s: ContractStrategy() = %q, want %q", tc.spec, got, tc.strategy)
		}
	}
}

// TestThrottleKitParams checks which converted policies have fixed windows, and the parameters of their strategies.
func TestThrottleKitParams(t *testing.T) {
	anchored := escrow.Cadence{Kind: escrow.Fixed, Period: 3_600_000, Anchor: 7}
	day := escrow.Cadence{Kind: escrow.CalendarDay}
	windows := strategy.Params{Name: FixedWindow, Limit: 5, Period: 3_600_000}
	for _, tc := range []struct {
		name, spec string
		isFixed    bool
		want       strategy.Params
	}{
		{"fixedWindow", "strategy: fixedWindow, limit: 5, period: 1h", true, windows},
		{
			"quota", "strategy: quota, limit: 5, resetCadence: calendar-day", true,
			strategy.Params{Name: FixedWindow, Limit: 5, Cadence: day},
		},
		{"fixed quota", "strategy: quota, limit: 5, resetCadence: fixed, period: 1h", true, windows},
		{"anchored quota", "strategy: quota, limit: 5, resetCadence: fixed, period: 1h, anchor: 7", true,
			strategy.Params{Name: FixedWindow, Limit: 5, Cadence: anchored}},
		{"rolling quota", "strategy: quota, limit: 5, resetCadence: rolling, period: 1h", false,
			strategy.Params{Name: SlidingWindow, Limit: 5, Period: 3_600_000, Buckets: 10}},
		{"sliding window", "strategy: slidingWindow, limit: 5, period: 1h", false, strategy.Params{
			Name: SlidingWindow, Limit: 5, Period: 3_600_000, Buckets: 10,
		}},
		{"federated sliding window", "strategy: slidingWindow, limit: 5, period: 1h, federated: {}", true, windows},
		{"federated quota", "strategy: quota, limit: 5, resetCadence: fixed, period: 1h, federated: {}", true, windows},
		{"window with concurrency", "strategy: fixedWindow, limit: 5, period: 1h, concurrency: {}", true, windows},
		{"slots alone", "concurrency: {}", false, strategy.Params{}},
		{"token budget", "tokenBudget: {budget: 5, windowMs: 3600000}", true, windows},
	} {
		p := &mustParse(t, throttleKitFile(tc.spec))[0]
		if p.HasFixedWindows() != tc.isFixed || p.Params() != tc.want {
			t.Errorf("%s: fixed windows %v, params %+v, want %v, %+v", tc.name, p.HasFixedWindows(), p.Params(), tc.isFixed, tc.want)
		}
		if tc.want != (strategy.Params{}) && tc.want.Validate() != nil {
			t.Errorf("%s: %v", tc.name, tc.want.Validate())
		}
	}
}
