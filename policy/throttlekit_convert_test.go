package policy

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// A limiterDrawer draws the keys of one valid policy in a file of ThrottleKit.
type limiterDrawer struct {
	t *rapid.T
	// portable excludes what a native file refuses or reads differently, even after the parser's advice is followed: fractions
	// of whole numbers, periods without a unit or with a rounding error, a concurrency block without minLimit, and a federated
	// sliding window.
	portable bool
	pairs    []string
}

// drawLimiter draws one entry of the map limiters.
func drawLimiter(t *rapid.T, name string, portable bool) string {
	keys, inner := &limiterDrawer{t: t, portable: portable}, &limiterDrawer{t: t, portable: portable}
	block := rapid.SampledFrom(append([]string{"", "", ""}, throttleKitBlocks...)).Draw(t, "block")
	keys.maybe("prefix", "a", "team")
	undelayed := slices.DeleteFunc(slices.Clone(throttleKitStrategies), func(s string) bool { return s == string(LeakyBucket) })
	switch block {
	case "":
		keys.rate(throttleKitStrategies)
	case tokenBudget, fleetBudget:
		inner.budget(block)
	case fairEscrow, federatedFairEscrow:
		inner.fairShare(block)
	case localConcurrency, distributedConcurrency:
		if rapid.Bool().Draw(t, "with a rate") {
			keys.rate(undelayed)
		}
		inner.concurrency(block)
	case twoTier:
		keys.rate(undelayed)
		inner.tier()
	case federated:
		keys.federatedRate()
		inner.maybe("batch", "16", inner.count())
		inner.maybe("region", "eu")
		inner.maybe("prefix", `"tk:fed"`)
	}
	switch {
	case len(inner.pairs) > 0:
		keys.pairs = append(keys.pairs, block+":\n      "+strings.Join(inner.pairs, "\n      "))
	case block != "":
		keys.pairs = append(keys.pairs, block+": {}")
	}
	return "  " + name + ":\n    " + strings.Join(rapid.Permutation(keys.pairs).Draw(t, "order"), "\n    ") + "\n"
}

// add adds key with one of the given values, and returns that value.
func (d *limiterDrawer) add(key string, values ...string) string {
	value := rapid.SampledFrom(values).Draw(d.t, key)
	d.pairs = append(d.pairs, key+": "+value)
	return value
}

// maybe is like add, but may also leave the key out and return "".
func (d *limiterDrawer) maybe(key string, values ...string) string {
	if !rapid.Bool().Draw(d.t, "has "+key) {
		return ""
	}
	return d.add(key, values...)
}

// whole returns an integer in [lo, hi].
func (d *limiterDrawer) whole(lo, hi int) string {
	return strconv.Itoa(rapid.IntRange(lo, hi).Draw(d.t, "whole"))
}

// count returns a value for a key that ThrottleKit rounds down.
func (d *limiterDrawer) count() string {
	if !d.portable && rapid.Bool().Draw(d.t, "fractional") {
		return d.whole(1, 10_000) + ".75"
	}
	return d.whole(1, 10_000)
}

// amount returns a number in [lo, 1000], which may have a fraction.
func (d *limiterDrawer) amount(lo float64) string {
	return formatNumber(rapid.Float64Range(lo, 1000).Draw(d.t, "amount"))
}

// period adds either the key period or one of msKeys. If fractional is true, the period may have a fraction of a ms.
func (d *limiterDrawer) period(fractional bool, msKeys ...string) {
	key := rapid.SampledFrom(append([]string{"period"}, msKeys...)).Draw(d.t, "period key")
	switch {
	case key != "period" && fractional:
		d.add(key, "333.25", d.whole(100, 3_600_000))
	case key != "period":
		d.add(key, "60000", d.whole(1, 3_600_000))
	case d.portable:
		d.add(key, "250ms", "1.5s", "1m", "2h")
	default:
		d.add(key, "250ms", "1.005s", "0.07h", "1m", "2500", `"60000"`)
	}
}

// rate adds one of the given strategies with its parameters.
func (d *limiterDrawer) rate(names []string) {
	switch Strategy(d.add("strategy", names...)) {
	case FixedWindow:
		d.add("limit", d.count())
		d.period(false, "windowMs")
	case GCRA:
		if limit := d.add("limit", "100", d.amount(0.1)); strings.HasPrefix(limit, "0.") {
			d.add("burst", d.amount(1))
		} else {
			d.maybe("burst", d.amount(1))
		}
		d.period(true, "periodMs", "windowMs")
	case TokenBucket:
		d.add("capacity", "10", d.amount(0.1))
		d.add("refillPerSec", "10", d.amount(0.1))
	case LeakyBucket:
		d.add("ratePerSec", d.amount(0.1))
		d.add("maxQueueMs", "0", "1500.5", d.whole(1, 3_600_000))
	case SlidingWindow:
		d.slidingLimit("windowMs")
	case SlidingWindowLog:
		d.add("limit", d.amount(0.1))
		d.period(true, "windowMs")
	case quota:
		d.quotaLimit()
	}
}

func (d *limiterDrawer) slidingLimit(msKey string) {
	d.add("limit", "100", d.amount(0.1))
	d.period(true, msKey)
	d.maybe("buckets", d.whole(1, 100))
}

func (d *limiterDrawer) quotaLimit() {
	cadence := d.add("resetCadence", cadences...)
	if cadence == rolling {
		d.slidingLimit("periodMs")
		return
	}
	d.add("limit", d.count())
	if cadence == "fixed" {
		d.period(false, "periodMs")
		d.maybe("anchor", "1700000000500", d.whole(-10_000, 10_000))
		return
	}
	d.maybe("offsetMinutes", d.whole(-maxOffsetMinutes, maxOffsetMinutes))
	if cadence == "calendar-week" {
		d.maybe("weekStartsOn", d.whole(0, 6))
	}
}

func (d *limiterDrawer) federatedRate() {
	names, resets := []string{string(FixedWindow), quota}, []string{"fixed"}
	if !d.portable {
		names, resets = append(names, string(SlidingWindow)), append(resets, rolling)
	}
	d.add("limit", d.count())
	if d.add("strategy", names...) != quota {
		d.period(false, "windowMs")
		return
	}
	d.add("resetCadence", resets...)
	d.period(false, "periodMs")
}

func (d *limiterDrawer) budget(block string) {
	d.add("budget", d.count())
	d.add("windowMs", "60000", d.whole(1, 3_600_000))
	d.maybe("maxKeys", d.count())
	if block == fleetBudget {
		d.maybe("prefix", "a", "b", "team", `"tk: 1"`, `"007"`, `""`)
	}
}

func (d *limiterDrawer) fairShare(block string) {
	d.add("limit", d.count())
	d.add("windowMs", "60000", d.whole(1, 3_600_000))
	d.maybe("maxKeys", d.count())
	d.maybe("weights", "{}", "{gold: 3, eu-*: 0.125}", "{tin: "+d.amount(0.001)+"}")
	d.maybe("costRoom", "false")
	if block == federatedFairEscrow {
		d.maybe("region", "eu")
		d.maybe("prefix", "team")
	}
}

func (d *limiterDrawer) concurrency(block string) {
	if d.portable && block == localConcurrency {
		d.add("minLimit", "1", "4", "8")
	} else {
		d.maybe("minLimit", "1", "4", "8.5")
	}
	d.maybe("maxLimit", "8", d.whole(8, 1_000_000))
	d.maybe("initialLimit", "8")
	d.maybe("algorithm", "gradient2", "aimd")
	d.maybe("rttWindow", d.count())
	d.maybe("smoothing", "0.35", "1")
	d.maybe("tolerance", d.amount(1))
	d.maybe("backoffRatio", "0.5", "0.75")
	if block == distributedConcurrency {
		d.maybe("heartbeatMs", "500", d.whole(1, 10_000))
		d.maybe("aggregate", "median", "min")
		d.maybe("onCoordinatorOutage", "fail-closed", "local-only")
		d.maybe("prefix", "team")
	}
}

func (d *limiterDrawer) tier() {
	if mode := d.maybe("mode", "leased", "strict", "cached-deny"); mode != "" && mode != "leased" {
		return
	}
	d.add("batch", d.count())
	d.maybe("lowWater", d.amount(0.1))
	d.maybe("windowCoupled", "true", "false")
	d.maybe("returnIdleAfterMs", "0", "0.5", d.whole(1, 3_600_000))
}

func TestThrottleKitFilesConvert(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		file := rapid.SampledFrom([]string{"", "version: 1\n", "defaults: {prefix: a}\n", "defaults: {prefix: tk}\n"}).Draw(t, "head")
		file += "limiters:\n"
		for _, name := range rapid.SliceOfNDistinct(shortName, 1, 5, rapid.ID).Draw(t, "names") {
			file += drawLimiter(t, name, false)
		}
		checkConversion(t, file)
	})
}
