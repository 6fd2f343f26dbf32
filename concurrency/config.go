// Package concurrency implements the adaptive concurrency limit of the ThrottleKit contract. It
// estimates how many concurrent requests a service can handle from the round-trip times (RTTs) of
// completed requests.
//
// The package is pure: it reads no clock, starts no goroutine and does no I/O. Its arithmetic uses
// IEEE doubles in the order that the contract specifies, so replicas agree bit for bit.
//
// This package is not a stable API.
package concurrency

import (
	"errors"
	"fmt"
	"math"
)

// Algorithm names the rule by which the estimate changes.
type Algorithm string

const (
	// Gradient2 moves the estimate towards gradient·estimate + √estimate. The gradient is 1 while
	// RTTs are at most Tolerance times their minimum, and falls to 0.5 as they rise further or when
	// a request is dropped.
	Gradient2 Algorithm = "gradient2"
	// AIMD raises the estimate by one for each request that started while at least half of the
	// estimate was in use, and multiplies it by BackoffRatio after a dropped or slow request.
	AIMD Algorithm = "aimd"
)

// MaxRTTWindow bounds Config.RTTWindow. In the worst case a limiter stores every sample in the
// window, at 16 bytes each.
const MaxRTTWindow = 10_000

// MaxMaxLimit bounds Config.MaxLimit.
const MaxMaxLimit = 1_000_000

// A Config holds the parameters of one concurrency limit. Configs can be compared with ==.
type Config struct {
	// MinLimit and MaxLimit bound the estimate: 1 <= MinLimit <= MaxLimit <= MaxMaxLimit. If they
	// are equal, the limit is fixed.
	MinLimit, MaxLimit int
	// InitialLimit is the estimate before the first sample, in [MinLimit,
	// MaxLimit].
	InitialLimit int
	Algorithm    Algorithm
	// RTTWindow is the number of recent samples over which the minimum RTT is taken, in [1,
	// MaxRTTWindow]. Under sustained load a short window forgets the service's unloaded RTT, and
	// treats slow responses as normal.
	RTTWindow int
	// Smoothing is the weight of the newest estimate in gradient2, in (0, 1].
	Smoothing float64
	// Tolerance is the multiple of the minimum RTT above which a request counts as slow. It is at
	// least 1. With 2, RTTs may double before the estimate shrinks.
	Tolerance float64
	// BackoffRatio is the factor by which AIMD lowers the estimate, in [0.5, 1).
	BackoffRatio float64
	// PerKey gives each key its own limit. It requires a fixed limit: MinLimit must equal MaxLimit.
	PerKey bool
	// Recalibration configures periodic probes that measure the minimum RTT again. The zero value
	// disables them.
	Recalibration Recalibration

	// Heartbeat is the interval, in ms, at which an edge with a share of the limit reports to the
	// cluster, in [MinHeartbeat, MaxHeartbeat]. See ShareTTL and ForEdges.
	Heartbeat Millis
	// Aggregate is empty if the cluster estimates the limit from the RTTs of all requests.
	// Otherwise each edge makes its own estimate, and Aggregate combines those into the limit.
	Aggregate Aggregate
	// LocalOnly lets an edge use its own estimate as its limit while the cluster is unreachable.
	// The shared limit is not enforced during that time. LocalOnly requires an Aggregate.
	LocalOnly bool
}

// These constants bound Config.Heartbeat and the share TTL that is derived from it.
const (
	MinHeartbeat Millis = 200
	MaxHeartbeat Millis = 5000
	MaxShareTTL         = heartbeatsPerTTL * MaxHeartbeat

	// heartbeatsPerTTL is chosen so that, with the default heartbeat, an edge keeps its share for
	// more than four seconds without a response. An election takes up to three seconds if the
	// leader's machine loses power.
	heartbeatsPerTTL = 6
)

// ShareTTL returns how long the cluster keeps an edge's share after the edge's latest report.
func (c *Config) ShareTTL() Millis { return heartbeatsPerTTL * c.Heartbeat }

// ForEdges returns the configuration for a limit that is shared by the given number of edges. It
// multiplies Heartbeat by 1 + ⌊edges/400⌋, up to MaxHeartbeat. Heartbeats are most of the load that
// a large fleet puts on the cluster, and in a large fleet it matters less if a dead edge's share is
// freed late.
func (c Config) ForEdges(edges int) Config {
	c.Heartbeat = min(c.Heartbeat*Millis(1+edges/400), MaxHeartbeat)
	return c
}

// Adaptive reports whether the limit adapts to RTTs, rather than being fixed.
func (c *Config) Adaptive() bool { return c.MinLimit < c.MaxLimit }

// DefaultConfig returns the ThrottleKit contract's defaults, which a policy file can override.
func DefaultConfig() Config {
	return Config{
		MinLimit: 4, MaxLimit: 512, InitialLimit: 4, Algorithm: Gradient2,
		RTTWindow: 100, Smoothing: 0.2, Tolerance: 2, BackoffRatio: 0.9, Heartbeat: 1000,
	}
}

// Validate returns an error that lists every field that is out of range, under the field's name in
// a policy file.
func (c Config) Validate() error {
	var errs []error
	require := func(ok bool, field string, value any, want string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s: got %v, want %s", field, value, fmt.Sprintf(want, args...)))
		}
	}
	require(c.MinLimit >= 1 && c.MinLimit <= MaxMaxLimit, "adaptive.min", c.MinLimit, "1 to %d", MaxMaxLimit)
	require(c.MaxLimit >= c.MinLimit && c.MaxLimit <= MaxMaxLimit, "limit", c.MaxLimit, "adaptive.min (%d) to %d", c.MinLimit, MaxMaxLimit)
	require(c.InitialLimit >= c.MinLimit && c.InitialLimit <= c.MaxLimit, "adaptive.initial", c.InitialLimit,
		"adaptive.min (%d) to limit (%d)", c.MinLimit, c.MaxLimit)
	require(c.Algorithm == Gradient2 || c.Algorithm == AIMD, "algorithm", fmt.Sprintf("%.40q", string(c.Algorithm)), "%s or %s",
		Gradient2, AIMD)
	require(c.RTTWindow >= 1 && c.RTTWindow <= MaxRTTWindow, "rttWindow", c.RTTWindow, "1 to %d samples", MaxRTTWindow)
	require(c.Smoothing > 0 && c.Smoothing <= 1, "smoothing", c.Smoothing, "above 0, at most 1")
	require(c.Tolerance >= 1 && !math.IsInf(c.Tolerance, 1), "tolerance", c.Tolerance, "at least 1 and finite")
	require(c.BackoffRatio >= 0.5 && c.BackoffRatio < 1, "backoffRatio", c.BackoffRatio, "0.5 to below 1")
	require(!c.PerKey || c.MinLimit == c.MaxLimit, "perKey", c.PerKey,
		"false unless the limit is fixed: adaptive.min (%d) must equal limit (%d)", c.MinLimit, c.MaxLimit)
	require(c.Heartbeat >= MinHeartbeat && c.Heartbeat <= MaxHeartbeat, "heartbeat", c.Heartbeat, "%d to %d ms", MinHeartbeat, MaxHeartbeat)
	require(c.Aggregate == "" || c.Aggregate == Median || c.Aggregate == Minimum, "adaptive.by", fmt.Sprintf("%.40q", string(c.Aggregate)),
		"%s or %s", Median, Minimum)
	require(!c.LocalOnly || c.Aggregate != "", "onOutage", "local", "deny unless each edge makes its own estimate")
	if r := c.Recalibration; r != (Recalibration{}) {
		require(r.Every >= 1 && r.Every <= MaxProbeEvery && c.Adaptive(), "probeEvery", r.Every,
			"1 to %d ms, and a limit that is not fixed", MaxProbeEvery)
		require(r.Limit >= c.MinLimit && r.Limit <= c.MaxLimit, "probeLimit", r.Limit, "adaptive.min (%d) to limit (%d)",
			c.MinLimit, c.MaxLimit)
		require(r.Samples >= 1 && r.Samples <= MaxRTTWindow, "probeSamples", r.Samples, "1 to %d", MaxRTTWindow)
	}
	return errors.Join(errs...)
}
