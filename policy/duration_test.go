package policy

import (
	"strings"
	"testing"
)

// A duration in a native file is exact, and means the same under every strategy.
func TestDurations(t *testing.T) {
	for period, want := range map[string]float64{
		"1ms": 1, "60ms": 60, "90s": 90_000, "010s": 10_000, "1.5h": 5_400_000, "1h30m": 5_400_000, "1h 30m": 5_400_000,
		"1m500ms": 60_500, "1d12h": 129_600_000, `" 2 d "`: 172_800_000, "3660d": 316_224_000_000,
		"1.005s": 1005, "0.07h": 252_000, "1.1h": 3_960_000, "0.5ms0.5ms": 1,
	} {
		for _, name := range []string{"fixedWindow", "gcra"} {
			p := &mustParse(t, nativeFile("strategy: "+name+", limit: 5, period: "+period))[0]
			if got := p.Params().Period; got != want {
				t.Errorf("%s under %s is %v ms, want %v", period, name, got, want)
			}
		}
	}
	if got := mustParse(t, nativeFile("strategy: gcra, limit: 5, period: 0.25ms"))[0].Rate.Period; got != 0.25 {
		t.Errorf("0.25ms under gcra is %v ms", got)
	}
}

func TestDurationProblems(t *testing.T) {
	const (
		window    = "limit: 5, period: "
		gcra      = "strategy: gcra, limit: 5, period: "
		malformed = "must be a duration with the units ms, s, m, h or d"
	)
	for _, tc := range []struct{ spec, want string }{
		{window + "60", "period: got 60: needs a unit: did you mean 60s? For milliseconds, write 60ms"},
		{window + `"60"`, "did you mean 60s?"},
		{window + "60000", "write 1m if you mean ms, or 60000s"},
		{gcra + "0.5", "did you mean 0.5s?"},
		{window + "1m, blockFor: 900", "blockFor: got 900: needs a unit"},
		{window + "1m, windows: {w: {" + window + "1}}", "did you mean 1s?"},
		{window + "1m, leasing: {batch: 2, returnIdleAfter: 30}", "returnIdleAfter: got 30: needs a unit"},
		{window + "minute", "write `period: 1m`"},
		{gcra + "hourly", "write `period: 1h`"},
		{window + "soon", "must be a duration such as 30s, 1m or 1h30m, or day, week, month, quarter, year or never"},
		{gcra + "soon", malformed},
		{window + "1 minute", malformed},
		{window + "1h30", malformed},
		{window + "1w", malformed},
		{window + "-1s", malformed},
		{window + "1e3s", malformed},
		{window + strings.Repeat("1s", maxDurationLen), malformed},
		{window + "0s", "must be in whole ms, from 1ms to 3660d"},
		{window + "1.0005s", "must be in whole ms, from 1ms to 3660d"},
		{window + "18446744073709551617ms", "must be in whole ms, from 1ms to 3660d"},
		{gcra + "0s", "must be longer than 0ms"},
		{window + "1s, strategy: leakyBucket, maxDelay: 1h1ms", "must be at most 1h"},
	} {
		checkRejected(t, nativeFile(tc.spec), tc.want)
	}
}

// In a file of ThrottleKit, a period without a unit is in ms. The parser warns if it was probably meant as seconds.
func TestThrottleKitPeriodsWithoutUnits(t *testing.T) {
	for period, want := range map[string]string{
		"60": "read as 60 ms: did you mean 60s?", "86400": "did you mean 86400s?", "60000": "", "2500": "", "60ms": "",
	} {
		f, err := Parse("f", []byte(throttleKitFile("strategy: fixedWindow, limit: 5, period: "+period)))
		if got := f.Warnings.Error(); err != nil || (got != "") != (want != "") || !strings.Contains(got, want) {
			t.Errorf("%s: got the error %v and the warning %q, want the warning %q", period, err, got, want)
		}
	}
}

// No format accepts a period of more than 3,660 days, or a burst that takes longer to refill.
func TestLongestPeriod(t *testing.T) {
	const (
		daily  = "strategy: gcra, limit: 1, period: 1d"
		refill = "longer to refill than 3660d"
	)
	ratelimit := func(keys string) string {
		return "domain: d\ndescriptors: [{key: k, rate_limit: {unit: day, requests_per_unit: 1, " + keys + "}}]\n"
	}
	// Each file is valid if DAYS is 3660.
	for _, tc := range []struct{ file, want string }{
		{nativeFile("limit: 1, period: DAYSd"), "from 1ms to 3660d"},
		{nativeFile("strategy: gcra, limit: 1, period: DAYSd"), "must be at most 3660d"},
		{nativeFile("strategy: slidingWindow, limit: 1, period: DAYSd"), "must be at most 3660d"},
		{nativeFile(daily + ", blockFor: DAYSd"), "from 1ms to 3660d"},
		{nativeFile(daily + ", burst: DAYS"), refill},
		{nativeFile("strategy: tokenBucket, limit: 1, period: 1d, burst: DAYS"), refill},
		{nativeFile(daily + ", windows: {w: {limit: 1, period: DAYSd}}"), "from 1ms to 3660d"},
		{nativeFile(daily + ", windows: {w: {" + daily + ", burst: DAYS}}"), refill},
		{nativeFile(daily + ", plans: {pro: {burst: DAYS}}"), refill},
		{nativeFile("strategy: gcra, limit: 5, period: 1d, patterns: {ann: {limit: 1, burst: DAYS}}"), refill},
		{nativeFile(daily + ", windows: {w: {" + daily + "}}, plans: {pro: {windows: {w: {burst: DAYS}}}}"), refill},
		{throttleKitFile("strategy: fixedWindow, limit: 1, period: DAYSd"), "(3660d)"},
		{throttleKitFile("strategy: gcra, limit: 1, period: DAYSd"), "the period is longer than 3660d"},
		{throttleKitFile("strategy: quota, resetCadence: rolling, limit: 1, period: DAYSd"), "the period is longer than 3660d"},
		{throttleKitFile(daily + ", burst: DAYS"), refill},
		{ratelimit("unit_multiplier: DAYS"), "must be from 1 to 3660"},
		{ratelimit("strategy: gcra, burst: DAYS"), refill},
	} {
		mustParse(t, strings.Replace(tc.file, "DAYS", "3660", 1))
		checkRejected(t, strings.Replace(tc.file, "DAYS", "3661", 1), tc.want)
	}
	mustParse(t, throttleKitFile("strategy: tokenBucket, capacity: 316224000, refillPerSec: 1"))
	checkRejected(t, throttleKitFile("strategy: tokenBucket, capacity: 316224001, refillPerSec: 1"), refill)
	checkRejected(t, throttleKitFile("tokenBudget: {budget: 1, windowMs: 316224000001}"), "from 1 to 316224000000")
}
