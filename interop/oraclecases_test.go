package main

import (
	"slices"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// An oracleCase is one set of parameters, for us and for a script.
type oracleCase struct {
	params strategy.Params
	script string
	args   map[string]float64 // of the script, without now and cost
	edges  []float64          // spans in ms after which something changes
	// window returns the window of an instant, if it is not aligned on the epoch. The script
	// is then given instants as if it were.
	window func(now int64) (start, end int64)
}

// draws has a generator for each strategy.
var draws = map[strategy.Name]func(*rapid.T) oracleCase{
	strategy.GCRA: func(t *rapid.T) oracleCase {
		limit, period, burst := number(t, "limit", 1, 1000), length(t), number(t, "burst", 1, 50)
		if period/limit < clockStep {
			return fastGCRA(t, limit, period, burst)
		}
		return oracleCase{
			params: strategy.Params{Name: strategy.GCRA, Limit: limit, Period: period, Burst: burst},
			script: "gcra", args: map[string]float64{"limit": limit, "periodMs": period, "burst": burst},
			edges: []float64{period / limit, burst * period / limit},
		}
	},
	strategy.TokenBucket: func(t *rapid.T) oracleCase {
		capacity, rate := number(t, "capacity", 1, 50), number(t, "refillPerSec", 1, 2000)
		return oracleCase{
			params: strategy.Params{Name: strategy.TokenBucket, Burst: capacity, Limit: rate, Period: 1000},
			script: "tokenBucket", args: map[string]float64{"capacity": capacity, "refillPerSec": rate},
			edges: []float64{1000 / rate, capacity * 1000 / rate},
		}
	},
	strategy.FixedWindow: func(t *rapid.T) oracleCase {
		limit, period := number(t, "limit", 1, 50), length(t)
		return oracleCase{
			params: strategy.Params{Name: strategy.FixedWindow, Limit: limit, Period: period},
			script: "fixedWindow", args: map[string]float64{"limit": limit, "windowMs": period},
			edges: []float64{period},
		}
	},
	strategy.SlidingWindow: sliding,
	strategy.SlidingWindowLog: func(t *rapid.T) oracleCase {
		limit, period := float64(rapid.IntRange(1, 50).Draw(t, "limit")), length(t)
		return oracleCase{
			params: strategy.Params{Name: strategy.SlidingWindowLog, Limit: limit, Period: period},
			script: "slidingWindowLog", args: map[string]float64{"limit": limit, "windowMs": period},
			edges: []float64{period},
		}
	},
	"quota": calendar,
}

// clockStep is how far apart, in ms, instants are that doubles can hold from 2004 to 2039.
const clockStep = 1.0 / 4096

// fastGCRA returns a gcra whose units are due less than a step of the clock apart. There
// its script admits any number, see defects, so another one is asked: a token bucket
// is the same rule, and counts units.
func fastGCRA(t *rapid.T, limit, period, burst float64) oracleCase {
	rate := limit / period
	if float64(rate*1000)/1000 != rate {
		t.Skip("the bucket's script would not get the same rate")
	}
	return oracleCase{
		params: strategy.Params{Name: strategy.GCRA, Limit: limit, Period: period, Burst: burst},
		script: "tokenBucket", args: map[string]float64{"capacity": burst, "refillPerSec": rate * 1000},
		edges: []float64{1},
	}
}

// sliding draws a sliding window, or a quota that is rolling, which is one.
func sliding(t *rapid.T) oracleCase {
	limit, period, buckets := number(t, "limit", 1, 50), length(t), rapid.IntRange(1, 30).Draw(t, "buckets")
	return oracleCase{
		params: strategy.Params{Name: strategy.SlidingWindow, Limit: limit, Period: period, Buckets: buckets},
		script: "slidingWindow", args: map[string]float64{"limit": limit, "windowMs": period, "buckets": float64(buckets)},
		edges: []float64{period, period / float64(buckets), period + period/float64(buckets)},
	}
}

// calendar draws a quota that is not rolling. The package has no script for it, but
// each of its windows is one of a fixed window.
func calendar(t *rapid.T) oracleCase {
	limit := number(t, "limit", 1, 50)
	c := escrow.Cadence{
		Kind: rapid.SampledFrom([]escrow.Kind{
			escrow.Fixed, escrow.CalendarDay, escrow.CalendarWeek, escrow.CalendarMonth,
		}).Draw(t, "cadence"),
	}
	const day = 86_400_000
	w := oracleCase{script: "fixedWindow", args: map[string]float64{"limit": limit}, edges: []float64{day, 7 * day, 28 * day, 31 * day}}
	if c.Kind == escrow.Fixed {
		period, anchor := int64(length(t)), rapid.Int64Range(-1e9, 1e9).Draw(t, "anchor")
		c.Period, c.Anchor = escrow.Millis(period), escrow.Millis(anchor)
		w.edges = []float64{float64(period)}
		w.window = func(now int64) (int64, int64) {
			start := now - ((now-anchor)%period+period)%period
			return start, start + period
		}
	} else {
		c.OffsetMinutes = rapid.Int32Range(-840, 840).Draw(t, "offsetMinutes")
		if c.Kind == escrow.CalendarWeek {
			c.WeekStart = rapid.Int32Range(0, 6).Draw(t, "weekStartsOn")
		}
		w.window = func(now int64) (int64, int64) { return civil(c, now) }
	}
	w.params = strategy.Params{Name: strategy.FixedWindow, Limit: limit, Cadence: c}
	return w
}

// civil returns the window of an instant by the calendar of Go.
func civil(c escrow.Cadence, now int64) (start, end int64) {
	at := time.UnixMilli(now).In(time.FixedZone("", int(c.OffsetMinutes)*60))
	y, m, d := at.Date()
	begin := time.Date(y, m, d, 0, 0, 0, 0, at.Location())
	next := begin.AddDate(0, 0, 1)
	switch c.Kind {
	case escrow.CalendarWeek:
		begin = begin.AddDate(0, 0, -((int(begin.Weekday()) - int(c.WeekStart) + 7) % 7))
		next = begin.AddDate(0, 0, 7)
	case escrow.CalendarMonth:
		begin = begin.AddDate(0, 0, 1-d)
		next = begin.AddDate(0, 1, 0)
	}
	return begin.UnixMilli(), next.UnixMilli()
}

// number draws a parameter: mostly a whole one, at times a larger one or one with a fraction.
func number(t *rapid.T, name string, lowest, highest int) float64 {
	x := float64(rapid.IntRange(lowest, highest).Draw(t, name))
	switch rapid.IntRange(0, 7).Draw(t, name+" is odd") {
	case 6:
		return x * 1_000_003
	case 7:
		return x + float64(rapid.IntRange(1, 9).Draw(t, name+" tenths"))/10
	}
	return x
}

// length draws a period in ms: from one to a month, and mostly one that people use.
func length(t *rapid.T) float64 {
	usual := rapid.SampledFrom([]int64{1, 2, 10, 100, 1000, 60_000, 3_600_000, 86_400_000, 30 * 86_400_000})
	return float64(rapid.OneOf(usual, usual, rapid.Int64Range(1, 100_000)).Draw(t, "period"))
}

// An ask is one request.
type ask struct {
	Key   string
	After int64 // ms since the one before
	Cost  int64
}

// asks draws requests that come close to the limit and to the ends of windows.
func (w *oracleCase) asks(t *rapid.T) []ask {
	limit := int64(w.params.Burst)
	if limit == 0 {
		limit = int64(w.params.Limit)
	}
	edge := rapid.Custom(func(t *rapid.T) int64 {
		x := rapid.SampledFrom(w.edges).Draw(t, "edge")
		return max(0, int64(x)+rapid.Int64Range(-1, 2).Draw(t, "beside"))
	})
	most := int64(w.edges[0]) + 1
	gap := rapid.OneOf(rapid.Just(int64(0)), rapid.Int64Range(0, 3), rapid.Int64Range(0, most), rapid.Int64Range(0, most/10+1), edge)
	cost := rapid.OneOf(rapid.Just(int64(1)), rapid.Int64Range(1, 5), rapid.Int64Range(1, limit+1),
		rapid.Int64Range(max(1, limit-1), limit+2), rapid.SampledFrom([]int64{1e6, 1e12, strategy.MaxCost}))
	one := rapid.Custom(func(t *rapid.T) ask {
		return ask{rapid.SampledFrom([]string{"a", "a", "a", "b"}).Draw(t, "key"), gap.Draw(t, "after"), cost.Draw(t, "cost")}
	})
	// A list of lists is longer, and any part of it can still be left out.
	return slices.Concat(rapid.SliceOfN(rapid.SliceOfN(one, 1, 30), 1, 30).Draw(t, "asks")...)
}
