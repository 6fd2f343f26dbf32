// Package concurrency implements adaptive concurrency limits. It estimates how many concurrent
// requests a service can handle from the round-trip times (RTTs) of completed requests.
//
// The package is pure: it reads no clock, starts no goroutine and does no I/O. Its arithmetic uses
// IEEE doubles in a fixed order, so replicas agree bit for bit. For the algorithms of the
// ThrottleKit contract, that order is the one that the contract specifies.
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

// Probing is the algorithm for a limit that many processes share. Gradient2 and AIMD are the
// algorithms of the ThrottleKit contract. They change the estimate with each sample, and forget the
// minimum RTT after RTTWindow samples.
const (
	// Probing keeps the mean latency at Tolerance times that of the service without load, which it
	// measures by lowering the limit briefly. It changes the estimate once in each round of time.
	Probing Algorithm = "probing"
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

// MinProbingTolerance and MaxProbingTolerance bound Config.Tolerance under Probing. With a lower
// tolerance, a probe could not tell queueing from noise.
const MinProbingTolerance, MaxProbingTolerance = 1.3, 100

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
	// Tolerance is the multiple of the RTT without load above which requests count as slow. It is at
	// least 1. With 2, RTTs may double before the estimate shrinks.
	Tolerance float64
	// BackoffRatio is the factor by which AIMD lowers the estimate, in [0.5, 1).
	BackoffRatio float64
	// PerKey gives each key its own limit. It requires a fixed limit: MinLimit must equal MaxLimit.
	PerKey bool

	// Heartbeat is the interval, in ms, at which an edge with a share of the limit reports to the
	// cluster, in [MinHeartbeat, MaxHeartbeat]. See ShareTTL and ForEdges.
	Heartbeat Millis
	// Aggregate is empty if the cluster estimates the limit from the RTTs of all requests.
	// Otherwise each edge makes its own estimate, and Aggregate combines those into the limit.
	// It must be empty under Probing.
	Aggregate Aggregate
	// LocalOnly lets an edge admit requests while the cluster is unreachable, up to its own estimate
	// or else the latest limit that it knows. The shared limit is not enforced during that time.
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

// WithProbing returns c with the algorithm Probing and its default tolerance. The options that only
// the other algorithms use get the values of DefaultConfig.
func (c Config) WithProbing() Config {
	d := DefaultConfig()
	c.Algorithm, c.Tolerance, c.Aggregate = Probing, 1.75, ""
	c.RTTWindow, c.Smoothing, c.BackoffRatio = d.RTTWindow, d.Smoothing, d.BackoffRatio
	return c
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
	require(c.Algorithm == Probing || c.Algorithm == Gradient2 || c.Algorithm == AIMD, "algorithm",
		fmt.Sprintf("%.40q", string(c.Algorithm)), "%s, %s or %s", Probing, Gradient2, AIMD)
	require(c.RTTWindow >= 1 && c.RTTWindow <= MaxRTTWindow, "rttWindow", c.RTTWindow, "1 to %d samples", MaxRTTWindow)
	require(c.Smoothing > 0 && c.Smoothing <= 1, "smoothing", c.Smoothing, "above 0, at most 1")
	require(c.Tolerance >= 1 && !math.IsInf(c.Tolerance, 1), "tolerance", c.Tolerance, "at least 1 and finite")
	require(c.BackoffRatio >= 0.5 && c.BackoffRatio < 1, "backoffRatio", c.BackoffRatio, "0.5 to below 1")
	require(!c.PerKey || c.MinLimit == c.MaxLimit, "perKey", c.PerKey,
		"false unless the limit is fixed: adaptive.min (%d) must equal limit (%d)", c.MinLimit, c.MaxLimit)
	require(c.Heartbeat >= MinHeartbeat && c.Heartbeat <= MaxHeartbeat, "heartbeat", c.Heartbeat, "%d to %d ms", MinHeartbeat, MaxHeartbeat)
	require(c.Aggregate == "" || c.Aggregate == Median || c.Aggregate == Minimum, "adaptive.by", fmt.Sprintf("%.40q", string(c.Aggregate)),
		"%s or %s", Median, Minimum)
	if c.Algorithm == Probing {
		plain := c.WithProbing()
		plain.Tolerance = c.Tolerance
		require(c.Tolerance >= MinProbingTolerance && c.Tolerance <= MaxProbingTolerance, "tolerance", c.Tolerance, "%v to %v",
			MinProbingTolerance, MaxProbingTolerance)
		require(c == plain, "algorithm", Probing, "%s or %s with by, rttWindow, smoothing or backoffRatio", Gradient2, AIMD)
	}
	return errors.Join(errs...)
}
